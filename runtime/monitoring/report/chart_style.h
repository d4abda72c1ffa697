// Decides which charts the report and the dashboard show, in which order, and under which titles.
#pragma once

#include <set>
#include <string>
#include <vector>

#include "runtime/monitoring/report/axis.h"

namespace gossamer {

struct ChartStyle {
  std::string metric;  // see metric_of()
  std::string title;
  std::string explanation;
  Unit unit = Unit::number;
};

// Returns a style for the training loss, the consensus distance and each of the `logged` names (see
// logged_values()). The validation loss comes first, and the program's numbers precede those of the runtime.
std::vector<ChartStyle> chart_styles(const std::set<std::string>& logged);

// Returns the style of one metric.
ChartStyle chart_style(const std::string& metric);

}  // namespace gossamer
