// Renders charts as inline SVG, with one plot per x axis. They are readable without JavaScript.
//
// Positions are percentages while font sizes and line widths are fixed, so a chart fits any screen width.
// report.css defines the colours (classes c0 to c7, and m for the mean) and shows only the selected x axis.
// report.js recovers the values for tooltips from the paths and data attributes.
#pragma once

#include <array>
#include <cstddef>
#include <string>
#include <vector>

#include "runtime/monitoring/report/axis.h"
#include "runtime/monitoring/report/series.h"

namespace gossamer {

inline constexpr int kColours = 8;
inline constexpr int kMeanColour = -1;
inline constexpr const char* kBandName = "all peers";
inline constexpr const char* kMeanName = "mean of peers";

struct ChartLine {
  std::string name;
  int colour = kMeanColour;  // values from kColours up reuse the colours with dashes
  Line line;
};

// The data for one x axis.
struct Plot {
  std::vector<ChartLine> lines;
  Line low;             // lower edge of an optional band over all peers
  Line high;            // upper edge, with the same x values
  double x_extent = 0;  // the x axis extends at least this far, which aligns related charts
};

struct Chart {
  std::string title;
  std::string explanation;
  Unit unit = Unit::number;
  bool log = false;
  std::array<Plot, 3> plots = {};       // in the order of kXAxes
  std::string note = "";                // below the chart
  std::string empty_text = "No data.";  // shown in place of an empty plot
};

// Returns a <figure> element. Each line is downsampled to at most `points` points.
std::string chart_figure(const Chart& chart, std::size_t points);

// Returns the CSS classes for a line or swatch of this colour.
std::string colour_class(int colour);

}  // namespace gossamer
