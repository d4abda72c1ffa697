// A CUDA driver without a GPU: the part of libcuda.so.1 that transports/cuda_memory.cc and
// `gossamer doctor` use.
//
// Device memory is mapped twice. Access through the addresses that the driver returns is a segmentation
// fault, as for a GPU. Copies use the second mapping. Like a real driver, it rejects calls without a current
// context and copies outside of an allocation. Contexts must be released as often as they were retained.
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

#if __has_include(<cuda.h>)
#include <cuda.h>  // lets the compiler check this file against the real CUDA declarations
static_assert(CU_POINTER_ATTRIBUTE_SYNC_MEMOPS == 6 &&
              CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING == 118);
static_assert(CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER == 100 &&
              CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER == 100);
static_assert(CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX == 0 &&
              sizeof(CUdeviceptr) == sizeof(unsigned long long));
static_assert(CUDA_ERROR_INVALID_VALUE == 1 && CUDA_ERROR_OUT_OF_MEMORY == 2 &&
              CUDA_ERROR_INVALID_CONTEXT == 201 && CUDA_ERROR_LAUNCH_FAILED == 719);
#else
using CUresult = int;
using CUdevice = int;
using CUdeviceptr = unsigned long long;
using CUcontext = void*;
using CUstream = void*;
using CUdevice_attribute = int;
using CUpointer_attribute = int;
using CUflushGPUDirectRDMAWritesTarget = int;
using CUflushGPUDirectRDMAWritesScope = int;
#endif

namespace {

constexpr int kSuccess = 0, kInvalidValue = 1, kOutOfMemory = 2, kInvalidContext = 201, kLaunchFailed = 719;
constexpr std::size_t kDeviceSize = std::size_t{1} << 30;

CUresult result(int code) { return static_cast<CUresult>(code); }

struct Allocation {
  std::size_t size = 0, mapped = 0;
  std::byte* shadow = nullptr;
};

struct Gpu {
  std::mutex mutex;
  std::map<CUdeviceptr, Allocation> allocations;
  std::size_t in_use = 0;
  int retained = 0;
  int running = 0;  // number of emulated kernels that are running
  std::atomic<int> copies_until_failure{-1};
  std::atomic<int> flushes{0};

  // Translates an address to its CPU-accessible mapping. Returns null if the range exceeds its allocation.
  std::byte* cpu_address(CUdeviceptr address, std::size_t size) {
    const std::lock_guard lock(mutex);
    const auto above = allocations.upper_bound(address);
    if (above == allocations.begin()) return reinterpret_cast<std::byte*>(address);
    const auto& [start, allocation] = *std::prev(above);
    const std::size_t offset = address - start;
    if (offset >= allocation.mapped) return reinterpret_cast<std::byte*>(address);  // host memory
    return offset <= allocation.size && size <= allocation.size - offset ? allocation.shadow + offset
                                                                         : nullptr;
  }
};

Gpu gpu;
int primary_context;
thread_local std::vector<CUcontext> contexts;

bool has_context() {
  return !contexts.empty() && contexts.back() == reinterpret_cast<CUcontext>(&primary_context);
}

}  // namespace

extern "C" {

// Test hooks; see fake_cuda.h.
void fake_cuda_fail_after(int copies) { gpu.copies_until_failure = copies; }
int fake_cuda_flushes() { return gpu.flushes; }
std::size_t fake_cuda_bytes_in_use() {
  const std::lock_guard lock(gpu.mutex);
  return gpu.in_use;
}
// Adjusts the number of running kernels. Device addresses are accessible while it is positive.
void fake_cuda_running(int more) {
  const std::lock_guard lock(gpu.mutex);
  const bool ran = gpu.running > 0;
  gpu.running += more;
  if (ran == (gpu.running > 0)) return;
  for (const auto& [address, allocation] : gpu.allocations)
    ::mprotect(reinterpret_cast<void*>(address), allocation.mapped, ran ? PROT_NONE : PROT_READ | PROT_WRITE);
}
int fake_cuda_owns(const void* data, std::size_t size) {
  const auto address = reinterpret_cast<CUdeviceptr>(data);
  std::byte* const found = gpu.cpu_address(address, size);
  return found != nullptr && found != data ? 1 : 0;
}
int fake_cuda_contexts() { return static_cast<int>(contexts.size()); }

CUresult cuInit(unsigned) { return result(kSuccess); }

CUresult cuGetErrorString(CUresult error, const char** text) {
  switch (static_cast<int>(error)) {
    case kInvalidValue: *text = "invalid argument"; break;
    case kOutOfMemory: *text = "out of memory"; break;
    case kInvalidContext: *text = "invalid device context"; break;
    case kLaunchFailed: *text = "unspecified launch failure"; break;
    default: return result(kInvalidValue);
  }
  return result(kSuccess);
}

CUresult cuDriverGetVersion(int* version) {
  *version = 12040;
  return result(kSuccess);
}
CUresult cuDeviceGetCount(int* count) {
  *count = 1;
  return result(kSuccess);
}
CUresult cuDeviceGet(CUdevice* device, int number) {
  *device = number;
  return result(number == 0 ? kSuccess : kInvalidValue);
}
CUresult cuDeviceGetName(char* name, int size, CUdevice) {
  std::strncpy(name, "Fake GPU", static_cast<std::size_t>(size));
  return result(kSuccess);
}
CUresult cuDeviceGetPCIBusId(char* bus, int size, CUdevice) {
  std::strncpy(bus, "0000:1B:00.0", static_cast<std::size_t>(size));
  return result(kSuccess);
}
// Reports 0, meaning that NIC writes to this device need a flush.
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute, CUdevice) {
  *value = 0;
  return result(kSuccess);
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice) {
  const std::lock_guard lock(gpu.mutex);
  ++gpu.retained;
  *context = reinterpret_cast<CUcontext>(&primary_context);
  return result(kSuccess);
}
CUresult cuDevicePrimaryCtxRelease_v2(CUdevice) {
  const std::lock_guard lock(gpu.mutex);
  return result(gpu.retained-- > 0 ? kSuccess : kInvalidContext);
}
CUresult cuCtxPushCurrent_v2(CUcontext context) {
  contexts.push_back(context);
  return result(kSuccess);
}
CUresult cuCtxPopCurrent_v2(CUcontext* context) {
  if (contexts.empty()) return result(kInvalidContext);
  *context = contexts.back();
  contexts.pop_back();
  return result(kSuccess);
}

