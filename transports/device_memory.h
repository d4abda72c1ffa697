// The GPU memory operations that fabrics need: allocate, release and copy.
//
// Code in transports/ never dereferences a device pointer; the CPU accesses device memory only through
// copies. The tests enforce this with a fake device whose memory faults on direct access.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>

#include "base/file_descriptor.h"
#include "base/memory.h"
#include "base/result.h"

namespace gossamer {

// Copies that run in the background, in the order in which they were started. They wait for no other device
// work. Thread-safe.
class CopyQueue {
 public:
  using Ticket = std::uint64_t;  // copies are numbered from 1

  // Waits for all copies.
  virtual ~CopyQueue() = default;

  // Starts a copy as in DeviceMemory::copy(), and holds `owner` until it is complete. It may block if the
  // host memory is not pinned. Errors: io.
  virtual Result<> start(const std::byte* from, std::byte* to, std::size_t size,
                         std::shared_ptr<const void> owner) = 0;
  // The most recently started copy, or 0.
  virtual Ticket last() = 0;
  // Returns whether all copies up to `ticket` are complete, without blocking. Errors: io if the device has
  // failed during one of them, which also ends all later ones.
  virtual Result<bool> is_complete(Ticket ticket) = 0;
  // Blocks until no copy is in flight.
  virtual void wait() = 0;
};

// Manages the memory of one GPU. Thread-safe.
class DeviceMemory {
 public:
  virtual ~DeviceMemory() = default;

  // The device index in this process, and a display name such as "NVIDIA H100 PCIe (device 0)".
  virtual int device() const = 0;
  virtual std::string name() const = 0;

  // Allocates `size` zeroed bytes. Errors: io if the device is out of memory.
  virtual Result<std::byte*> allocate(std::size_t size) = 0;
  virtual void release(std::byte* memory) = 0;

  // Returns an uninitialized host buffer for staging. On a GPU it is pinned and comes from a pool, to which
  // it returns with its last reference. Throws std::bad_alloc.
  virtual std::shared_ptr<std::byte[]> staging_buffer(std::size_t size) {
    return std::shared_ptr<std::byte[]>(new std::byte[size]);
  }

  // Pins host memory until the result is destroyed, which makes copies faster. Null if that is not possible.
  virtual std::shared_ptr<void> pin(std::span<std::byte> /*memory*/) { return nullptr; }

  // Make this device current on the calling thread, and restore the previous one. See DeviceScope.
  virtual bool push_context() { return false; }
  virtual void pop_context() {}

  // Synchronously copies `size` bytes between any combination of host and device memory. Device work that
  // writes to `from` must have finished. Errors: io.
  virtual Result<> copy(const std::byte* from, std::byte* to, std::size_t size) = 0;

  // Returns a queue whose copies can overlap with those of other queues.
  virtual std::unique_ptr<CopyQueue> make_queue() = 0;

  // Makes completed RDMA writes visible to subsequent device work. Errors: io.
  virtual Result<> flush_remote_writes() = 0;

  // Exports the pages that contain `memory` as a dma-buf, which adapters can register without a vendor's
  // kernel module. `file` is invalid if the driver cannot export them.
  struct Dmabuf {
    FileDescriptor file;
    std::size_t offset = 0;  // of `memory` in the file
  };
  virtual Dmabuf export_dmabuf(MemoryView /*memory*/) { return {}; }
};

// How bytes move between device memory and the network.
enum class DevicePath : std::uint8_t {
  // The network library accesses device memory directly. If it cannot, creating the fabric fails, or
  // Link::open() on a connection that does not allow it.
  direct,
  // Copied through host memory at both ends. Works with every fabric, at the cost of two more copies.
  staged,
  // Direct on the connections that allow it, and staged on the others. Fabric::routes() reports which.
  automatic,
};

// The FabricRoute::staging_cause of DevicePath::staged.
inline constexpr const char* kStagedBySetting = "transport.gpu_memory is staged";

// Fabric option that selects a device.
struct Device {
  std::shared_ptr<DeviceMemory> memory;  // null if only host memory is used
  DevicePath path = DevicePath::direct;

  bool is_direct() const { return memory && path == DevicePath::direct; }
  bool allows_direct() const { return memory && path != DevicePath::staged; }
};

// Selects a direct device for the duration of a call into a network library. UCX and libfabric use the
// calling thread's CUDA context, and either fail or create one on GPU 0 if there is none.
class DeviceScope {
 public:
  explicit DeviceScope(const Device& device)
      : memory_(device.allows_direct() && device.memory->push_context() ? device.memory.get() : nullptr) {}
  ~DeviceScope() {
    if (memory_ != nullptr) memory_->pop_context();
  }
  DeviceScope(const DeviceScope&) = delete;
  DeviceScope& operator=(const DeviceScope&) = delete;

 private:
  DeviceMemory* const memory_;
};

// Copies `size` bytes to or from a region. `device` is null for host memory. On failure, returns false and
// sets `error`.
inline bool copy_bytes(DeviceMemory* device, const std::byte* from, std::byte* to, std::size_t size,
                       std::string* error) {
  if (device == nullptr) {
    if (size > 0) std::memcpy(to, from, size);
    return true;
  }
  const auto copied = device->copy(from, to, size);
  if (!copied) *error = copied.error().message;
  return copied.has_value();
}

struct CudaMemoryOptions {
  int device = 0;
  // The driver library, loaded at run time, so that the program can be built and started without the driver
  // or the CUDA toolkit.
  std::string driver = "libcuda.so.1";
};

// Opens a CUDA device in its primary context, which the CUDA runtime and kernels/cuda also use. Errors:
// unsupported if there is no driver or no device; invalid_argument if the device index is out of range.
Result<std::shared_ptr<DeviceMemory>> make_cuda_memory(const CudaMemoryOptions& options = {});

}  // namespace gossamer
