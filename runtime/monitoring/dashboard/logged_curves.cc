#include "runtime/monitoring/dashboard/logged_curves.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gossamer {

void LoggedCurves::Bin::add(const Bin& other) {
  count += other.count;
  value += other.value;
  step += other.step;
  seconds += other.seconds;
  bytes += other.bytes;
}

void LoggedCurves::Curve::halve_resolution() {
  steps_per_bin *= 2;
  for (const auto& [index, bin] : std::exchange(bins, {})) bins[index / 2].add(bin);
}

void LoggedCurves::add(const IntervalRecord& record) {
  for (const auto& [name, value] : logged_values(record)) {
    if (curves_.size() == kMaxCurves && !curves_.contains(name)) continue;
    Curve& curve = curves_[name];
    curve.bins[record.step / curve.steps_per_bin].add({.count = 1,
                                                       .value = value,
                                                       .step = progress(record, XAxis::step),
                                                       .seconds = progress(record, XAxis::seconds),
                                                       .bytes = progress(record, XAxis::bytes)});
    while (curve.bins.size() > kMaxPoints) curve.halve_resolution();
  }
}

std::set<std::string> LoggedCurves::names() const {
  std::set<std::string> all;
  for (const auto& [name, curve] : curves_) all.insert(name);
  return all;
}

Line LoggedCurves::line(const std::string& name, XAxis x_axis) const {
  Line line;
  for (const auto& [index, bin] : curves_.at(name).bins) {
    double x = bin.step;
    if (x_axis == XAxis::seconds) x = bin.seconds;
    if (x_axis == XAxis::bytes) x = bin.bytes;
    const Point point{x / bin.count, bin.value / bin.count};
    if (std::isfinite(point.x) && std::isfinite(point.y)) line.push_back(point);
  }
  std::ranges::stable_sort(line, {}, &Point::x);
  return line;
}

}  // namespace gossamer
