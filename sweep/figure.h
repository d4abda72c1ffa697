// Figures for papers: SVG of a fixed size with the colours and the thin lines of print, and the values that
// they show as CSV.
#pragma once

#include <cstddef>
#include <limits>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "runtime/report/axis.h"

namespace gossamer::sweep {

struct FigurePoint {
  double x = 0, y = 0;
  // The interval of y; of x in a figure of rows.  Not finite: none is drawn.
  double low = std::numeric_limits<double>::quiet_NaN(), high = std::numeric_limits<double>::quiet_NaN();
  std::string name = {};  // which one it is, where neither panel nor line says it
};

struct FigureLine {
  std::string name;
  std::vector<FigurePoint> points;
};

struct FigurePanel {
  std::string title;
  std::vector<FigureLine> lines;  // the same names in the same order in all panels
};

struct Figure {
  enum class Kind {
    lines,    // with a band for the interval
    dots,     // a row for each name of `rows`, which y counts from 0; whiskers for the interval
    scatter,  // points without intervals
  };
  Kind kind = Kind::lines;
  std::string x_title, y_title;
  Unit x_unit = Unit::number, y_unit = Unit::number;
  bool x_log = false, y_log = false;
  std::optional<std::pair<double, double>> y_range = {};  // none: all that there is
  std::size_t across = 3;                                 // panels in a row
  std::vector<std::string> rows = {};
  std::vector<FigurePanel> panels = {};
};

std::string figure_svg(const Figure& figure);
std::string figure_csv(const Figure& figure);

}  // namespace gossamer::sweep
