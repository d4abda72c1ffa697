// Implements DeviceMemory with the CUDA driver API.

#include <string>
#include <type_traits>
#include <utility>

#include "base/dynamic_library.h"
#include "transports/device_memory.h"

namespace gossamer {

// The part of the driver API that is used here, declared without cuda.h, because the functions are loaded at
// run time. tests/transports/fake_cuda_driver.cc compares the types with cuda.h where cuda.h is installed.
namespace cuda_driver {

using Status = int;                  // CUresult
using Handle = int;                  // CUdevice
using Address = unsigned long long;  // CUdeviceptr
using Context = void*;               // CUcontext
using Stream = void*;                // CUstream

inline constexpr Status kSuccess = 0;
inline constexpr int kSyncMemops = 6;           // CU_POINTER_ATTRIBUTE_SYNC_MEMOPS
inline constexpr int kWritesOrdering = 118;     // CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING
inline constexpr int kOrderedForOwner = 100;    // CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER
inline constexpr int kFlushCurrentContext = 0;  // CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX
inline constexpr int kFlushToOwner = 100;       // CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER
inline const Stream kStreamPerThread = reinterpret_cast<Stream>(2);  // CU_STREAM_PER_THREAD

// Each entry gives the API name, the exported symbol (cuda.h maps some names to _v2) and the parameters.
#define GOSSAMER_CUDA_FUNCTIONS(FUNCTION)                                                                 \
  FUNCTION(cuInit, "cuInit", (unsigned flags))                                                            \
  FUNCTION(cuGetErrorString, "cuGetErrorString", (Status, const char** text))                             \
  FUNCTION(cuDeviceGetCount, "cuDeviceGetCount", (int* count))                                            \
  FUNCTION(cuDeviceGet, "cuDeviceGet", (Handle*, int number))                                             \
  FUNCTION(cuDeviceGetName, "cuDeviceGetName", (char* name, int size, Handle))                            \
  FUNCTION(cuDeviceGetAttribute, "cuDeviceGetAttribute", (int* value, int attribute, Handle))             \
  FUNCTION(cuDevicePrimaryCtxRetain, "cuDevicePrimaryCtxRetain", (Context*, Handle))                      \
  FUNCTION(cuDevicePrimaryCtxRelease, "cuDevicePrimaryCtxRelease_v2", (Handle))                           \
  FUNCTION(cuCtxPushCurrent, "cuCtxPushCurrent_v2", (Context))                                            \
  FUNCTION(cuCtxPopCurrent, "cuCtxPopCurrent_v2", (Context*))                                             \
  FUNCTION(cuMemAlloc, "cuMemAlloc_v2", (Address*, std::size_t size))                                     \
  FUNCTION(cuMemFree, "cuMemFree_v2", (Address))                                                          \
  FUNCTION(cuMemsetD8Async, "cuMemsetD8Async", (Address, unsigned char value, std::size_t count, Stream)) \
  FUNCTION(cuMemcpyAsync, "cuMemcpyAsync", (Address to, Address from, std::size_t size, Stream))          \
  FUNCTION(cuStreamSynchronize, "cuStreamSynchronize", (Stream))                                          \
  FUNCTION(cuPointerSetAttribute, "cuPointerSetAttribute", (const void* value, int attribute, Address))

struct Driver {
#define GOSSAMER_DECLARE(name, symbol, parameters) Status(*name) parameters = nullptr;
  GOSSAMER_CUDA_FUNCTIONS(GOSSAMER_DECLARE)
#undef GOSSAMER_DECLARE
  // Null in drivers before CUDA 11.3.
  Status (*cuFlushGPUDirectRDMAWrites)(int target, int scope) = nullptr;

  std::string format_status(Status status) const {
    const char* text = nullptr;
    const bool known = cuGetErrorString(status, &text) == kSuccess && text != nullptr;
    return (known ? text : "error") + std::string(" (") + std::to_string(status) + ")";
  }
};

}  // namespace cuda_driver

namespace {

using namespace cuda_driver;

// Makes a context current on the calling thread, for the lifetime of this object.
class ContextGuard {
 public:
  ContextGuard(const Driver& driver, Context context)
      : driver_(driver), status(driver.cuCtxPushCurrent(context)) {}
  ~ContextGuard() {
    Context previous = nullptr;
    if (status == kSuccess) (void)driver_.cuCtxPopCurrent(&previous);
  }
  ContextGuard(const ContextGuard&) = delete;
  ContextGuard& operator=(const ContextGuard&) = delete;

 private:
  const Driver& driver_;

 public:
  const Status status;
};

class CudaMemory final : public DeviceMemory {
 public:
  explicit CudaMemory(const Driver& driver) : driver_(driver) {}

  ~CudaMemory() override {
    if (context_ != nullptr) (void)driver_.cuDevicePrimaryCtxRelease(handle_);
  }

