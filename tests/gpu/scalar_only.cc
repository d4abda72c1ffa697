// Replaces kernels/simd/ so that the standalone build does not need Highway.
#include "kernels/implementations.h"

namespace gossamer {

const Kernels& best_kernels() { return scalar_kernels(); }

std::span<const Kernels* const> all_kernels() {
  static const Kernels* const kOnly = &scalar_kernels();
  return {&kOnly, 1};
}

}  // namespace gossamer
