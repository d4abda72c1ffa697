// Bitwise reproducible definitions of the matrix products used in low-rank factorization.
//
// The matrix M is row-major and the factors are column-major. Products use float32 without fused operations,
// in a summation order that both SIMD code and GPU warps can follow:
//
//   M b     each block of kSumChunk columns is reduced over 32 lanes (kernels/reduce.h), and the block
//           sums are accumulated in order, starting from 0
//   M^T a   each block of kFactorRows rows is summed in order, starting from 0, and so are the block sums
//   a b^T   ((a_0 b_0) + a_1 b_1) + ...
//
// Factors are orthonormalized with CholeskyQR in fp64, using the order in kernels/reduce.h. It is applied
// twice, because a single pass is inaccurate for ill-conditioned columns.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/draws.h"
#include "kernels/host_device.h"
#include "kernels/tiles.h"

namespace gossamer {

inline constexpr std::size_t kFactorRows = 64;

// Location of a tensor in the model vector and in a body, which is a float array with the layout of a
// low-rank payload after its header (kernels/low_rank_payload.h).
struct LowRankChunk {
  std::size_t first = 0;              // offset in the vector
  std::size_t count = 0;              // number of elements, at least 1
  std::size_t rows = 0, columns = 0;  // 0 if the tensor is not factorized
  std::size_t at = 0;                 // body offset of the raw elements or left factor, in floats
  std::size_t right = 0;              // body offset of the right factor
  std::uint32_t number = 0;           // tensor index in the layout; selects the random stream

  GOSSAMER_HD bool matrix() const { return rows != 0; }
  // Power iteration starts with a random factor along the shorter dimension, which captures more of the
  // matrix.
  bool tall() const { return rows >= columns; }
};

// A range of a body, with the bit pattern of the largest magnitude allowed in it.
struct LowRankPart {
  std::size_t at = 0, count = 0;  // in floats
  std::size_t element = 0;        // offset in the vector, unless the range is a factor
  std::uint32_t largest = 0;
  bool factor = false;
};

// A block of the matrix x, x - y or x + y, depending on `source`.
struct MatrixRows {
  EncodeOf source = EncodeOf::plain;
  const float* x = nullptr;
  const float* y = nullptr;  // null for plain
  std::size_t stride = 0;    // row stride in elements
  std::size_t rows = 0, columns = 0;
};

// A column-major factor with a column stride of `stride` elements.
struct FactorView {
  const float* data = nullptr;
  std::size_t stride = 0;
};
struct FactorOut {
  float* data = nullptr;
  std::size_t stride = 0;
};

// A column with a smaller squared norm is treated as zero, because it may be just denormal rounding error.
inline constexpr double kShortestColumn = 0x1p-200;
// A column is treated as linearly dependent if at most this fraction of its squared norm is orthogonal to the
// preceding columns. Such a remainder is within float32 rounding error.
inline constexpr double kDependentColumn = 0x1p-42;

// Computes the upper triangular inverse Cholesky factor of a Gram matrix; multiplying by it orthonormalizes
// the columns. Zero and linearly dependent columns are mapped to zero, and their diagonal entries in `gram`
// are set to 0. Reads and overwrites only the upper triangle of the row-major `gram`. Returns false if a
// column is not finite.
GOSSAMER_HD inline bool whiten(double* gram, std::size_t rank, double* inverse) {
  for (std::size_t i = 0; i < rank * rank; ++i) inverse[i] = 0;
  for (std::size_t k = 0; k < rank; ++k) {
    const double length = gram[k * rank + k];
    if (!(length <= 1e300)) return false;
    double left = length;
    for (std::size_t a = 0; a < k; ++a) {
      double along = 0;
      if (gram[a * rank + a] > 0) {
        along = gram[a * rank + k];
        for (std::size_t c = 0; c < a; ++c) along -= gram[c * rank + a] * gram[c * rank + k];
        along /= gram[a * rank + a];
      }
      gram[a * rank + k] = along;
      left -= along * along;
    }
    const bool kept = length >= kShortestColumn && left > kDependentColumn * length;
    const double root = kept ? sqrt(left) : 0.0;
    gram[k * rank + k] = root;
    if (!kept) continue;
    inverse[k * rank + k] = 1 / root;
    for (std::size_t a = 0; a < k; ++a) {
      double sum = 0;
      for (std::size_t c = a; c < k; ++c) sum += inverse[a * rank + c] * gram[c * rank + k];
      inverse[a * rank + k] = -sum / root;
    }
  }
  return true;
}

// Multiplies one row of a factor by `inverse` in place. Iterates backwards, because each column depends on
// the old values of the preceding ones.
GOSSAMER_HD inline void rotate_row(float* columns, std::size_t stride, std::size_t rank,
                                   const double* inverse) {
  for (std::size_t k = rank; k-- > 0;) {
    double sum = 0;
    for (std::size_t a = 0; a <= k; ++a)
      sum += static_cast<double>(columns[a * stride]) * inverse[a * rank + k];
    columns[k * stride] = static_cast<float>(sum);
  }
}

// These two functions generate element `e` of the flattened random factor that starts a power iteration: an
// odd multiple of 2^-16 in (-1, 1). Its 16 random bits come from word e mod 4 of Philox index e / 8
// (kernels/draws.h), using the low half if e mod 8 < 4 and the high half otherwise.
GOSSAMER_HD inline Philox4 initial_words(const CodecDraws& draws, std::uint32_t chunk, std::uint64_t e) {
  return draws.words(DrawUse::low_rank, chunk, e / 8);
}
GOSSAMER_HD inline float initial_value(const Philox4& words, std::uint64_t e) {
  const std::uint32_t bits = words[e % 4] >> (e % 8 < 4 ? 0 : 16) & 0xffffu;
  return (static_cast<float>(bits) * 2 + 1 - 65536.0f) * 0x1p-16f;
}

}  // namespace gossamer
