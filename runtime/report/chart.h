// Charts of the report: one inline SVG per x axis, readable without a script.
//
// Positions are in percent, but text size and line width are fixed, so one drawing fits a phone and a wide
// screen.  The page's style sheet defines the colours (classes c0..c7, and m for the mean) and shows only the
// plot of the chosen x axis.  The page's script reads the values back from the paths and the data attributes.
#pragma once

#include <array>
#include <cstddef>
#include <string>
#include <vector>

#include "runtime/report/axis.h"
#include "runtime/report/series.h"

namespace gossamer {

inline constexpr int kColours = 8;
inline constexpr int kMeanColour = -1;
inline constexpr const char* kBandName = "all peers";

struct ChartLine {
  std::string name;
  int colour = kMeanColour;  // from kColours on, the colours repeat with dashed lines
  Line line;
  Line low = {}, high = {};  // the edges of a band around it, with the same x values; empty: no band
};

// The lines against one x axis.
struct Plot {
  std::vector<ChartLine> lines;
  Line low, high;    // the edges of a band over all peers, with the same x values; empty: no band
  double reach = 0;  // the least upper end of the x axis; with equal values charts can be compared
};

struct Chart {
  std::string title;
  std::string explanation;
  Unit unit = Unit::number;
  bool log = false;
  std::array<Plot, 3> plots = {};                 // in the order of kAgainst
  std::string note = "";                          // below the chart
  std::string without = "Nothing was recorded.";  // shown instead of a plot without a value
};

// A <figure>.  Each line is reduced to at most `points` points.
std::string chart_figure(const Chart& chart, std::size_t points);

// A run in the chart of accuracy against bytes.
struct CostPoint {
  std::string name;
  int colour = 0;
  double bytes = 0;
  double accuracy = 0;
};
std::string cost_figure(const std::vector<CostPoint>& dots);

// The CSS classes of a line or swatch of this colour.
std::string colour_class(int colour);

}  // namespace gossamer