CUresult cuMemAlloc_v2(CUdeviceptr* address, std::size_t size) {
  if (!has_context()) return result(kInvalidContext);
  if (size == 0) return result(kInvalidValue);
  const std::lock_guard lock(gpu.mutex);
  const auto page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
  const std::size_t mapped = (size + page - 1) / page * page;
  if (gpu.in_use + mapped > kDeviceSize) return result(kOutOfMemory);
  const int file = ::memfd_create("fake_cuda", MFD_CLOEXEC);
  if (file < 0 || ::ftruncate(file, static_cast<off_t>(mapped)) != 0) return result(kOutOfMemory);
  void* const shadow = ::mmap(nullptr, mapped, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  void* const exposed = ::mmap(nullptr, mapped, PROT_NONE, MAP_SHARED, file, 0);
  ::close(file);
  if (shadow == MAP_FAILED || exposed == MAP_FAILED) return result(kOutOfMemory);
  std::memset(shadow, 0xCD, size);  // new memory is not zeroed
  *address = reinterpret_cast<CUdeviceptr>(exposed);
  gpu.allocations[*address] = {size, mapped, static_cast<std::byte*>(shadow)};
  gpu.in_use += mapped;
  return result(kSuccess);
}

CUresult cuMemFree_v2(CUdeviceptr address) {
  if (!has_context()) return result(kInvalidContext);
  const std::lock_guard lock(gpu.mutex);
  const auto found = gpu.allocations.find(address);
  if (found == gpu.allocations.end()) return result(kInvalidValue);
  ::munmap(reinterpret_cast<void*>(address), found->second.mapped);
  ::munmap(found->second.shadow, found->second.mapped);
  gpu.in_use -= found->second.mapped;
  gpu.allocations.erase(found);
  return result(kSuccess);
}

CUresult cuMemsetD8Async(CUdeviceptr address, unsigned char value, std::size_t count, CUstream) {
  if (!has_context()) return result(kInvalidContext);
  std::byte* const to = gpu.cpu_address(address, count);
  if (to == nullptr) return result(kInvalidValue);
  std::memset(to, value, count);
  return result(kSuccess);
}

CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, std::size_t size, CUstream) {
  if (!has_context()) return result(kInvalidContext);
  int left = gpu.copies_until_failure;
  while (left > 0 && !gpu.copies_until_failure.compare_exchange_weak(left, left - 1)) {
  }
  if (left == 0) return result(kLaunchFailed);
  std::byte* const target = gpu.cpu_address(to, size);
  const std::byte* const source = gpu.cpu_address(from, size);
  if (target == nullptr || source == nullptr) return result(kInvalidValue);
  std::memmove(target, source, size);
  return result(kSuccess);
}

CUresult cuStreamSynchronize(CUstream) { return result(has_context() ? kSuccess : kInvalidContext); }

CUresult cuPointerSetAttribute(const void*, CUpointer_attribute attribute, CUdeviceptr address) {
  return result(static_cast<int>(attribute) == 6 && gpu.cpu_address(address, 1) != nullptr ? kSuccess
                                                                                           : kInvalidValue);
}

CUresult cuFlushGPUDirectRDMAWrites(CUflushGPUDirectRDMAWritesTarget target,
                                    CUflushGPUDirectRDMAWritesScope scope) {
  if (!has_context()) return result(kInvalidContext);
  ++gpu.flushes;
  return result(static_cast<int>(target) == 0 && static_cast<int>(scope) == 100 ? kSuccess : kInvalidValue);
}

}  // extern "C"
