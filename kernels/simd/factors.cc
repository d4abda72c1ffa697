// SIMD products of low-rank factors; included by kernels/simd/kernels.cc. Each pass processes as many factor
// columns as there are accumulator registers for, and later passes read the matrix from L1.

template <EncodeOf kSource>
HWY_INLINE VF elements(const float* x, const float* y, std::size_t at) {
  if constexpr (kSource == EncodeOf::plain) return load(x + at);
  if constexpr (kSource == EncodeOf::difference) return hn::Sub(load(x + at), load(y + at));
  return hn::Add(load(x + at), load(y + at));
}
template <EncodeOf kSource>
HWY_INLINE float element(const float* x, const float* y, std::size_t at) {
  if constexpr (kSource == EncodeOf::plain) return x[at];
  if constexpr (kSource == EncodeOf::difference) return x[at] - y[at];
  return x[at] + y[at];
}

// Multiplies rows [row, row + kRows) by columns [first, first + kColumns) of `right`.
template <EncodeOf kSource, std::size_t kRows, std::size_t kColumns>
HWY_INLINE void matmul_rows(const MatrixRows& m, std::size_t row, FactorView right, std::size_t first,
                            FactorOut left) {
  const float* x[kRows];
  const float* y[kRows];
  const float* b[kColumns];
  float total[kRows][kColumns] = {};
  for (std::size_t r = 0; r < kRows; ++r) {
    x[r] = m.x + (row + r) * m.stride;
    y[r] = kSource == EncodeOf::plain ? nullptr : m.y + (row + r) * m.stride;
  }
  for (std::size_t k = 0; k < kColumns; ++k) b[k] = right.data + (first + k) * right.stride;
  for (std::size_t begin = 0; begin < m.columns; begin += kSumChunk) {
    const std::size_t end = std::min(begin + kSumChunk, m.columns);
    VF sums[kRows][kColumns][kParts];
    for (auto& of_row : sums)
      for (auto& of_column : of_row)
        for (VF& sum : of_column) sum = hn::Zero(F());
    std::size_t i = begin;
    for (; i + kSumLanes <= end; i += kSumLanes)
      for (std::size_t p = 0; p < kParts; ++p) {
        VF v[kRows];
        for (std::size_t r = 0; r < kRows; ++r) v[r] = elements<kSource>(x[r], y[r], i + p * kLanes);
        for (std::size_t k = 0; k < kColumns; ++k) {
          const VF of_right = load(b[k] + i + p * kLanes);
          for (std::size_t r = 0; r < kRows; ++r)
            sums[r][k][p] = hn::Add(sums[r][k][p], hn::Mul(v[r], of_right));
        }
      }
    if (i < end) {  // zero-pad the tail; the sums start at +0, so adding zeros is exact
      alignas(64) float tails[kRows][kSumLanes] = {};
      for (std::size_t r = 0; r < kRows; ++r)
        for (std::size_t l = 0; i + l < end; ++l) tails[r][l] = element<kSource>(x[r], y[r], i + l);
      for (std::size_t k = 0; k < kColumns; ++k) {
        alignas(64) float of_right[kSumLanes] = {};
        for (std::size_t l = 0; i + l < end; ++l) of_right[l] = b[k][i + l];
        for (std::size_t r = 0; r < kRows; ++r)
          for (std::size_t p = 0; p < kParts; ++p)
            sums[r][k][p] =
                hn::Add(sums[r][k][p], hn::Mul(load(tails[r] + p * kLanes), load(of_right + p * kLanes)));
      }
    }
    for (std::size_t r = 0; r < kRows; ++r)
      for (std::size_t k = 0; k < kColumns; ++k) total[r][k] += folded(sums[r][k]);
  }
  for (std::size_t r = 0; r < kRows; ++r)
    for (std::size_t k = 0; k < kColumns; ++k) left.data[(first + k) * left.stride + row + r] = total[r][k];
}

template <EncodeOf kSource, std::size_t kRows>
HWY_INLINE void matmul_all(const MatrixRows& m, std::size_t row, FactorView right, std::size_t rank,
                           FactorOut left) {
  std::size_t k = 0;
  if constexpr (kLanes >= 16)
    for (; k + 4 <= rank; k += 4) matmul_rows<kSource, kRows, 4>(m, row, right, k, left);
  for (; k + 2 <= rank; k += 2) matmul_rows<kSource, kRows, 2>(m, row, right, k, left);
  if (k < rank) matmul_rows<kSource, kRows, 1>(m, row, right, k, left);
}

// Processes two rows at a time if there are enough registers.
template <EncodeOf kSource>
void matmul_impl(const MatrixRows& m, FactorView right, std::size_t rank, FactorOut left) {
  std::size_t row = 0;
  if constexpr (kLanes >= 16)
    for (; row + 2 <= m.rows; row += 2) matmul_all<kSource, 2>(m, row, right, rank, left);
  for (; row < m.rows; ++row) matmul_all<kSource, 1>(m, row, right, rank, left);
}

void matmul(const MatrixRows& m, FactorView right, std::size_t rank, FactorOut left) {
  switch (m.source) {
    case EncodeOf::plain: return matmul_impl<EncodeOf::plain>(m, right, rank, left);
    case EncodeOf::difference: return matmul_impl<EncodeOf::difference>(m, right, rank, left);
    case EncodeOf::feedback: return matmul_impl<EncodeOf::feedback>(m, right, rank, left);
  }
}

