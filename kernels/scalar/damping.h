// The scalar loops of kernels/damping.h. The SIMD kernels use them for very short rows.
#pragma once

#include "kernels/damping_rows.h"
#include "kernels/reduce.h"

namespace gossamer::scalar {

inline float project_row(const DampedRow& row) {
  float lanes[kSumLanes] = {};
  for (std::size_t i = 0; i < row.count; ++i)
    lanes[i % kSumLanes] += update_of(row.x[i], row.before[i], row.kept) * row.direction[i];
  return fold_lanes(lanes);
}

inline void adjust_row(const DampedRow& row) {
  for (std::size_t i = 0; i < row.count; ++i) {
    const float update = update_of(row.x[i], row.before[i], row.kept);
    float direction = 0;
    if (row.direction != nullptr) {
      direction = row.direction[i];
      row.sums[i] += row.projection * update;
    }
    row.x[i] = adjusted_weight(row.x[i], update, row.excess, row.pull, direction);
    if (row.displacement != nullptr)
      row.x[i] = shortened_weight(row.x[i], row.before[i], row.share, row.displacement[i]);
  }
}

}  // namespace gossamer::scalar
