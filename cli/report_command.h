// `gossamer report DIR... [-o report.html]`: compares runs that have ended, as a table and as one page.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct ReportRequest {
  std::vector<std::string> directories;  // of runs, or folders of such folders
  std::string output;                // empty: report.html in the only folder, or here when there are several
  std::string title;                 // empty: the name of the only run, or "Comparison of n runs"
};

struct ReportAnswer {
  std::string table;  // for a terminal
  std::string json;   // for programs: name and summary of each run
  std::string page;   // the path of the page that was written
};

Result<ReportAnswer> make_report(const ReportRequest& request);

}  // namespace gossamer
