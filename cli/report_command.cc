#include "cli/report_command.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <memory>
#include <set>

#include "base/file.h"
#include "cli/commands.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/summary.h"
#include "runtime/monitoring/report/html.h"
#include "runtime/monitoring/report/table.h"

namespace gossamer {
namespace {

// Labels runs by path if their directory names collide.
void disambiguate_names(std::vector<ReportRun>& runs, const std::vector<std::string>& directories) {
  std::multiset<std::string> names;
  for (const ReportRun& run : runs) names.insert(run.name);
  for (std::size_t i = 0; i < runs.size(); ++i)
    if (names.count(runs[i].name) > 1) runs[i].name = directories[i];
}

// Returns the output directories in or below the `given` ones, each once.
Result<std::vector<std::string>> find_runs_to_report(const std::vector<std::string>& given) {
  std::vector<std::string> directories;
  for (const std::string& directory : given) {
    std::error_code ignored;
    if (std::filesystem::exists(directory + "/summary.csv", ignored) &&
        std::filesystem::exists(directory + "/trials", ignored))
      return fail(Errc::invalid_argument,
                  fmt::format("{0} contains a sweep; its report is {0}/report.html", directory));
    GOSSAMER_TRY_ASSIGN(const std::vector<std::string> found, find_output_dirs(directory));
    for (const std::string& one : found)
      if (std::ranges::count(directories, one) == 0) directories.push_back(one);
  }
  if (directories.empty()) return fail(Errc::invalid_argument, "specify at least one output directory");
  return directories;
}

std::string report_title(const ReportRequest& request, const std::vector<ReportRun>& runs) {
  if (!request.title.empty()) return request.title;
  if (runs.size() == 1) return runs.front().name;
  return fmt::format("Comparison of {} runs", runs.size());
}

bool is_report_page(const std::string& file) {
  return read_file(file).value_or("").find(R"(<meta name="generator" content="gossamer report">)") !=
         std::string::npos;
}

std::string report_page_path(const ReportRequest& request) {
  if (!request.output.empty()) return request.output;
  if (request.directories.size() > 1) return "report.html";
  return (std::filesystem::path(request.directories.front()) / "report.html").string();
}

}  // namespace

Result<ReportOutput> make_report(const ReportRequest& request) {
  GOSSAMER_TRY_ASSIGN(const std::vector<std::string> directories, find_runs_to_report(request.directories));
  ReportInput input;
  ReportOutput report;
  std::vector<std::string> shown;
  for (const std::string& directory : directories) {
    Result<ReportRun> run = read_output_dir(directory);
    if (run) {
      input.runs.push_back(std::move(*run));
      shown.push_back(directory);
    } else if (run.error().code == Errc::not_found) {  // a job that ended before its first record
      report.omitted.push_back(run.error().message);
    } else {
      return Failure(run.error());
    }
  }
  if (shown.empty()) return fail(Errc::not_found, report.omitted.front());
  disambiguate_names(input.runs, shown);
  input.title = report_title(request, input.runs);
  std::vector<std::pair<std::string, RunSummary>> summaries;
  for (const ReportRun& run : input.runs) summaries.emplace_back(run.name, run.summary);

  report.page = report_page_path(request);
  std::error_code ignored;
  if (request.output.empty() && std::filesystem::exists(report.page, ignored) && !is_report_page(report.page))
    return fail(Errc::invalid_argument,
                fmt::format("{} is not a report of Gossamer, and would be replaced; choose a file with -o",
                            report.page));
  report.table = comparison_text(summaries);
  report.json = to_json(summaries);
  GOSSAMER_TRY(write_file_atomically(report.page, report_html(input)));
  return report;
}

Command report_command() {
  struct Flags {
    ReportRequest request;
    bool json = false;
  };
  const auto flags = std::make_shared<Flags>();
  ReportRequest& request = flags->request;
  return {
      .name = "report",
      .help = "Compare runs in a table and an HTML report",
      .arguments = {{"DIR", &request.directories,
                     "Output directories of `gossamer run`, or their parent directories", "", true},
                    {"-o,--output", &request.output,
                     "HTML file to write; default DIR/report.html, or ./report.html for several directories",
                     "FILE"},
                    {"--title", &request.title, "Title of the report"},
                    {"--json", &flags->json, "Print the summaries as JSON instead of a table"}},
      .run = [flags] {
        const auto report = make_report(flags->request);
        if (!report) return reject("gossamer report", report.error());
        for (const std::string& reason : report->omitted)
          fmt::print(stderr, "gossamer report: {}, so it is left out\n", reason);
        if (flags->json)
          fmt::print("{}", report->json);
        else
          fmt::print("{}\nwrote {}\n", report->table, report->page);
        return 0;
      }};
}

}  // namespace gossamer
