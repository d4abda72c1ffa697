#include "kernels/scalar/factors.h"

#include <algorithm>

#include "kernels/codes.h"
#include "kernels/reduce.h"

namespace gossamer::scalar {
void matmul(const MatrixRows& m, FactorView right, std::size_t rank, FactorOut left) {
  for (std::size_t row = 0; row < m.rows; ++row)
    for (std::size_t k = 0; k < rank; ++k) {
      float total = 0;
      for (std::size_t first = 0; first < m.columns; first += kSumChunk) {
        float lanes[kSumLanes] = {};
        for (std::size_t j = first; j < std::min(first + kSumChunk, m.columns); ++j)
          lanes[(j - first) % kSumLanes] +=
              source_of(m.source, m.x, m.y, row * m.stride + j) * right.data[k * right.stride + j];
        total += fold_lanes(lanes);
      }
      left.data[k * left.stride + row] = total;
    }
}

void transposed_matmul(const MatrixRows& m, FactorView left, std::size_t rank, FactorOut right) {
  for (std::size_t k = 0; k < rank; ++k) {
    float* const to = right.data + k * right.stride;
    std::fill_n(to, m.columns, 0.0f);
    for (std::size_t row = 0; row < m.rows; ++row)
      for (std::size_t j = 0; j < m.columns; ++j)
        to[j] += source_of(m.source, m.x, m.y, row * m.stride + j) * left.data[k * left.stride + row];
  }
}

void outer(FactorView left, FactorView right, std::size_t rank, float* out, std::size_t count) {
  for (std::size_t j = 0; j < count; ++j) {
    float value = left.data[0] * right.data[j];
    for (std::size_t k = 1; k < rank; ++k)
      value += left.data[k * left.stride] * right.data[k * right.stride + j];
    out[j] = value;
  }
}

}  // namespace gossamer::scalar
