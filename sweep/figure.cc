#include "sweep/figure.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>

#include "base/text.h"
#include "sweep/results.h"

namespace gossamer::sweep {
namespace {

// Sizes in pixels at 96 dpi. Two panels fill the text width of a typical paper.
constexpr double kWidth = 236, kHeight = 160, kRow = 15, kGap = 14, kTop = 20, kBottom = 36, kCharWidth = 5.1,
                 kLineHeight = 14;
// Panels share an x axis unless their ranges differ by more than this factor.
constexpr double kMaxSharedAxisRatio = 5;
// Based on the Okabe-Ito palette; adjacent colours also differ in lightness. Additional lines reuse the
// colours with dash patterns. Markers keep lines distinguishable in greyscale.
constexpr const char* kPalette[] = {"#0072b2", "#d55e00", "#222222", "#56b4e9",
                                    "#00875f", "#cc79a7", "#7a5bc2", "#a08a00"};
constexpr const char* kDashes[] = {"", " stroke-dasharray=\"5 2\"", " stroke-dasharray=\"1.5 2\"",
                                   " stroke-dasharray=\"7 2 1.5 2\""};

const char* colour(std::size_t line) { return kPalette[line % std::size(kPalette)]; }
// Returns the SVG path of a marker: circle, square, triangle, diamond or cross.
std::string marker_path(std::size_t line, double x, double y) {
  switch (line % 5) {
    case 0: return fmt::format("M{:.1f} {:.1f}a2.6 2.6 0 1 0 5.2 0a2.6 2.6 0 1 0 -5.2 0z", x - 2.6, y);
    case 1: return fmt::format("M{:.1f} {:.1f}h4.6v4.6h-4.6z", x - 2.3, y - 2.3);
    case 2: return fmt::format("M{:.1f} {:.1f}l3.1 5.4h-6.2z", x, y - 3.4);
    case 3: return fmt::format("M{:.1f} {:.1f}l3.3 3.3l-3.3 3.3l-3.3 -3.3z", x, y - 3.3);
    default: return fmt::format("M{:.1f} {:.1f}h1.8v2h2v1.8h-2v2h-1.8v-2h-2v-1.8h2z", x - 0.9, y - 2.9);
  }
}
const char* dash(std::size_t line) { return kDashes[line / std::size(kPalette) % std::size(kDashes)]; }

struct Extent {
  double low = std::numeric_limits<double>::infinity(), high = -low;
  void include(double value, bool log) {
    if (!std::isfinite(value) || (log && value <= 0)) return;
    low = std::min(low, value);
    high = std::max(high, value);
  }
  bool empty() const { return low > high; }
};

struct Viewport {
  double left, top, height;
  const Axis& x;
  const Axis& y;
  double at_x(double value) const { return left + std::clamp(x.position(value), -0.02, 1.02) * kWidth; }
  double at_y(double value) const { return top + (1 - std::clamp(y.position(value), -0.02, 1.02)) * height; }
};

// Wraps a title such as "alpha 0.1, peers 16" at commas to fit the panel width.
std::vector<std::string> wrap_title(std::string_view title) {
  constexpr auto kMaxChars = static_cast<std::size_t>(kWidth / (1.1 * kCharWidth));
  std::vector<std::string> lines;
  while (!title.empty()) {
    const std::size_t comma = title.find(", "), end = comma == title.npos ? title.size() : comma + 2;
    const std::string_view part = title.substr(0, end);
    if (lines.empty() || display_width(lines.back()) + display_width(part) > kMaxChars) lines.emplace_back();
    lines.back() += part;
    title.remove_prefix(end);
  }
  for (std::string& line : lines) {
    if (line.ends_with(' ')) line.pop_back();
    line = clip(line, kMaxChars);
  }
  return lines;
}

class FigureRenderer {
 public:
  explicit FigureRenderer(const Figure& figure) : figure_(figure) {
    const bool lines = figure.kind == Figure::Kind::lines;
    Extent xs, ys;
    std::vector<Extent> panel_extents;  // x range of each panel
    for (const FigurePanel& panel : figure.panels) {
      Extent& x = panel_extents.emplace_back();
      for (const FigureLine& line : panel.lines)
        for (const FigurePoint& point : line.points) {
          if (!is_drawable(point)) continue;
          x.include(point.x, figure.x_log);
          ys.include(point.y, figure.y_log);
          for (const double edge : {point.low, point.high})
            if (figure.kind == Figure::Kind::dots)
              x.include(edge, figure.x_log);
            else
              ys.include(edge, figure.y_log);
        }
      if (x.empty()) continue;
      xs.include(x.low, figure.x_log);
      xs.include(x.high, figure.x_log);
    }
    if (xs.empty()) xs = {1, 10};
    if (ys.empty()) ys = {1, 10};
    if (figure.y_range) ys = {figure.y_range->first, figure.y_range->second};
    const bool separate_axes =
        lines && !figure.x_log && std::ranges::any_of(panel_extents, [&](const Extent& x) {
          return !x.empty() && x.high * kMaxSharedAxisRatio < xs.high;
        });
    for (const Extent& x : panel_extents) {
      const Extent& shown = separate_axes && !x.empty() ? x : xs;
      x_.push_back(make_axis(lines && !figure.x_log ? std::min(0.0, shown.low) : shown.low, shown.high,
                             figure.x_unit, figure.x_log, lines ? AxisLimits::exact : AxisLimits::round, 4));
    }
    y_ = make_axis(ys.low, ys.high, figure.y_unit, figure.y_log, AxisLimits::round);
    if (figure.kind == Figure::Kind::dots) {
      const auto count = static_cast<double>(figure.rows.size());
      height_ = std::max(kHeight, count * kRow);
      y_ = {.low = count - 0.5, .high = -0.5};  // the first row on top
      for (std::size_t r = 0; r < figure.rows.size(); ++r)
        y_.ticks.push_back({y_.position(static_cast<double>(r)), figure.rows[r]});
    }
    std::size_t longest = 0;
    for (const Tick& tick : y_.ticks) longest = std::max(longest, display_width(tick.label));
    left_ = 24 + kCharWidth * static_cast<double>(longest);
    for (const FigurePanel& panel : figure.panels)
      titles_ = std::max(titles_, wrap_title(panel.title).size());
    top_ = kTop + kLineHeight * (static_cast<double>(std::max<std::size_t>(titles_, 1)) - 1);
  }

