// The CUDA driver API, loaded at run time.
//
// Gossamer does not use the CUDA runtime library, which rejects drivers of an older major version and creates
// a context on GPU 0 for threads that have none. The declarations do not need the toolkit;
// tests/cuda/driver_api_test.cc compares them with cuda.h. Thread-safe.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>

#include "base/result.h"

namespace gossamer::cuda {

using Status = int;  // CUresult
using DeviceHandle = int;
using ContextHandle = void*;
using EventHandle = void*;
using FunctionHandle = void*;
using ModuleHandle = void*;
using StreamHandle = void*;  // interchangeable with cudaStream_t

inline constexpr Status kSuccess = 0, kOutOfMemory = 2, kNotReady = 600;
inline constexpr unsigned kStreamNonBlocking = 1;
inline constexpr unsigned kEventBlockingSync = 1, kEventDisableTiming = 2;
inline constexpr int kCapabilityMajor = 75, kCapabilityMinor = 76,
                     kWritesOrdering = 118;  // device attributes
inline constexpr int kSyncMemops = 6;        // pointer attribute
inline constexpr int kRelaxedCapture = 2;
inline constexpr int kOrderedForOwner = 100, kFlushCurrentContext = 0, kFlushToOwner = 100;

inline constexpr const char* kDriverLibrary = "libcuda.so.1";

// Exported symbols and their parameters. Device addresses (CUdeviceptr) are declared as pointers.
#define GOSSAMER_CUDA_FUNCTIONS(FUNCTION)                                                                \
  FUNCTION(cuCtxPopCurrent_v2, (ContextHandle*))                                                         \
  FUNCTION(cuCtxPushCurrent_v2, (ContextHandle))                                                         \
  FUNCTION(cuDeviceGet, (DeviceHandle*, int index))                                                      \
  FUNCTION(cuDeviceGetAttribute, (int* value, int attribute, DeviceHandle))                              \
  FUNCTION(cuDeviceGetCount, (int* count))                                                               \
  FUNCTION(cuDeviceGetName, (char* name, int size, DeviceHandle))                                        \
  FUNCTION(cuDeviceGetPCIBusId, (char* id, int size, DeviceHandle))                                      \
  FUNCTION(cuDevicePrimaryCtxRetain, (ContextHandle*, DeviceHandle))                                     \
  FUNCTION(cuDeviceTotalMem_v2, (std::size_t * size, DeviceHandle))                                      \
  FUNCTION(cuDriverGetVersion, (int* version))                                                           \
  FUNCTION(cuEventCreate, (EventHandle*, unsigned flags))                                                \
  FUNCTION(cuEventDestroy_v2, (EventHandle))                                                             \
  FUNCTION(cuEventElapsedTime, (float* milliseconds, EventHandle begin, EventHandle end))                \
  FUNCTION(cuEventQuery, (EventHandle))                                                                  \
  FUNCTION(cuEventRecord, (EventHandle, StreamHandle))                                                   \
  FUNCTION(cuEventSynchronize, (EventHandle))                                                            \
  FUNCTION(cuFlushGPUDirectRDMAWrites, (int target, int scope))                                          \
  FUNCTION(cuGetErrorString, (Status, const char** text))                                                \
  FUNCTION(cuInit, (unsigned flags))                                                                     \
  FUNCTION(cuLaunchKernel, (FunctionHandle, unsigned grid_x, unsigned grid_y, unsigned grid_z,           \
                            unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes, \
                            StreamHandle, void** arguments, void** extra))                               \
  FUNCTION(cuMemAlloc_v2, (void** memory, std::size_t size))                                             \
  FUNCTION(cuMemAllocHost_v2, (void** memory, std::size_t size))                                         \
  FUNCTION(cuMemFree_v2, (void* memory))                                                                 \
  FUNCTION(cuMemFreeHost, (void* memory))                                                                \
  FUNCTION(cuMemGetInfo_v2, (std::size_t * free, std::size_t * total))                                   \
  FUNCTION(cuMemHostRegister_v2, (void* memory, std::size_t size, unsigned flags))                       \
  FUNCTION(cuMemHostUnregister, (void* memory))                                                          \
  FUNCTION(cuMemcpyAsync, (void* to, const void* from, std::size_t size, StreamHandle))                  \
  FUNCTION(cuMemsetD8Async, (void* memory, unsigned char value, std::size_t size, StreamHandle))         \
  FUNCTION(cuModuleGetFunction, (FunctionHandle*, ModuleHandle, const char* name))                       \
  FUNCTION(cuModuleLoadData, (ModuleHandle*, const void* image))                                         \
  FUNCTION(cuPointerSetAttribute, (const void* value, int attribute, void* memory))                      \
  FUNCTION(cuStreamCreate, (StreamHandle*, unsigned flags))                                              \
  FUNCTION(cuStreamCreateWithPriority, (StreamHandle*, unsigned flags, int priority))                    \
  FUNCTION(cuStreamDestroy_v2, (StreamHandle))                                                           \
  FUNCTION(cuStreamQuery, (StreamHandle))                                                                \
  FUNCTION(cuStreamSynchronize, (StreamHandle))                                                          \
  FUNCTION(cuStreamWaitEvent, (StreamHandle, EventHandle, unsigned flags))                               \
  FUNCTION(cuThreadExchangeStreamCaptureMode, (int* mode))

struct Api {
#define GOSSAMER_DECLARE(name, parameters) Status(*name) parameters = nullptr;
  GOSSAMER_CUDA_FUNCTIONS(GOSSAMER_DECLARE)
#undef GOSSAMER_DECLARE
  int devices = 0;  // number of visible GPUs