  Result<> open(int device) {
    device_ = device;
    GOSSAMER_TRY(check(driver_.cuDeviceGet(&handle_, device), "selecting the device"));
    char text[256] = {};
    if (driver_.cuDeviceGetName(text, sizeof text - 1, handle_) == kSuccess) name_ = text;
    GOSSAMER_TRY(
        check(driver_.cuDevicePrimaryCtxRetain(&context_, handle_), "retaining the primary context"));
    int ordering = 0;
    const bool known = driver_.cuDeviceGetAttribute(&ordering, kWritesOrdering, handle_) == kSuccess;
    flushes_ = known && ordering < kOrderedForOwner && driver_.cuFlushGPUDirectRDMAWrites != nullptr;
    return {};
  }

  int device() const override { return device_; }
  std::string name() const override { return name_ + " (device " + std::to_string(device_) + ")"; }

  Result<std::byte*> allocate(std::size_t size) override {
    const ContextGuard current(driver_, context_);
    GOSSAMER_TRY(check(current.status, "activating the context"));
    Address address = 0;
    GOSSAMER_TRY(check(driver_.cuMemAlloc(&address, size), "allocating " + std::to_string(size) + " bytes"));
    // Without this attribute a copy may return early, and the NIC would send stale data.
    const unsigned enable = 1;
    auto done = check(driver_.cuPointerSetAttribute(&enable, kSyncMemops, address),
                      "enabling synchronous memory operations");
    if (done) done = check(driver_.cuMemsetD8Async(address, 0, size, kStreamPerThread), "clearing memory");
    if (done) done = check(driver_.cuStreamSynchronize(kStreamPerThread), "clearing memory");
    if (done) return reinterpret_cast<std::byte*>(address);
    (void)driver_.cuMemFree(address);
    return Failure(done.error());
  }

  void release(std::byte* memory) override {
    const ContextGuard current(driver_, context_);
    if (current.status == kSuccess) (void)driver_.cuMemFree(reinterpret_cast<Address>(memory));
  }

  // With unified virtual addressing, the driver infers the direction of the copy.
  Result<> copy(const std::byte* from, std::byte* to, std::size_t size) override {
    if (size == 0) return {};
    const ContextGuard current(driver_, context_);
    GOSSAMER_TRY(check(current.status, "activating the context"));
    GOSSAMER_TRY(check(driver_.cuMemcpyAsync(reinterpret_cast<Address>(to), reinterpret_cast<Address>(from),
                                             size, kStreamPerThread),
                       "copying " + std::to_string(size) + " bytes"));
    return check(driver_.cuStreamSynchronize(kStreamPerThread), "copying " + std::to_string(size) + " bytes");
  }

  Result<> flush_remote_writes() override {
    if (!flushes_) return {};
    const ContextGuard current(driver_, context_);
    GOSSAMER_TRY(check(current.status, "activating the context"));
    return check(driver_.cuFlushGPUDirectRDMAWrites(kFlushCurrentContext, kFlushToOwner),
                 "flushing GPUDirect RDMA writes");
  }

 private:
  Result<> check(Status status, const std::string& action) const {
    if (status == kSuccess) return {};
    return fail(Errc::io, "CUDA device " + std::to_string(device_) + ", " + action + ": " +
                              driver_.format_status(status));
  }

  const Driver driver_;
  Handle handle_ = 0;
  Context context_ = nullptr;
  int device_ = 0;
  std::string name_ = "CUDA device";
  bool flushes_ = false;
};

Result<Driver> load(const std::string& name) {
  auto library = DynamicLibrary::open({name});
  if (!library)
    return fail(Errc::unsupported,
                "no CUDA driver (" + library.error().message +
                    "); install the NVIDIA driver, or start the container with --gpus all");
  Driver driver;
#define GOSSAMER_BIND(name, symbol, parameters) library->bind(driver.name, symbol);
  GOSSAMER_CUDA_FUNCTIONS(GOSSAMER_BIND)
#undef GOSSAMER_BIND
  if (!library->missing().empty())
    return fail(Errc::unsupported,
                "the CUDA driver " + name + " lacks " + library->missing() + "; upgrade the NVIDIA driver");
  driver.cuFlushGPUDirectRDMAWrites = library->find<Status(int, int)>("cuFlushGPUDirectRDMAWrites");
  return driver;
}

}  // namespace

Result<std::shared_ptr<DeviceMemory>> make_cuda_memory(const CudaMemoryOptions& options) {
  GOSSAMER_TRY_ASSIGN(const Driver driver, load(options.driver));
  int count = 0;
  if (const Status status = driver.cuInit(0); status != kSuccess)
    return fail(Errc::unsupported, "cannot initialize the CUDA driver: " + driver.format_status(status) +
                                       "; check nvidia-smi and CUDA_VISIBLE_DEVICES");
  if (driver.cuDeviceGetCount(&count) != kSuccess || count == 0)
    return fail(Errc::unsupported, "no CUDA device found; check nvidia-smi and CUDA_VISIBLE_DEVICES");
  if (options.device < 0 || options.device >= count)
    return fail(Errc::invalid_argument, "CUDA device " + std::to_string(options.device) +
                                            " does not exist; valid indices are 0 to " +
                                            std::to_string(count - 1));
  auto memory = std::make_shared<CudaMemory>(driver);
  GOSSAMER_TRY(memory->open(options.device));
  return memory;
}

}  // namespace gossamer
