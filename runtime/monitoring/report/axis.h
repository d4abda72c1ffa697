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
  double low = 0;  // limits in data units; their log10 if `log`
  double high = 1;
  bool log = false;
  std::vector<Tick> ticks;
  std::string unit;  // label unit: "", "%", "min", "MB"

  // Maps `value` to 0 at the lower limit and 1 at the upper limit. REQUIRES: value > 0 if `log`.
  double position(double value) const;
};

enum class AxisLimits {
  round,  // extend to the next tick (y axes)
  exact,  // use the range of the data (x axes)
};

// Creates an axis from `low` to `high` with about `ticks` labels at round values.
// REQUIRES: both limits are finite, and positive if `log`.
Axis make_axis(double low, double high, Unit unit, bool log, AxisLimits limits, std::size_t ticks = 5);

}  // namespace gossamer
