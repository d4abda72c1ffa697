// Means with confidence intervals.
#pragma once

#include <cstddef>
#include <limits>
#include <span>

namespace gossamer::sweep {

struct Interval {
  double mean = std::numeric_limits<double>::quiet_NaN();
  // Half-width of the confidence interval of the mean, from Student's t distribution. NaN for fewer than two
  // values.
  double half_width = std::numeric_limits<double>::quiet_NaN();
  std::size_t count = 0;
};

// REQUIRES: confidence is in (0, 1).
Interval confidence_interval(std::span<const double> values, double confidence);

}  // namespace gossamer::sweep
