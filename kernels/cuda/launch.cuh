// Launches a kernel from kernels/device/ on a CUDA device, with 32 threads per logical warp.
#pragma once

#include <cuda_runtime_api.h>

#include "kernels/cuda/launch.h"
#include "kernels/cuda/warp.cuh"
#include "kernels/device/work.h"

namespace gossamer::cuda {

inline constexpr unsigned kThreads = 256;
inline constexpr std::uint64_t kBlocksMax = 0x7fffffff;  // maximum gridDim.x

template <class Kernel>
__global__ void __launch_bounds__(kThreads) run(const __grid_constant__ Kernel kernel) {
  const std::uint64_t index =
      blockIdx.x * std::uint64_t{kThreads / device::kLanes} + threadIdx.x / device::kLanes;
  if (index >= kernel.warps()) return;
  Warp warp;
  kernel(warp, index);
}

template <class Kernel>
cudaError_t start(cudaStream_t stream, const Kernel& kernel) {
  const std::uint64_t blocks = device::ceil_div(kernel.warps(), kThreads / device::kLanes);
  if (blocks == 0) return cudaSuccess;
  if (blocks > kBlocksMax) return cudaErrorInvalidConfiguration;
  cudaLaunchConfig_t config{};
  config.gridDim = dim3(static_cast<unsigned>(blocks));
  config.blockDim = dim3(kThreads);
  config.stream = stream;
  return cudaLaunchKernelEx(&config, run<Kernel>, kernel);
}

// These instantiate one kernel per Code. They are defined in separate files so that they compile in parallel.
cudaError_t start(cudaStream_t stream, const device::EncodeWork& work);
cudaError_t start(cudaStream_t stream, const device::DecodeWork& work);

}  // namespace gossamer::cuda