  std::string describe(Status status) const;  // for example "out of memory (2)"
};

// Loads and initializes the driver without creating a context.
// Errors: unsupported if there is no driver, no GPU, or the driver predates CUDA 12.
Result<Api> load_driver(const std::string& library = kDriverLibrary);

// The primary context of a GPU, which PyTorch also uses. As with the CUDA runtime, it stays alive until the
// process exits, so this class is a copyable handle.
class PrimaryContext {
 public:
  // Errors: those of load_driver(); invalid_argument if there is no such device.
  static Result<PrimaryContext> open(int device, const std::string& library = kDriverLibrary);

  const Api& api() const { return api_; }
  ContextHandle handle() const { return handle_; }
  int device() const { return device_; }
  std::string name() const;
  std::string pci_bus_id() const;      // for example "0000:1b:00.0"
  int attribute(int attribute) const;  // -1 if unknown

  // Make the context current on the calling thread, and restore the previous one.
  //
  // In between, the thread's capture mode is relaxed. By default, a query, wait or allocation in any thread,
  // including those of UCX, would invalidate a CUDA graph that the training thread is capturing on a stream
  // of its own. Synchronizing the whole context does so in every mode, which is why Api lacks that function.
  bool push() const;
  void pop() const;

  // Sleeps until the work that `stream` has so far is complete. cuStreamSynchronize() would spin instead, and
  // take a core from the training thread or its data loaders. REQUIRES: the context is current.
  Status synchronize(StreamHandle stream) const;

  // Converts a failed `status` into an error with the given code. `action` is a gerund phrase.
  Result<> check(Status status, std::string_view action, Errc code) const;
  // Like check(), for an allocation of device memory. Reports how much memory is free.
  Result<> check_allocation(Status status, std::size_t size, Errc code) const;

 private:
  PrimaryContext(const Api& api, int device) : api_(api), device_(device) {}

  Api api_;
  int device_;
  DeviceHandle device_handle_ = 0;
  ContextHandle handle_ = nullptr;
};

// Makes a context current for the lifetime of this object. If that fails, so do the calls in its scope.
class ContextScope {
 public:
  explicit ContextScope(const PrimaryContext& context) : context_(context), pushed_(context.push()) {}
  ~ContextScope() {
    if (pushed_) context_.pop();
  }
  ContextScope(const ContextScope&) = delete;
  ContextScope& operator=(const ContextScope&) = delete;

 private:
  const PrimaryContext& context_;
  const bool pushed_;
};

}  // namespace gossamer::cuda
