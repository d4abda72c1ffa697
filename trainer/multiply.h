// Deterministic single-threaded float32 matrix multiplication: c += a * b.
//
// Each output element is accumulated in order of k without fused operations. Results are therefore bitwise
// identical for any SIMD width, matrix size and position, and peers on different hosts compute the same
// gradients. BLAS libraries do not guarantee this, and their packing and threading overhead does not pay off
// for small layers.
//
// Thread-safe. REQUIRES: c overlaps neither a nor b.
#pragma once

#include <cstddef>

namespace gossamer {

// a(i, k) is data[i * row + k * column], so that a transposed matrix needs no copy.
struct StridedMatrix {
  const float* data;
  std::size_t row, column;  // strides in elements
};

// c(i, j) += sum over k of a(i, k) * b(k, j), for i < rows, j < columns, k < depth.
// b and c are row-major with row strides b_row and c_row.
void multiply_add(std::size_t rows, std::size_t columns, std::size_t depth, StridedMatrix a, const float* b,
                  std::size_t b_row, float* c, std::size_t c_row);

// to(j, i) = from(i, j). `from` has shape [rows, columns]; both matrices are contiguous and row-major.
void transpose(std::size_t rows, std::size_t columns, const float* from, float* to);

}  // namespace gossamer
