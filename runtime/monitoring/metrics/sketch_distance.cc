#include "runtime/monitoring/metrics/sketch_distance.h"

#include <algorithm>
#include <cmath>

#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

double distance_of_sketches(const std::vector<std::span<const double>>& sketches) {
  if (sketches.empty() || sketches.front().empty()) return kUnknown;
  // The mean of equal values has a rounding error, which would flatten a chart with a logarithmic axis.
  const auto equals_first = [&](std::span<const double> sketch) {
    return std::ranges::equal(sketch, sketches.front());
  };
  if (std::ranges::all_of(sketches, equals_first)) return 0;
  const std::size_t size = sketches.front().size();
  const auto count = static_cast<double>(sketches.size());
  std::vector<double> mean(size);
  for (const std::span<const double> sketch : sketches) {
    if (sketch.size() != size) return kUnknown;
    for (std::size_t i = 0; i < size; ++i) mean[i] += sketch[i] / count;
  }
  double sum = 0;
  for (const std::span<const double> sketch : sketches)
    for (std::size_t i = 0; i < size; ++i) sum += (sketch[i] - mean[i]) * (sketch[i] - mean[i]);
  return std::sqrt(sum / count);
}

}  // namespace gossamer
