#include "runtime/monitoring/report/axis.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdlib>
#include <string_view>

#include "base/check.h"

namespace gossamer {
namespace {

struct Scale {
  double factor = 1;
  std::string_view name;
};

// Selects a unit that keeps labels short for values up to `maximum`.
Scale scale_for(Unit unit, double maximum) {
  if (unit == Unit::fraction) return {100, "%"};
  if (unit == Unit::seconds) {
    if (maximum >= 3 * 86400) return {1.0 / 86400, "d"};
    if (maximum >= 3 * 3600) return {1.0 / 3600, "h"};
    if (maximum >= 180) return {1.0 / 60, "min"};
    return maximum > 0 && maximum < 0.5 ? Scale{1000, "ms"} : Scale{1, "s"};
  }
  if (unit == Unit::bytes) {
    if (maximum >= 2e12) return {1e-12, "TB"};
    if (maximum >= 2e9) return {1e-9, "GB"};
    if (maximum >= 2e6) return {1e-6, "MB"};
    if (maximum >= 2e3) return {1e-3, "kB"};
    return {1, "B"};
  }
  if (unit == Unit::count) {
    if (maximum >= 2e12) return {1e-12, "trillion"};
    if (maximum >= 2e9) return {1e-9, "billion"};
    if (maximum >= 2e6) return {1e-6, "million"};
    if (maximum >= 2e4) return {1e-3, "thousand"};
    return {1, ""};
  }
  return {};
}

// Returns a tick spacing near range / ticks that is 1, 2 or 5 times a power of ten.
double nice_step(double range, std::size_t ticks) {
  const double raw = range / static_cast<double>(std::max<std::size_t>(ticks, 1));
  const double power = std::pow(10.0, std::floor(std::log10(raw)));
  const double leading = raw / power;
  if (leading < 1.5) return power;
  if (leading < 3.5) return 2 * power;
  if (leading < 7.5) return 5 * power;
  return 10 * power;
}

std::string label(double value, double step) {
  if (value == 0) return "0";
  if (std::abs(value) >= 1e6 || std::abs(value) < 1e-4) return fmt::format("{:.3g}", value);
  const int decimals = std::clamp(static_cast<int>(std::ceil(-std::log10(step) - 1e-9)), 0, 8);
  return fmt::format("{:.{}f}", value, decimals);
}

std::string power_label(int exponent) {
  if (exponent >= -2 && exponent <= 3) return fmt::format("{:g}", std::pow(10.0, exponent));
  static constexpr std::array<std::string_view, 10> kDigits = {"⁰", "¹", "²", "³", "⁴",
                                                               "⁵", "⁶", "⁷", "⁸", "⁹"};
  std::string text = exponent < 0 ? "10⁻" : "10";
  for (const char digit : std::to_string(std::abs(exponent)))
    text += kDigits[static_cast<std::size_t>(digit - '0')];
  return text;
}

void linear_ticks(Axis& axis, double low, double high, std::size_t wanted, AxisLimits limits, bool fraction) {
  const bool to_100 = fraction && high <= 100;  // accuracy axes stop at 100%
  if (!(high > low)) {                          // a single value: widen the range around it
    const double padding = low == 0 ? 1 : std::abs(low) * 0.1;
    high = low + padding;
    if (limits != AxisLimits::exact) low -= padding;
  }
  const double step = nice_step(high - low, wanted);
  if (limits == AxisLimits::round) {
    low = std::floor(low / step + 1e-9) * step;
    high = std::ceil(high / step - 1e-9) * step;
    if (to_100) high = std::min(high, 100.0);
  }
  axis.low = low;
  axis.high = high;
  const auto first = static_cast<long long>(std::ceil(low / step - 1e-9));
  for (long long i = first; static_cast<double>(i) * step <= high + step * 1e-9 && axis.ticks.size() < 50;
       ++i) {
    const double value = static_cast<double>(i) * step;
    axis.ticks.push_back({(value - low) / (high - low), label(value, step)});
  }
}

// Takes log10(x), rounds x down to 1, 2 or 5 times a power of ten, and returns the log10 of the result.
// -round_down(-exponent) rounds up, because the reciprocals of such numbers have the same form.
double round_down(double exponent) {
  const double whole = std::floor(exponent + 1e-9);
  const double rest = exponent + 1e-9 - whole;
  if (rest >= std::log10(5.0)) return whole + std::log10(5.0);
  if (rest >= std::log10(2.0)) return whole + std::log10(2.0);
  return whole;
}

void log_ticks(Axis& axis, double low, double high, std::size_t wanted, AxisLimits limits) {
  double a = std::log10(low);
  double b = std::log10(high);
  if (b - a < 1e-9) {
    a -= 0.5;
    b += 0.5;
  }
  if (limits == AxisLimits::round && b - a >= 1) {
    a = round_down(a);
    b = -round_down(-b);
  } else if (limits == AxisLimits::round) {
    const double padding = (b - a) * 0.08;
    a -= padding;
    b += padding;
  }
  axis.low = a;
  axis.high = b;
  const int first = static_cast<int>(std::ceil(a - 1e-9));
  const int last = static_cast<int>(std::floor(b + 1e-9));
  const auto at = [&](double value) { return (std::log10(value) - a) / (b - a); };
  if (last - first >= 2) {
    const int stride = std::max(1, (last - first + static_cast<int>(wanted)) / static_cast<int>(wanted + 1));
    for (int e = first; e <= last; e += stride) axis.ticks.push_back({(e - a) / (b - a), power_label(e)});
    return;
  }
  // With fewer than three powers of ten, use multiples of 1, 2 and 5. If those are too few, space ticks
  // linearly.
  for (int e = first - 1; e <= last; ++e)
    for (const int leading : {1, 2, 5}) {
      const double value = leading * std::pow(10.0, e);
      if (at(value) > -1e-9 && at(value) < 1 + 1e-9)
        axis.ticks.push_back({at(value), fmt::format("{:.3g}", value)});
    }
  if (axis.ticks.size() >= 3) return;
  axis.ticks.clear();
  const double from = std::pow(10.0, a);
  const double to = std::pow(10.0, b);
  const double step = nice_step(to - from, wanted);
  for (double value = std::ceil(from / step) * step; value <= to; value += step)
    axis.ticks.push_back({at(value), fmt::format("{:.4g}", value)});
}

}  // namespace

double Axis::position(double value) const {
  if (log) value = std::log10(value);
  return (value - low) / (high - low);
}

Axis make_axis(double low, double high, Unit unit, bool log, AxisLimits limits, std::size_t ticks) {
  GOSSAMER_CHECK(std::isfinite(low) && std::isfinite(high) && (!log || low > 0),
                 "axis limits must be finite, and positive on a log scale");
  const Scale scale = scale_for(unit, std::max(std::abs(low), std::abs(high)));
  Axis axis;
  axis.log = log;
  axis.unit = scale.name;
  if (log)
    log_ticks(axis, low * scale.factor, high * scale.factor, ticks, limits);
  else
    linear_ticks(axis, low * scale.factor, high * scale.factor, ticks, limits, unit == Unit::fraction);
  // Convert the limits from the unit of the labels back to the unit of the data.
  if (log) {
    axis.low -= std::log10(scale.factor);
    axis.high -= std::log10(scale.factor);
  } else {
    axis.low /= scale.factor;
    axis.high /= scale.factor;
  }
  return axis;
}

}  // namespace gossamer