  std::string svg() {
    const std::size_t count = figure_.panels.size(), columns = std::min(count, figure_.columns);
    const double width = static_cast<double>(columns) * (left_ + kWidth + kGap);
    // If the panels have titles, print the y-axis title once above all of them.
    const double head = titles_ > 0 && figure_.kind != Figure::Kind::dots ? kLineHeight : 0;
    if (head > 0) bold(left_, kTop - 7, with_unit(figure_.y_title, y_));
    const double below =
        head + static_cast<double>((count + columns - 1) / columns) * (top_ + height_ + kBottom);
    for (std::size_t p = 0; p < count; ++p)
      panel(p, left_ + static_cast<double>(p % columns) * (left_ + kWidth + kGap),
            head + top_ + static_cast<double>(p / columns) * (top_ + height_ + kBottom));
    const double height = below + legend(below, width);
    return fmt::format(
               "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{0:.0f}\" height=\"{1:.0f}\" viewBox=\"0 0 "
               "{0:.0f} "
               "{1:.0f}\" font-family=\"Helvetica, Arial, Liberation Sans, sans-serif\" font-size=\"9.5\" "
               "fill=\"#222\">\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n",
               width, height) +
           out_ + "</svg>\n";
  }

 private:
  bool is_drawable(const FigurePoint& point) const {
    return std::isfinite(point.x) && std::isfinite(point.y) && (!figure_.x_log || point.x > 0) &&
           (!figure_.y_log || point.y > 0);
  }

  template <class... Values>
  void add(fmt::format_string<Values...> format, Values&&... values) {
    fmt::format_to(std::back_inserter(out_), format, std::forward<Values>(values)...);
  }

  static std::string with_unit(const std::string& title, const Axis& axis) {
    return axis.unit.empty() ? title : fmt::format("{} ({})", title, axis.unit);
  }

