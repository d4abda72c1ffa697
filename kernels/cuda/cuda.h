// CUDA device discovery, and CUDA streams for the codecs and vector operations in kernels/device/.
//
//   auto stream = make_cuda_stream(0);
//   if (!stream) return Failure(stream.error());
//   auto codec = make_device_compressor({.codec = CodecId::qsgd});
//   auto size = (*codec)->encode(**stream, x, layout, seed, payload);  // x and payload: device memory
//
// The functions are thread-safe, but a stream is not. In a build without CUDA they return Errc::unsupported.
#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <vector>

#include "base/cuda_driver.h"
#include "base/result.h"
#include "kernels/device/stream.h"

namespace gossamer {

struct CudaDevice {
  std::string name;
  std::size_t memory = 0;    // bytes
  int major = 0, minor = 0;  // compute capability
};

// Returns a non-empty list of devices. Errors: unsupported if CUDA support, the driver or a GPU is missing.
Result<std::vector<CudaDevice>> cuda_devices();

// A source of memory on one GPU, such as a framework's caching allocator. Must be thread-safe.
class DeviceAllocator {
 public:
  virtual ~DeviceAllocator() = default;
  // Returns `size` bytes that are freed with the last reference, or null if memory is exhausted. Work that
  // was enqueued earlier on any stream may still be using them.
  virtual std::shared_ptr<std::byte> allocate(std::size_t size) = 0;
};

// Returns PyTorch's allocator for a GPU, or for the CPU if `device` is negative. `library` is the name or
// path of libtorch_cpu.so. Errors: unsupported.
Result<std::shared_ptr<DeviceAllocator>> make_torch_allocator(const std::string& library, int device);

struct CudaStreamOptions {
  std::shared_ptr<DeviceAllocator> allocator = {};  // default: the driver
  std::string driver = cuda::kDriverLibrary;
  bool high_priority = false;  // its kernels start before the waiting blocks of ordinary streams
};

// Creates a stream on a GPU. Errors: unsupported; invalid_argument if there is no such device.
Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device, const CudaStreamOptions& options = {});

}  // namespace gossamer
