// Top-k and threshold selection by magnitude.
//
// Selection is exact, and ties go to the lowest index. The result does not depend on the number of threads or
// on the sampling used to speed up the search.
#pragma once

#include <cstdint>
#include <vector>

#include "base/memory.h"
#include "kernels/implementations.h"

namespace gossamer {

// Selected elements, sorted by index.
struct Selection {
  std::vector<std::uint64_t> indices;
  std::vector<float> values;
};

// Selects the k largest-magnitude elements of x - y (x if y is null), or all elements if k >= count. Returns
// false if any element is non-finite.
[[nodiscard]] bool select_largest(Stream& stream, const Kernels& kernels, const float* x, const float* y,
                                  std::size_t count, std::size_t k, Selection* selection);

// Selects the elements whose magnitude, as a float32 bit pattern, is at least `min_bits`. Returns false if
// any element is non-finite.
[[nodiscard]] bool select_at_least(Stream& stream, const Kernels& kernels, const float* x, const float* y,
                                   std::size_t count, std::uint32_t min_bits, Selection* selection);

}  // namespace gossamer
