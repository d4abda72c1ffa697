// The axis of a chart: maps values to positions and has labelled ticks.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

namespace gossamer {

enum class Unit { number, fraction, count, seconds, bytes };

struct Tick {
  double at = 0;  // 0 at the low end of the axis, 1 at the high end
  std::string label;
};

struct Axis {
  double low = 0;  // of the values, or of their decimal logarithms if `log`
  double high = 1;
  bool log = false;
  std::vector<Tick> ticks;
  std::string unit;  // of the labels: "", "%", "min", "MB"

  // The position of `value`: 0 at the low end, 1 at the high end.  REQUIRES: value > 0 if `log`.
  double position(double value) const;
};

enum class AxisLimits {
  round,  // extended to the next tick: for the vertical axis
  exact,  // equal to the ends of the data: for the horizontal axis
};

// An axis from `low` to `high` with about `ticks` labels at round values.
// REQUIRES: both are finite, and positive if `log`.
Axis make_axis(double low, double high, Unit unit, bool log, AxisLimits ends, std::size_t ticks = 5);

}  // namespace gossamer
