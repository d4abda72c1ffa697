#include "runtime/monitoring/report/chart.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <string_view>
#include <utility>

#include "base/text.h"

namespace gossamer {
namespace {

constexpr std::size_t kMaxMarkers = 24;  // lines with up to this many points get markers

struct XAxisStyle {
  std::string_view css_class;
  std::string_view title;
  Unit unit;
};
// In the order of kXAxes.
constexpr XAxisStyle kXAxisStyles[] = {{"x-step", "steps per peer", Unit::count},
                                       {"x-time", "elapsed time", Unit::seconds},
                                       {"x-bytes", "bytes sent per peer", Unit::bytes}};

// Returns the name of the matching formatter in report.js.
std::string_view unit_name(Unit unit) {
  constexpr std::string_view kNames[] = {"number", "percent", "count", "seconds", "bytes"};
  return kNames[static_cast<std::size_t>(unit)];
}

std::string formatted(double value, Unit unit) {
  return unit == Unit::fraction ? format_percent(value) : format_number(value);
}

// Maps data values to the 1000 x 1000 SVG view box, in which y points down.
struct Box {
  const Axis& x;
  const Axis& y;
  std::string point(const Point& p) const {
    return fmt::format("{} {}", coordinate(x.position(p.x)), coordinate(1 - y.position(p.y)));
  }
  static std::string coordinate(double at) {
    std::string text = fmt::format("{:.1f}", std::clamp(at, -0.5, 1.5) * 1000);
    if (text.ends_with(".0")) text.resize(text.size() - 2);
    return text == "-0" ? "0" : text;
  }
};

struct Range {
  double low = 0;
  double high = 0;
  bool any = false;
  void include(double value) {
    if (!any || value < low) low = value;
    if (!any || value > high) high = value;
    any = true;
  }
};

void append_axes(std::string& out, const Axis& x, std::string_view x_title, const Axis& y) {
  const auto to = std::back_inserter(out);
  for (const Tick& tick : y.ticks) {
    const double at = (1 - tick.at) * 100;
    fmt::format_to(to, "<line class=\"g\" x2=\"100%\" y1=\"{0:.2f}%\" y2=\"{0:.2f}%\"/>", at);
    fmt::format_to(to, "<text class=\"ty\" x=\"-8\" y=\"{:.2f}%\" dy=\".35em\">{}</text>", at,
                   escape_html(tick.label));
  }
  for (const Tick& tick : x.ticks) {
    const double at = tick.at * 100;
    fmt::format_to(to, "<line class=\"g\" x1=\"{0:.2f}%\" x2=\"{0:.2f}%\" y2=\"100%\"/>", at);
    fmt::format_to(to, "<text class=\"tx\" x=\"{:.2f}%\" y=\"100%\" dy=\"17\">{}</text>", at,
                   escape_html(tick.label));
  }
  out += "<line class=\"b\" x2=\"100%\" y1=\"100%\" y2=\"100%\"/>";
  fmt::format_to(to, "<text class=\"tt\" x=\"100%\" y=\"100%\" dy=\"34\">{}{}</text>", x_title,
                 x.unit.empty() ? "" : fmt::format(" ({})", x.unit));
  if (!y.unit.empty()) fmt::format_to(to, "<text class=\"tu\" x=\"-8\" y=\"-10\">{}</text>", y.unit);
}

void append_line(std::string& out, const ChartLine& line, const Box& box, bool log, std::size_t points) {
  std::string path;
  std::string marks;
  const std::size_t total = line.line.size();
  for (auto begin = line.line.begin(), end = begin; begin != line.line.end(); begin = end) {
    end = std::find_if(begin + 1, line.line.end(), [](const Point& p) { return p.after_gap; });
    const Line segment(begin, end);
    const char* separator = "M";
    for (const Point& p : downsample(segment, points * segment.size() / total, log)) {
      const std::string at = box.point(p);
      path += std::exchange(separator, " ") + at;
      if (std::min(total, points) <= kMaxMarkers || segment.size() == 1) marks += fmt::format("M{}h0", at);
    }
  }
  const auto to = std::back_inserter(out);
  if (!marks.empty()) fmt::format_to(to, "<path class=\"k {}\" d=\"{}\"/>", colour_class(line.colour), marks);
  fmt::format_to(to, "<path class=\"l {}\" data-name=\"{}\" d=\"{}\"/>", colour_class(line.colour),
                 escape_html(line.name), path);
}

// Downsamples the band to `points` points, keeping the minimum and maximum of each stride.
void append_band(std::string& out, const Line& low, const Line& high, const Box& box, std::size_t points) {
  const std::size_t size = low.size();
  const std::size_t stride = points == 0 ? 1 : std::max<std::size_t>(1, (size + points - 1) / points);
  std::string lower_path;
  std::string back;
  for (std::size_t i = 0; i < size; i += stride) {
    Point minimum = low[i];
    Point maximum = high[i];
    for (std::size_t k = i; k < std::min(i + stride, size); ++k) {
      minimum.y = std::min(minimum.y, low[k].y);
      maximum.y = std::max(maximum.y, high[k].y);
    }
    if (i + stride >= size) minimum.x = maximum.x = low.back().x;
    lower_path += (lower_path.empty() ? "M" : " ") + box.point(minimum);
    back.insert(0, " " + box.point(maximum));
  }
  fmt::format_to(std::back_inserter(out), "<path class=\"a\" data-band=\"{}\" d=\"{}{}Z\"/>", kBandName,
                 lower_path, back);
}

// The range of an axis, or a mean over the peers, would overflow near the largest numbers. A script may well
// log one, as the initial value of its best loss.
Plot without_huge_values(Plot plot) {
  const auto is_huge = [](const Point& point) {
    constexpr double kLargest = 1e100;
    return !(std::abs(point.x) <= kLargest && std::abs(point.y) <= kLargest);
  };
  for (ChartLine& line : plot.lines) std::erase_if(line.line, is_huge);
  if (std::ranges::any_of(plot.low, is_huge) || std::ranges::any_of(plot.high, is_huge))
    plot.low = plot.high = {};
  return plot;
}

std::string draw(const Chart& chart, const Plot& plot, const XAxisStyle& axis, std::size_t points) {
  Range xs;
  Range ys;
  const auto include = [&](const Line& line) {
    for (const Point& p : line) {
      xs.include(p.x);
      ys.include(p.y);
    }
  };
  for (const ChartLine& line : plot.lines) include(line.line);
  include(plot.low);
  include(plot.high);
  if (!ys.any)
    return fmt::format("<p class=\"none {}\">{}</p>", axis.css_class, escape_html(chart.empty_text));
  if (axis.unit == Unit::bytes && xs.high <= 0)
    return fmt::format("<p class=\"none {}\">No bytes were sent.</p>", axis.css_class);

  const Axis x = make_axis(0, std::max(xs.high, plot.x_extent), axis.unit, false, AxisLimits::exact);
  const Axis y = make_axis(ys.low, ys.high, chart.unit, chart.log, AxisLimits::round);
  std::string summary = chart.title;
  if (!plot.lines.empty() && !plot.lines.back().line.empty()) {
    const ChartLine& last = plot.lines.back();
    summary +=
        fmt::format(" by {}: {} goes from {} to {}", axis.title, last.name,
                    formatted(last.line.front().y, chart.unit), formatted(last.line.back().y, chart.unit));
  }
  std::string out = fmt::format(
      "<div class=\"plot {}\" data-x=\"{}\" data-x0=\"{:.9g}\" data-x1=\"{:.9g}\" data-y=\"{}\" "
      "data-y0=\"{:.9g}\" data-y1=\"{:.9g}\"{}><svg role=\"img\" tabindex=\"0\" width=\"100%\" "
      "height=\"100%\" "
      "aria-label=\"{}\">",
      axis.css_class, unit_name(axis.unit), x.low, x.high, unit_name(chart.unit), y.low, y.high,
      chart.log ? " data-log=\"1\"" : "", escape_html(summary));
  append_axes(out, x, axis.title, y);
  out +=
      "<svg class=\"s\" viewBox=\"0 0 1000 1000\" preserveAspectRatio=\"none\" width=\"100%\" "
      "height=\"100%\">";
  const Box box{x, y};
  if (!plot.low.empty()) append_band(out, plot.low, plot.high, box, points);
  for (const ChartLine& line : plot.lines) append_line(out, line, box, chart.log, points);
  return out + "</svg></svg></div>";
}

}  // namespace

std::string colour_class(int colour) {
  if (colour < 0) return "m";
  const bool dashed = (colour / kColours) % 2 == 1;  // tells apart lines that reuse a colour
  return fmt::format("c{}{}", colour % kColours, dashed ? " d" : "");
}

std::string chart_figure(const Chart& chart, std::size_t points) {
  std::string out = fmt::format("<figure class=\"chart\"><figcaption><b>{}</b> <span>{}</span></figcaption>",
                                escape_html(chart.title), escape_html(chart.explanation));
  for (std::size_t i = 0; i < chart.plots.size(); ++i)
    out += draw(chart, without_huge_values(chart.plots[i]), kXAxisStyles[i], points);
  if (!chart.note.empty()) out += fmt::format("<p class=\"note\">{}</p>", escape_html(chart.note));
  return out + "</figure>\n";
}

}  // namespace gossamer
