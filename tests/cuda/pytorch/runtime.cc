// The calls of the CUDA runtime that PyTorch makes, on top of the fake driver. Preloading this library
// replaces those of libcudart.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "tests/cuda/fake_eager.h"

namespace fake = gossamer::testing::fake_cuda;

namespace {

constexpr int kVersion = 1'000'000;  // newer than any that PyTorch requires

[[gnu::constructor]] void start() { fake::fake_cuda_run_eagerly(); }

// The two APIs use the same numbers for the errors that occur here.
cudaError_t result(CUresult status) { return static_cast<cudaError_t>(status); }

template <class T, class Value>
cudaError_t store(T* to, Value value) {
  if (to != nullptr) *to = static_cast<T>(value);
  return cudaSuccess;
}

// As with the real driver, a fork of an initialized process cannot use CUDA.
bool initialize() {
  static const pid_t owner = ::getpid();
  return owner == ::getpid();
}

bool has_context() {
  CUcontext context = nullptr;
  cuCtxGetCurrent(&context);
  return context != nullptr;
}

// Calls the driver on behalf of PyTorch.
template <class... Parameters, class... Arguments>
cudaError_t forward(CUresult (*function)(Parameters...), Arguments... arguments) {
  fake::fake_cuda_set_in_pytorch(true);
  const CUresult status = function(arguments...);
  fake::fake_cuda_set_in_pytorch(false);
  return result(status);
}

// The same for a function that needs a context. Like the real runtime, it gives a thread without a context
// that of GPU 0.
template <class... Parameters, class... Arguments>
cudaError_t call(CUresult (*function)(Parameters...), Arguments... arguments) {
  if (!has_context())
    if (const cudaError_t error = cudaSetDevice(0)) return error;
  return forward(function, arguments...);
}

CUdeviceptr address(const void* pointer) { return reinterpret_cast<CUdeviceptr>(pointer); }

CUresult unsupported() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

extern "C" {

// --- Kernels. aten.cc replaces them, so they need not be registered.

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}
unsigned __cudaPushCallConfiguration() {
  std::fputs("PyTorch has launched a kernel that tests/cuda/pytorch/aten.cc does not replace\n", stderr);
  std::abort();
}

// --- Devices.

cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }
const char* cudaGetErrorString(cudaError_t error) {
  if (error == cudaErrorInitializationError) return "initialization error";
  if (error == cudaErrorInvalidDevice) return "invalid device ordinal";
  const char* text = nullptr;
  cuGetErrorString(static_cast<CUresult>(error), &text);
  return text;
}
cudaError_t cudaDriverGetVersion(int* version) { return store(version, kVersion); }
cudaError_t cudaRuntimeGetVersion(int* version) { return store(version, kVersion); }
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* found) {
  void* const symbol = ::dlsym(RTLD_DEFAULT, name);
  *function = symbol ? symbol : reinterpret_cast<void*>(unsupported);
  return store(found, cudaDriverEntryPointSuccess);
}
cudaError_t cudaGetDeviceCount(int* count) {
  return initialize() ? result(cuDeviceGetCount(count)) : cudaErrorInitializationError;
}
cudaError_t cudaGetDevice(int* device) {
  if (!initialize()) return cudaErrorInitializationError;
  return has_context() ? result(cuCtxGetDevice(device)) : store(device, 0);
}
cudaError_t cudaSetDevice(int device) {
  int count = 0;
  if (const cudaError_t error = cudaGetDeviceCount(&count)) return error;
  if (device < 0 || device >= count) return cudaErrorInvalidDevice;
  CUcontext context = nullptr;
  cuDevicePrimaryCtxRetain(&context, device);
  return result(cuCtxSetCurrent(context));
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {.warpSize = 32, .maxThreadsPerBlock = 1024, .multiProcessorCount = 132};
  cuDeviceGetName(properties->name, sizeof properties->name, device);
  cuDeviceGetUuid(&properties->uuid, device);
  cuDeviceTotalMem(&properties->totalGlobalMem, device);
  return cudaDeviceGetAttribute(&properties->major, cudaDevAttrComputeCapabilityMajor, device);
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  return result(cuDeviceGetAttribute(value, static_cast<CUdevice_attribute>(attribute), device));
}
cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
  return result(cuDeviceGetPCIBusId(id, size, device));
}
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return store(can, 0); }
cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  store(lowest, 0);
  return store(highest, -5);
}
cudaError_t cudaDeviceSynchronize() { return call(cuCtxSynchronize); }

// --- Streams and events. The driver counts the work of prioritized streams as Gossamer's.

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return call(cuStreamCreate, stream, flags);
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  return cudaStreamCreateWithFlags(stream, flags);
}
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return store(priority, 0); }
cudaError_t cudaStreamDestroy(cudaStream_t stream) { return call(cuStreamDestroy, stream); }
cudaError_t cudaStreamQuery(cudaStream_t stream) { return call(cuStreamQuery, stream); }
cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return call(cuStreamSynchronize, stream); }
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  return call(cuStreamWaitEvent, stream, event, flags);
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return store(status, cudaStreamCaptureStatusNone);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  return result(cuThreadExchangeStreamCaptureMode(reinterpret_cast<CUstreamCaptureMode*>(mode)));
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  return call(cuEventCreate, event, flags);
}
cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { return result(cuEventDestroy(event)); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return call(cuEventRecord, event, stream);
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventQuery(cudaEvent_t event) { return forward(cuEventQuery, event); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { return forward(cuEventSynchronize, event); }
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  return forward(cuEventElapsedTime, milliseconds, begin, end);
}

// --- Memory.

cudaError_t cudaMemGetInfo(std::size_t* free, std::size_t* total) { return call(cuMemGetInfo, free, total); }
cudaError_t cudaMalloc(void** memory, std::size_t size) {
  return call(cuMemAlloc, reinterpret_cast<CUdeviceptr*>(memory), size);
}
cudaError_t cudaFree(void* memory) {
  return memory ? call(cuMemFree, address(memory)) : call(cuInit, 0u);  // null only creates the context
}
cudaError_t cudaHostAlloc(void** memory, std::size_t size, unsigned) {
  return call(cuMemAllocHost, memory, size);
}
cudaError_t cudaFreeHost(void* memory) { return call(cuMemFreeHost, memory); }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  const int location = fake::fake_cuda_location(pointer);
  *attributes = {.type = location == fake::kPinned ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered};
  if (location >= 0) *attributes = {cudaMemoryTypeDevice, location, const_cast<void*>(pointer)};
  return cudaSuccess;
}
cudaError_t cudaMemsetAsync(void* memory, int value, std::size_t size, cudaStream_t stream) {
  return call(cuMemsetD8Async, address(memory), static_cast<unsigned char>(value), size, stream);
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t size, cudaMemcpyKind,
                            cudaStream_t stream) {
  return call(cuMemcpyAsync, address(to), address(from), size, stream);
}
cudaError_t cudaMemcpy(void* to, const void* from, std::size_t size, cudaMemcpyKind kind) {
  const cudaError_t error = cudaMemcpyAsync(to, from, size, kind, nullptr);
  return error ? error : cudaStreamSynchronize(nullptr);
}

}  // extern "C"

// Toolkits declare this function with different parameters, of which only the first two are needed.
extern "C" cudaError_t fake_capture_info(cudaStream_t,
                                         cudaStreamCaptureStatus*) __asm__("cudaStreamGetCaptureInfo");
cudaError_t fake_capture_info(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamIsCapturing(stream, status);
}
