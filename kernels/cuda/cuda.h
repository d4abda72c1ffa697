// CUDA device discovery, and CUDA streams for the codecs and vector operations in kernels/device/.
//
//   auto stream = make_cuda_stream(0);
//   if (!stream) return Failure(stream.error());
//   auto codec = make_device_compressor({.codec = CodecId::qsgd});
//   auto size = (*codec)->encode(**stream, x, layout, seed, payload);  // x and payload: device memory
//
// Both functions are thread-safe, but a stream is not. In a build without CUDA they return Errc::unsupported.
#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <vector>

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

// Creates a stream on a GPU. Errors: unsupported; invalid_argument if there is no such device.
Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device);

}  // namespace gossamer
