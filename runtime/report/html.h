// The report: one HTML page that shows the results of one run, or compares several.
//
// The page is self-contained and loads nothing.  It follows the reader's light or dark mode and fits a phone.
// Without a script only the values under the pointer are missing.  To keep the page below kReportSizeMax,
// lines are thinned and tables shortened, and the page says where.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "runtime/metrics/records.h"

namespace gossamer {

inline constexpr std::size_t kMaxReportBytes = 2'000'000;

struct ReportRun {
  std::string name;
  RunSummary summary;
  std::vector<IntervalRecord> records;  // of all peers, in any order
  std::string run_yaml;                 // the resolved run file
  std::string topology_svg;             // empty if there is no drawing
};

struct ReportInput {
  std::string title;
  std::vector<ReportRun> runs;
};

std::string report_html(const ReportInput& input);

// The parts of such a page, for other reports.
struct LegendEntry {
  std::string name;
  int colour = 0;  // as in ChartLine
  bool band = false;
};
// The choice of the x axis for the charts below it, and the names of their lines.
std::string axis_bar(const std::vector<LegendEntry>& entries);
// The whole page.  `subtitle` and `main` are HTML, `title` is text.
std::string html_page(const std::string& title, const std::string& subtitle, const std::string& main);

}  // namespace gossamer