// Adds the products of kRows rows and kColumns columns of `left` to those columns of `right`.
template <EncodeOf kSource, std::size_t kRows, std::size_t kColumns>
HWY_INLINE void add_rows(const MatrixRows& m, std::size_t row, FactorView left, std::size_t first,
                         FactorOut right) {
  const float* x[kRows];
  const float* y[kRows];
  float weights[kRows][kColumns];
  float* to[kColumns];
  for (std::size_t r = 0; r < kRows; ++r) {
    x[r] = m.x + (row + r) * m.stride;
    y[r] = kSource == EncodeOf::plain ? nullptr : m.y + (row + r) * m.stride;
    for (std::size_t k = 0; k < kColumns; ++k) weights[r][k] = left.data[(first + k) * left.stride + row + r];
  }
  for (std::size_t k = 0; k < kColumns; ++k) to[k] = right.data + (first + k) * right.stride;
  std::size_t j = 0;
  for (; j + kLanes <= m.columns; j += kLanes) {
    VF sums[kColumns];
    for (std::size_t k = 0; k < kColumns; ++k) sums[k] = load(to[k] + j);
    for (std::size_t r = 0; r < kRows; ++r) {
      const VF v = elements<kSource>(x[r], y[r], j);
      for (std::size_t k = 0; k < kColumns; ++k)
        sums[k] = hn::Add(sums[k], hn::Mul(v, hn::Set(F(), weights[r][k])));
    }
    for (std::size_t k = 0; k < kColumns; ++k) store(sums[k], to[k] + j);
  }
  for (; j < m.columns; ++j)
    for (std::size_t k = 0; k < kColumns; ++k) {
      float sum = to[k][j];
      for (std::size_t r = 0; r < kRows; ++r) sum += element<kSource>(x[r], y[r], j) * weights[r][k];
      to[k][j] = sum;
    }
}

template <EncodeOf kSource, std::size_t kRows>
HWY_INLINE void add_all(const MatrixRows& m, std::size_t row, FactorView left, std::size_t rank,
                        FactorOut right) {
  std::size_t k = 0;
  if constexpr (kLanes >= 16)
    for (; k + 4 <= rank; k += 4) add_rows<kSource, kRows, 4>(m, row, left, k, right);
  for (; k + 2 <= rank; k += 2) add_rows<kSource, kRows, 2>(m, row, left, k, right);
  if (k < rank) add_rows<kSource, kRows, 1>(m, row, left, k, right);
}

template <EncodeOf kSource>
void transposed_matmul_impl(const MatrixRows& m, FactorView left, std::size_t rank, FactorOut right) {
  for (std::size_t k = 0; k < rank; ++k) std::fill_n(right.data + k * right.stride, m.columns, 0.0f);
  std::size_t row = 0;
  for (; row + 4 <= m.rows; row += 4) add_all<kSource, 4>(m, row, left, rank, right);
  for (; row < m.rows; ++row) add_all<kSource, 1>(m, row, left, rank, right);
}

void transposed_matmul(const MatrixRows& m, FactorView left, std::size_t rank, FactorOut right) {
  switch (m.source) {
    case EncodeOf::plain: return transposed_matmul_impl<EncodeOf::plain>(m, left, rank, right);
    case EncodeOf::difference: return transposed_matmul_impl<EncodeOf::difference>(m, left, rank, right);
    case EncodeOf::feedback: return transposed_matmul_impl<EncodeOf::feedback>(m, left, rank, right);
  }
}

// Accumulates the outer products of columns [first, first + kColumns) in `out`, overwriting it if first is 0.
template <std::size_t kColumns>
HWY_INLINE void add_outer(FactorView left, FactorView right, std::size_t first, float* out,
                          std::size_t count) {
  float a[kColumns];
  const float* b[kColumns];
  for (std::size_t k = 0; k < kColumns; ++k) {
    a[k] = left.data[(first + k) * left.stride];
    b[k] = right.data + (first + k) * right.stride;
  }
  std::size_t j = 0;
  for (; j + kLanes <= count; j += kLanes) {
    VF value = hn::Mul(hn::Set(F(), a[0]), load(b[0] + j));
    if (first > 0) value = hn::Add(load(out + j), value);
    for (std::size_t k = 1; k < kColumns; ++k)
      value = hn::Add(value, hn::Mul(hn::Set(F(), a[k]), load(b[k] + j)));
    store(value, out + j);
  }
  for (; j < count; ++j) {
    float value = a[0] * b[0][j];
    if (first > 0) value = out[j] + value;
    for (std::size_t k = 1; k < kColumns; ++k) value += a[k] * b[k][j];
    out[j] = value;
  }
}

void outer(FactorView left, FactorView right, std::size_t rank, float* out, std::size_t count) {
  std::size_t k = 0;
  for (; k + 4 <= rank; k += 4) add_outer<4>(left, right, k, out, count);
  switch (rank - k) {
    case 3: return add_outer<3>(left, right, k, out, count);
    case 2: return add_outer<2>(left, right, k, out, count);
    case 1: return add_outer<1>(left, right, k, out, count);
    default: return;
  }
}
