// Generates an HTML report for one run, or a comparison of several.
//
// The page is self-contained, responsive, and supports dark mode. JavaScript is needed only for tooltips. To
// stay within kMaxReportBytes, lines are downsampled and tables are truncated with a note.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

inline constexpr std::size_t kMaxReportBytes = 2'000'000;

struct ReportRun {
  std::string name;
  RunSummary summary;
  std::vector<IntervalRecord> records;  // from all peers, in any order
  std::string run_yaml;                 // the resolved config file
  std::string topology_svg;             // optional
  std::vector<Incident> incidents = {};
};

struct ReportInput {
  std::string title;
  std::vector<ReportRun> runs;
};

std::string report_html(const ReportInput& input);

struct LegendEntry {
  std::string name;
  int colour = 0;  // as in ChartLine
  bool band = false;
};
// Returns the x-axis selector and the legend for the charts that follow.
std::string axis_bar(const std::vector<LegendEntry>& entries);

}  // namespace gossamer
