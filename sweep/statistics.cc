#include "sweep/statistics.h"

#include <boost/math/distributions/students_t.hpp>
#include <cmath>

namespace gossamer::sweep {

Interval confidence_interval(std::span<const double> values, double confidence) {
  Interval interval{.count = values.size()};
  if (values.empty()) return interval;
  const auto count = static_cast<double>(values.size());
  interval.mean = 0;
  for (const double value : values) interval.mean += value / count;
  if (values.size() < 2 || !std::isfinite(interval.mean)) return interval;
  double squares = 0;
  for (const double value : values) squares += (value - interval.mean) * (value - interval.mean);
  const boost::math::students_t distribution(count - 1);
  interval.half_width =
      boost::math::quantile(distribution, (1 + confidence) / 2) * std::sqrt(squares / (count - 1) / count);
  return interval;
}

}  // namespace gossamer::sweep
