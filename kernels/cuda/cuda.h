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
#include <optional>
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

  struct Allocation {
    std::shared_ptr<std::byte> memory = {};  // freed with the last reference; null if memory is exhausted
    cuda::StreamHandle stream = nullptr;     // work that is already enqueued on it may still use the memory
  };
  virtual Allocation allocate(std::size_t size) = 0;
};

// Returns the allocator for a GPU of the PyTorch that this process has loaded. Errors: unsupported.
Result<std::shared_ptr<DeviceAllocator>> make_torch_allocator(int device);

struct CudaStreamOptions {
  std::shared_ptr<DeviceAllocator> allocator = {};  // default: the driver
  std::string driver = cuda::kDriverLibrary;
  bool high_priority = false;  // its kernels start before the waiting blocks of ordinary streams
  // An existing CUDA stream that gets the work instead of a new one. The peers of a simulation share one,
  // but each has its own memory and errors. Calls that would poll the GPU then wait for it, so that its speed
  // decides no result.
  std::optional<cuda::StreamHandle> shared = {};
};

// Creates a stream on a GPU. Errors: unsupported; invalid_argument if there is no such device.
Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device, const CudaStreamOptions& options = {});

}  // namespace gossamer
