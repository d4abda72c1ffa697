#include "cli/report_command.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "cli/commands.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/monitoring/metrics/summary.h"
#include "tests/base/temp_dir.h"
#include "tests/runtime/monitoring/report/sample_run.h"

namespace gossamer::report_command_test {
namespace {

using test::contents;
using test::put;
using test::sample_run;
using test::TempDir;
using testing::HasSubstr;

void write_run(const ReportRun& run, const std::string& directory) {
  std::filesystem::create_directories(directory);
  ASSERT_TRUE(write_summary(directory + "/summary.json", run.summary));
  for (const PeerSummary& peer : run.summary.peers) {
    auto writer = RecordWriter::open(directory + "/" + record_file_name(peer.peer));
    ASSERT_TRUE(writer);
    for (const IntervalRecord& record : run.records) {
      if (record.peer == peer.peer) {
        ASSERT_TRUE(writer->append(record));
      }
    }
  }
  put(directory + "/run.yaml", run.run_yaml);
  put(directory + "/topology.svg", "<svg xmlns=\"http://www.w3.org/2000/svg\"><circle r=\"1\"/></svg>");
  put(directory + "/peer-x.jsonl", "not records\n");
  put(directory + "/peer-0.log", "not records\n");
}

TEST(ReportCommand, ReadsOutputDirectories) {
  const TempDir dir;
  write_run(sample_run("", 3, 20), dir / "dense");
  write_run(sample_run("", 3, 20, 0.01), dir / "sparse");
  const auto run = read_output_dir(dir / "sparse/");
  ASSERT_TRUE(run) << run.error().message;
  EXPECT_EQ(run->records.size(), 60u);
  EXPECT_EQ(run->run_yaml, "algorithm: d-psgd\n");

  const auto report =
      make_report({.directories = {dir / "dense", dir / "sparse"}, .output = dir / "out.html"});
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_THAT(report->table, HasSubstr("\ndense"));
  EXPECT_THAT(report->table, HasSubstr("10.0 kB            1.00 %"));
  EXPECT_THAT(report->json, HasSubstr("\"name\": \"sparse\""));
  const std::string page = contents(dir / "out.html");
  EXPECT_THAT(page, HasSubstr("<title>Comparison of 2 runs</title>"));
  EXPECT_THAT(page, HasSubstr("data:image/svg+xml;base64,"));
  EXPECT_THAT(page, HasSubstr("data-name=\"sparse\""));
}

TEST(ReportCommand, ExpandsParentDirectory) {
  const TempDir dir;
  write_run(sample_run("", 1, 5), dir / "b");
  write_run(sample_run("", 1, 5), dir / "a");
  const auto report = make_report({.directories = {dir.path()}});
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_EQ(report->page, dir / "report.html");
  EXPECT_LT(report->table.find("\na "), report->table.find("\nb "));
  write_run(sample_run("", 1, 5), dir / "b/a");
  const auto twice =
      make_report({.directories = {dir / "a", dir / "b/a", dir / "a"}, .output = dir / "r.html"});
  ASSERT_TRUE(twice);
  EXPECT_THAT(twice->table, HasSubstr("/a "));
}

TEST(ReportCommand, ReportsMissingFiles) {
  const TempDir dir;
  EXPECT_EQ(make_report({.directories = {dir / "no"}}).error().code, Errc::not_found);
  EXPECT_THAT(make_report({.directories = {dir.path()}}).error().message,
              HasSubstr("pass an output directory of `gossamer run`"));
  put(dir / "peer-0.jsonl", "");
  EXPECT_THAT(make_report({.directories = {dir.path()}}).error().message,
              HasSubstr("nor any metrics records"));
  put(dir / "summary.json", "{");
  EXPECT_EQ(make_report({.directories = {dir.path()}}).error().code, Errc::corrupt);
  EXPECT_THAT(make_report({.directories = {dir.path()}}).error().message, HasSubstr("summary.json: "));
}

TEST(ReportCommand, OmitsRunsWithoutMetricsButNotDamagedOnes) {
  const TempDir dir;
  std::filesystem::create_directories(dir / "attempt-1");
  put(dir / "attempt-1/peer-0.jsonl", "");
  write_run(sample_run("", 1, 5), dir / "attempt-2");
  const ReportRequest request{.directories = {dir / "attempt-1", dir / "attempt-2"},
                              .output = dir / "report.html"};
  const auto report = make_report(request);
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_THAT(report->table, HasSubstr("attempt-2"));
  EXPECT_THAT(report->omitted, testing::ElementsAre(HasSubstr("attempt-1 contains neither")));
  put(dir / "attempt-1/summary.json", "{");
  EXPECT_EQ(make_report(request).error().code, Errc::corrupt);
}

TEST(ReportCommand, ShowsUnfinishedRun) {
  const TempDir dir;
  write_run(sample_run("", 2, 5), dir / "ended");
  write_run(sample_run("", 2, 5), dir / "stopped");
  std::filesystem::remove(dir / "stopped/summary.json");
  put(dir / "stopped/run.yaml", "algorithm: choco-sgd\ntopology: {family: ring, peers: 2}\n");
  const auto report = make_report({.directories = {dir.path()}});
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_THAT(report->table,
              testing::ContainsRegex("\nstopped, unfinished +- +90.00 % +0.2 +- +5.00 kB +- +5.01 s"));
  EXPECT_EQ(report->table.find("ended, unfinished"), std::string::npos);
  const std::string page = contents(report->page);
  EXPECT_THAT(page, HasSubstr("stopped, unfinished"));
  EXPECT_THAT(page, HasSubstr("choco-sgd"));
  const auto json = nlohmann::json::parse(report->json);
  EXPECT_FALSE(json[0]["summary"].contains("ended"));
  EXPECT_EQ(json[1]["summary"]["ended"], false);
  EXPECT_EQ(json[1]["summary"]["peers"][1]["steps"], 50);
}

TEST(ReportCommand, SetsExitCode) {
  const TempDir dir;
  write_run(sample_run("", 1, 5), dir / "a");
  const auto run = [](std::vector<std::string> args) {
    testing::internal::CaptureStdout();
    testing::internal::CaptureStderr();
    const int code = run_command_line({.name = "gossamer", .help = "", .commands = {report_command()}}, args);
    return std::tuple(code, testing::internal::GetCapturedStdout(), testing::internal::GetCapturedStderr());
  };
  const auto [good, out, quiet] = run({"report", dir / "a", "-o", dir / "x.html"});
  EXPECT_EQ(good, 0);
  EXPECT_THAT(out, HasSubstr("wrote " + (dir / "x.html")));
  EXPECT_EQ(quiet, "");
  const auto [bad, nothing, error] = run({"report", dir / "b"});
  EXPECT_EQ(bad, 3);
  EXPECT_EQ(nothing, "");
  EXPECT_THAT(error, HasSubstr("gossamer report: "));
  const auto [json, object, json_stderr] = run({"report", "--json", dir / "a", "--output", dir / "x.html"});
  EXPECT_EQ(json, 0);
  EXPECT_THAT(object, testing::StartsWith("[\n"));
}

}  // namespace
}  // namespace gossamer::report_command_test
