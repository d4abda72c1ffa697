// Device kernels of kernels/factored_moments.h, and the arithmetic that they share with the host.
#pragma once

#include <cstdint>

#include "kernels/device/convert_kernels.h"
#include "kernels/device/damping_kernels.h"

namespace gossamer::device {

// A row-major matrix of second moments.
struct MomentMatrix {
  void* data = nullptr;
  FloatType type = FloatType::fp32;
  std::uint64_t rows = 0;
  std::uint64_t columns = 0;

  GOSSAMER_HD float at(std::uint64_t row, std::uint64_t column) const {
    return load_as_float(data, type, row * columns + column);
  }
};

// Adds the matrix's factors to `factors`. One warp per row is followed by one per kLanes columns.
struct AddMomentFactors {
  MomentMatrix matrix;
  float* factors = nullptr;
  float min_share = 0;  // each result is at least this share of the matrix's own factor

  GOSSAMER_HD std::uint64_t warps() const { return matrix.rows + (matrix.columns + kLanes - 1) / kLanes; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index < matrix.rows) {
      const double sum = WarpLoops<Warp>{warp}.sum(
          matrix.columns, [&](std::uint64_t column) { return matrix.at(index, column); });
      warp.once([&] { add_mean(index, sum, matrix.columns); });
      return;
    }
    warp.each([&](unsigned lane) {
      const std::uint64_t column = (index - matrix.rows) * kLanes + lane;
      if (column >= matrix.columns) return;
      float sum = 0;
      for (std::uint64_t row = 0; row < matrix.rows; ++row) sum += matrix.at(row, column);
      add_mean(matrix.rows + column, sum, matrix.rows);
    });
  }

  GOSSAMER_HD void add_mean(std::uint64_t index, double sum, std::uint64_t count) const {
    const auto mean = static_cast<float>(sum / static_cast<double>(count));
    const float result = factors[index] + mean;
    const float least = min_share * mean;
    factors[index] = result < least ? least : result;
  }
};

// Replaces the matrix by the product of `factors`. One warp per row.
struct ExpandMomentFactors {
  MomentMatrix matrix;
  const float* factors = nullptr;
  float min_share = 0;  // each element keeps at least this share of its value

  GOSSAMER_HD std::uint64_t warps() const { return matrix.rows; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t row) const {
    const double total = WarpLoops<Warp>{warp}.sum(
        matrix.columns, [&](std::uint64_t column) { return column_factor(column); });
    const float weight = row_weight(row, total);
    for (std::uint64_t column = warp.lane(); column < matrix.columns; column += kLanes)
      replace(row, column, weight);
  }

  GOSSAMER_HD float column_factor(std::uint64_t column) const { return factors[matrix.rows + column]; }
  // `total` is the sum of all column factors. The result is NaN if that is 0 or not finite.
  GOSSAMER_HD float row_weight(std::uint64_t row, double total) const {
    if (!(total > 0 && total <= DBL_MAX)) return NAN;
    return static_cast<float>(factors[row] * static_cast<double>(matrix.columns) / total);
  }
  GOSSAMER_HD void replace(std::uint64_t row, std::uint64_t column, float weight) const {
    const float product = weight * column_factor(column);
    if (magnitude_bits(product) >= overflow_bits(matrix.type)) return;
    const float least = min_share * matrix.at(row, column);
    store_as(matrix.data, matrix.type, row * matrix.columns + column, product < least ? least : product);
  }
};

}  // namespace gossamer::device
