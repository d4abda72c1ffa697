#include "kernels/cuda/module.h"

#ifdef GOSSAMER_HAVE_CUDA
#include <kernels.ptx.h>
#endif

namespace gossamer::cuda {

std::string_view kernel_ptx() {
#ifdef GOSSAMER_HAVE_CUDA
  return assets::kKernelsPtx;
#else
  return {};
#endif
}

}  // namespace gossamer::cuda
