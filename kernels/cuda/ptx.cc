#include "kernels/cuda/module.h"

#ifdef GOSSAMER_HAVE_CUDA
#include <kernels.fatbin.h>
#include <kernels.ptx.h>
#endif

namespace gossamer::cuda {

#ifdef GOSSAMER_HAVE_CUDA
std::string_view kernel_ptx() { return assets::kKernelsPtx; }
std::string_view kernel_fatbin() { return assets::kKernelsFatbin; }
#else
std::string_view kernel_ptx() { return {}; }
std::string_view kernel_fatbin() { return {}; }
#endif

}  // namespace gossamer::cuda