  void bold(double x, double y, const std::string& text) {
    add("<text x=\"{:.1f}\" y=\"{:.1f}\" font-weight=\"bold\">{}</text>\n", x, y, escape_html(text));
  }

  void axes(const FigurePanel& panel, const Axis& x, double left, double top) {
    const double right = left + kWidth, bottom = top + height_;
    for (const Tick& tick : y_.ticks) {
      const double at = bottom - tick.at * height_;
      add("<path d=\"M{:.1f} {:.1f}H{:.1f}\" stroke=\"#e2e2e2\" stroke-width=\".6\"/>", left, at, right);
      add("<text x=\"{:.1f}\" y=\"{:.1f}\" text-anchor=\"end\">{}</text>\n", left - 5, at + 3.3,
          escape_html(tick.label));
    }
    for (const Tick& tick : x.ticks) {
      const double at = left + tick.at * kWidth;
      add("<path d=\"M{:.1f} {:.1f}v3\" stroke=\"#555\" stroke-width=\".6\"/>", at, bottom);
      add("<text x=\"{:.1f}\" y=\"{:.1f}\" text-anchor=\"middle\">{}</text>\n", at, bottom + 13,
          escape_html(tick.label));
    }
    add("<path d=\"M{0:.1f} {1:.1f}V{2:.1f}H{3:.1f}\" fill=\"none\" stroke=\"#555\" stroke-width=\".8\"/>\n",
        left, top, bottom, right);
    add("<text x=\"{:.1f}\" y=\"{:.1f}\" text-anchor=\"middle\">{}</text>\n", left + kWidth / 2, bottom + 27,
        escape_html(with_unit(figure_.x_title, x)));
    if (titles_ == 0 && figure_.kind != Figure::Kind::dots)
      return bold(left, top - 7, with_unit(figure_.y_title, y_));
    const std::vector<std::string> title = wrap_title(panel.title);
    for (std::size_t l = 0; l < title.size(); ++l)
      bold(left, top - 7 - kLineHeight * static_cast<double>(title.size() - 1 - l), title[l]);
  }

  void panel(std::size_t index, double left, double top) {
    const FigurePanel& panel = figure_.panels[index];
    axes(panel, x_[index], left, top);
    const Viewport viewport{left, top, height_, x_[index], y_};
    if (figure_.y_range)
      add("<clipPath id=\"panel{}\"><rect x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" "
          "height=\"{:.1f}\"/></clipPath>"
          "<g clip-path=\"url(#panel{})\">\n",
          index, left, top, kWidth, height_, index);
    for (std::size_t l = 0; l < panel.lines.size(); ++l) {
      std::vector<FigurePoint> points;
      std::ranges::copy_if(panel.lines[l].points, std::back_inserter(points),
                           [&](const FigurePoint& point) { return is_drawable(point); });
      if (figure_.kind == Figure::Kind::lines)
        line(points, l, viewport);
      else
        dots(points, l, panel.lines.size(), viewport);
    }
    if (figure_.y_range) out_ += "</g>\n";
  }

  void line(const std::vector<FigurePoint>& points, std::size_t l, const Viewport& viewport) {
    std::string path, lower_edge, upper_edge;
    for (const FigurePoint& point : points) {
      const double x = viewport.at_x(point.x);
      path += fmt::format("{}{:.1f} {:.1f}", path.empty() ? "M" : "L", x, viewport.at_y(point.y));
      if (!std::isfinite(point.low) || (figure_.y_log && point.low <= 0)) continue;
      lower_edge +=
          fmt::format("{}{:.1f} {:.1f}", lower_edge.empty() ? "M" : "L", x, viewport.at_y(point.low));
      upper_edge.insert(0, fmt::format("L{:.1f} {:.1f}", x, viewport.at_y(point.high)));
    }
    if (!lower_edge.empty())
      add("<path d=\"{}{}Z\" fill=\"{}\" fill-opacity=\".15\"/>\n", lower_edge, upper_edge, colour(l));
    if (!path.empty())
      add("<path d=\"{}\" fill=\"none\" stroke=\"{}\" stroke-width=\"1.4\" stroke-linejoin=\"round\"{}/>\n",
          path, colour(l), dash(l));
    // Draw a few markers, staggered between lines so that they do not overlap.
    const std::size_t stride = std::max<std::size_t>(1, points.size() / 5);
    for (std::size_t i = l % stride; i < points.size(); i += stride)
      add("<path class=\"mark\" d=\"{}\" fill=\"{}\"/>\n",
          marker_path(l, viewport.at_x(points[i].x), viewport.at_y(points[i].y)), colour(l));
  }

