// The scalar loops of kernels/damping.h, from element `first` of a row on. The SIMD kernels end with them.
#pragma once

#include "kernels/damping_rows.h"
#include "kernels/reduce.h"

namespace gossamer::scalar {

// `lanes` holds the sums of the earlier elements.
inline float project_row_from(const DampedRow& row, std::size_t first, float (&lanes)[kSumLanes]) {
  for (std::size_t i = first; i < row.count; ++i)
    lanes[i % kSumLanes] += update_of(row.x[i], row.before[i], row.kept) * row.direction[i];
  return fold_lanes(lanes);
}

inline void adjust_row_from(const DampedRow& row, std::size_t first) {
  for (std::size_t i = first; i < row.count; ++i) {
    const float update = update_of(row.x[i], row.before[i], row.kept);
    float direction = 0;
    if (row.direction != nullptr) {
      direction = row.direction[i];
      row.sums[i] += row.projection * update;
    }
    row.x[i] = adjusted_weight(row.x[i], update, row.excess, row.pull, direction);
  }
}

}  // namespace gossamer::scalar
