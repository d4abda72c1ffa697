// `gossamer report DIR... [-o report.html]`: compares finished runs in a table and an HTML report.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct ReportRequest {
  std::vector<std::string> directories;  // output directories or their parents
  // Defaults to report.html in the given directory, or in the current one if several are given.
  std::string output;
  std::string title;  // default: the run's name, or "Comparison of N runs"
};

struct ReportOutput {
  std::string table;  // plain text
  std::string json;   // name and summary of each run
  std::string page;   // path of the HTML report
  // A message for each run that is left out because it has no metrics.
  std::vector<std::string> omitted;
};

Result<ReportOutput> make_report(const ReportRequest& request);

}  // namespace gossamer