  void dots(const std::vector<FigurePoint>& points, std::size_t l, std::size_t lines,
            const Viewport& viewport) {
    // Offset the dots within a row vertically.
    const double offset = figure_.kind == Figure::Kind::dots
                              ? height_ / static_cast<double>(std::max<std::size_t>(figure_.rows.size(), 1)) *
                                    0.6 * ((static_cast<double>(l) + 0.5) / static_cast<double>(lines) - 0.5)
                              : 0;
    for (const FigurePoint& point : points) {
      const double x = viewport.at_x(point.x), y = viewport.at_y(point.y) + offset;
      if (std::isfinite(point.low) && (!figure_.x_log || point.low > 0))
        add("<path d=\"M{:.1f} {:.1f}H{:.1f}\" stroke=\"{}\" stroke-width=\"1\"/>", viewport.at_x(point.low),
            y, viewport.at_x(point.high), colour(l));
      add("<path class=\"mark\" d=\"{}\" fill=\"{}\">", marker_path(l, x, y), colour(l));
      add("<title>{}</title></path>\n", escape_html(point.name));
    }
  }

  // Draws the legend and returns its height.
  double legend(double top, double width) {
    if (figure_.panels.empty() || figure_.panels.front().lines.size() < 2) return 0;
    double x = left_, y = top + 6;
    const auto& lines = figure_.panels.front().lines;
    for (std::size_t l = 0; l < lines.size(); ++l) {
      const auto empty = [&](const FigurePanel& panel) { return panel.lines[l].points.empty(); };
      if (std::ranges::all_of(figure_.panels, empty)) continue;
      const double entry_width = 34 + 1.15 * kCharWidth * static_cast<double>(display_width(lines[l].name));
      if (x > left_ && x + entry_width > width) {
        x = left_;
        y += kLineHeight;
      }
      if (figure_.kind == Figure::Kind::lines)
        add("<path d=\"M{:.1f} {:.1f}h18\" stroke=\"{}\" stroke-width=\"1.6\"{}/>", x, y - 3, colour(l),
            dash(l));
      add("<path class=\"mark\" d=\"{}\" fill=\"{}\"/>", marker_path(l, x + 9, y - 3), colour(l));
      add("<text x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", x + 23, y, escape_html(lines[l].name));
      x += entry_width;
    }
    return y - top + 8;
  }

  const Figure& figure_;
  std::vector<Axis> x_;  // one per panel
  Axis y_;
  std::size_t titles_ = 0;  // text lines in the longest panel title
  double left_ = 0, top_ = 0,
         height_ = kHeight;  // left margin, top margin and height of a panel
  std::string out_;
};

}  // namespace

std::string figure_svg(const Figure& figure) { return FigureRenderer(figure).svg(); }

std::string figure_csv(const Figure& figure) {
  const bool dots = figure.kind == Figure::Kind::dots, scatter = figure.kind == Figure::Kind::scatter;
  std::string text = fmt::format("{},line,{},{},low,high\n", scatter ? "point" : "panel",
                                 csv_field(figure.x_title), csv_field(figure.y_title));
  for (const FigurePanel& panel : figure.panels)
    for (const FigureLine& line : panel.lines)
      for (const FigurePoint& point : line.points)
        text +=
            fmt::format("{},{},{},{},{},{}\n", csv_field(scatter ? point.name : panel.title),
                        csv_field(line.name), csv_field(point.x),
                        dots ? csv_field(figure.rows[static_cast<std::size_t>(point.y)]) : csv_field(point.y),
                        csv_field(point.low), csv_field(point.high));
  return text;
}

}  // namespace gossamer::sweep
