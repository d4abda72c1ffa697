// Means with confidence intervals.
#pragma once

#include <cstddef>
#include <limits>
#include <span>

namespace gossamer::sweep {

struct Interval {
  double mean = std::numeric_limits<double>::quiet_NaN();
  // The mean of all runs lies within mean +- half with the wanted confidence, by Student's t distribution.
  // NaN for fewer than two values.
  double half = std::numeric_limits<double>::quiet_NaN();
  std::size_t count = 0;
};

// REQUIRES: confidence is in (0, 1).
Interval interval_of(std::span<const double> values, double confidence);

}  // namespace gossamer::sweep
