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

  // Calls body(matrix) with a copy whose type is a constant, if it is a usual one; see with_types().
  template <class Body>
  GOSSAMER_HD void with_type(const Body& body) const {
    with_types(type, type, [&](FloatType known, FloatType) {
      body(MomentMatrix{data, known, rows, columns});
    });
  }
};

// Adds the matrix's factors to `factors`. One warp per row is followed by one per kLanes columns.
struct AddMomentFactors {
  MomentMatrix matrix;
  float* factors = nullptr;
  float min_share = 0;   // each result is at least this share of the matrix's own factor
  float* own = nullptr;  // if set, it receives the matrix's own factors

  GOSSAMER_HD std::uint64_t warps() const { return matrix.rows + (matrix.columns + kLanes - 1) / kLanes; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    matrix.with_type([&](const MomentMatrix& typed) {
      if (index < matrix.rows)
        add_row(warp, typed, index);
      else
        warp.each([&](unsigned lane) { add_column(typed, (index - matrix.rows) * kLanes + lane); });
    });
  }

  template <class Warp>
  GOSSAMER_HD void add_row(Warp& warp, const MomentMatrix& typed, std::uint64_t row) const {
    const double sum = WarpLoops<Warp>{warp}.sum(matrix.columns,
                                                 [&](std::uint64_t column) { return typed.at(row, column); });
    warp.once([&] { add_mean(row, sum, matrix.columns); });
  }

  GOSSAMER_HD void add_column(const MomentMatrix& typed, std::uint64_t column) const {
    if (column >= matrix.columns) return;
    float sum = 0;
    for_each_loaded<2 * kLoadsAhead>(
        matrix.rows, [&](std::uint64_t row) { return typed.at(row, column); },
        [&](std::uint64_t, float value) { sum += value; });
    add_mean(matrix.rows + column, sum, matrix.rows);
  }

  GOSSAMER_HD void add_mean(std::uint64_t index, double sum, std::uint64_t count) const {
    const auto mean = static_cast<float>(sum / static_cast<double>(count));
    if (own) own[index] = mean;
    const float result = factors[index] + mean;
    const float least = min_share * mean;
    factors[index] = result < least ? least : result;
  }
};

// Gives the matrix the new `factors`. One warp per row.
struct ExpandMomentFactors {
  MomentMatrix matrix;
  const float* factors = nullptr;
  float min_share = 0;         // each element keeps at least this share of its value
  const float* own = nullptr;  // the matrix's present factors if it is rescaled, and null if it is replaced

  // A row of an approximation is the factors of the columns times its weight.
  struct RowWeights {
    float wanted = 0;
    float own = 0;  // 0 if the row is replaced
  };

  GOSSAMER_HD std::uint64_t warps() const { return matrix.rows; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t row) const {
    const auto total = [&](const float* of) {
      return WarpLoops<Warp>{warp}.sum(matrix.columns,
                                       [&](std::uint64_t column) { return of[matrix.rows + column]; });
    };
    const double wanted_total = total(factors);
    const RowWeights weights = row_weights(row, wanted_total, own ? total(own) : 0);
    const std::uint64_t first = row * matrix.columns;
    for_lane_elements(warp.lane(), first, first + matrix.columns, {matrix.data, matrix.type},
                      [&](std::uint64_t i, float value, FloatType type) {
                        store_as(matrix.data, type, i,
                                 changed(value, i - first, weights, overflow_bits(type)));
                      });
  }

  // The totals are the sums of all column factors. `wanted` is NaN if its total is 0 or not finite.
  GOSSAMER_HD RowWeights row_weights(std::uint64_t row, double total, double own_total) const {
    if (!(total > 0 && total <= DBL_MAX)) return {NAN, 0};
    const auto columns = static_cast<double>(matrix.columns);
    return {static_cast<float>(factors[row] * columns / total),
            own_total > 0 ? static_cast<float>(own[row] * columns / own_total) : 0};
  }

  // Returns an element's new value. `limit` is the overflow_bits() of its type. The choices are masks,
  // because compilers do not vectorize a loop with a conditional division.
  GOSSAMER_HD float changed(float value, std::uint64_t column, RowWeights weights,
                            std::uint32_t limit) const {
    const auto choose = [](bool is_first, float first, float second) {
      const std::uint32_t mask = is_first ? ~0u : 0u;
      return float_of((float_bits(first) & mask) | (float_bits(second) & ~mask));
    };
    const float approximation = weights.own * (own ? own : factors)[matrix.rows + column];
    const bool has_ratio = approximation > 0;
    const float ratio = choose(has_ratio, value, 1) / choose(has_ratio, approximation, 1);
    const float result = weights.wanted * factors[matrix.rows + column] * ratio;
    const float least = min_share * value;
    return choose(magnitude_bits(result) < limit, choose(result < least, least, result), value);
  }
};

}  // namespace gossamer::device
