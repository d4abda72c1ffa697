// Replaces kernels/cuda/ptx.cc in builds without nvcc. The fake driver needs only the names of the kernels.
#include <string>

#include "kernels/cuda/module.h"

namespace gossamer::cuda {

std::string_view kernel_ptx() {
  static const std::string ptx = [] {
    std::string text = ".version 8.0\n";
    for (unsigned id = 0; id < kKernelIds; ++id)
      text.append(".entry ").append(kKernelPrefix).append(std::to_string(id)).append("E()\n");
    return text;
  }();
  return ptx;
}

}  // namespace gossamer::cuda
