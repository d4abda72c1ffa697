// Launches any device::Work. Returns the launch status directly, because cudaGetLastError() may hold an error
// from another library.
#pragma once

#include <cuda_runtime_api.h>

#include "kernels/device/work.h"

namespace gossamer::cuda {

cudaError_t launch(cudaStream_t stream, const device::Work& work);

}  // namespace gossamer::cuda
