#include "runtime/monitoring/report/html.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <bitset>
#include <regex>

#include "runtime/monitoring/report/series.h"
#include "tests/base/temp_dir.h"
#include "tests/runtime/monitoring/report/sample_run.h"
#include "tests/topologies/xml_check.h"

namespace gossamer::html_test {
namespace {

using test::extract_svgs;
using test::find_xml_error;
using test::sample_run;
using testing::HasSubstr;
using testing::Not;

std::size_t count(const std::string& text, const std::string& part) {
  std::size_t n = 0;
  for (std::size_t at = text.find(part); at != std::string::npos; at = text.find(part, at + 1)) ++n;
  return n;
}

void expect_valid_page(const std::string& page) {
  EXPECT_LE(page.size(), kMaxReportBytes);
  for (const std::string_view svg : extract_svgs(page)) EXPECT_EQ(find_xml_error(svg), "");
  const std::string body = page.substr(page.find("<body"), page.rfind("<script>") - page.find("<body"));
  for (const char* tag : {"div", "section", "figure", "table", "details", "p", "ul", "span", "main"}) {
    const std::regex open(std::string("<") + tag + "[ >]");
    EXPECT_EQ(
        static_cast<std::size_t>(std::distance(std::sregex_iterator(body.begin(), body.end(), open), {})),
        count(body, std::string("</") + tag + ">"))
        << tag;
  }
  EXPECT_THAT(body, Not(testing::ContainsRegex("[^a-z](nan|inf)[^a-z]")));
  EXPECT_EQ(count(page, "<script"), 1u);
  for (const char* outside : {"http://", "https://", "src=\"/", "@import", "<link", "<iframe"})
    EXPECT_EQ(count(page, outside),
              count(page, "\"http://www.w3.org/2000/svg\"") * (std::string(outside) == "http://"))
        << outside;
}

TEST(XmlCheck, DetectsMalformedXml) {
  EXPECT_EQ(find_xml_error("<svg a=\"1\"><g/>x &amp; y</svg>"), "");
  for (const char* bad : {"", "<svg>", "<svg></g>", "<svg a=1/>", "<svg a=\"1\" a=\"2\"/>",
                          "<svg>&nbsp;</svg>", "<svg/><svg/>", "<svg a=\"<\"/>", "<svg><g></svg>", "x<svg/>"})
    EXPECT_NE(find_xml_error(bad), "") << bad;
}

TEST(Report, ShowsSummary) {
  const std::string page = report_html({"My run", {sample_run("run", 4, 50)}});
  expect_valid_page(page);
  EXPECT_THAT(page, HasSubstr("<title>My run</title>"));
  EXPECT_THAT(page, HasSubstr("<b>93.75 %</b><span>accuracy of the averaged model"));
  EXPECT_THAT(page, HasSubstr("<b>500 kB</b><span>sent per peer"));
  EXPECT_THAT(page, HasSubstr("<b>50.00 %</b><span>of what DDP would send in float32 (1.00 MB)"));
  EXPECT_THAT(page, HasSubstr("width:70.0%"));  // compute-time bar
  EXPECT_THAT(page, HasSubstr("width:20.0%"));  // wait-time bar
  EXPECT_THAT(page, HasSubstr("algorithm: d-psgd\n"));
  EXPECT_THAT(page, HasSubstr("prefers-color-scheme: dark"));
  EXPECT_EQ(extract_svgs(page).size(), 9u + 5u);          // three charts by three axes; five swatches
  EXPECT_EQ(count(page, "data-name=\"peer 3\" d="), 9u);  // once in each of the nine plots
  EXPECT_EQ(count(page, "data-name=\"mean of peers\" d="), 9u);
}

// Recovers the values from the SVG, as report.js does.
TEST(Report, CoordinatesMatchValues) {
  ReportRun run = sample_run("run", 1, 3);
  run.records[0].loss = 2;
  run.records[1].loss = 1.25;
  run.records[2].loss = 1;
  const std::string page = report_html({"", {run}});
  std::smatch match;
  const std::regex plot(
      R"re(class="plot x-step" data-x="count" data-x0="([^"]+)" data-x1="([^"]+)" data-y="number" data-y0="([^"]+)" data-y1="([^"]+)")re");
  ASSERT_TRUE(std::regex_search(page, match, plot));
  const double x0 = std::stod(match[1]), x1 = std::stod(match[2]), y0 = std::stod(match[3]),
               y1 = std::stod(match[4]);
  const std::string rest = match.suffix();
  const std::regex line(R"re(data-name="peer 0" d="M(\S+) (\S+) (\S+) (\S+) (\S+) (\S+)")re");
  ASSERT_TRUE(std::regex_search(rest, match, line));
  const std::vector<double> steps = {10, 20, 30}, losses = {2, 1.25, 1};
  for (std::size_t i = 0; i < 3; ++i) {
    EXPECT_NEAR(x0 + std::stod(match[1 + 2 * i]) / 1000 * (x1 - x0), steps[i], 0.01);
    EXPECT_NEAR(y0 + (1 - std::stod(match[2 + 2 * i]) / 1000) * (y1 - y0), losses[i], 0.001);
  }
}

TEST(Report, ComparesRuns) {
  const std::string page =
      report_html({"Two", {sample_run("dense", 4, 50, 1.0), sample_run("sparse", 4, 50, 0.01)}});
  expect_valid_page(page);
  EXPECT_THAT(page, HasSubstr("<h2>Comparison</h2>"));
  EXPECT_THAT(page, HasSubstr("<td class=\"best\">10.0 kB</td>"));
  EXPECT_THAT(page, HasSubstr("1.00 %<span class=\"meter\">"));
  EXPECT_EQ(count(page, "data-name=\"sparse\" d="), 9u);
  EXPECT_EQ(count(page, "<details class=\"run\">"), 2u);
}

TEST(Report, DrawsOnlyChartsWithDataAndFoldsTheRest) {
  for (unsigned combination = 0; combination < 16; ++combination) {
    const std::bitset<4> logged(combination);
    SCOPED_TRACE(logged.to_string());
    ReportRun run = sample_run("run", 2, 5);
    run.topology_svg = "<svg/>";
    for (IntervalRecord& record : run.records) {
      if (!logged[0]) record.loss = kUnknown;
      if (!logged[1]) record.accuracy = kUnknown;
      if (!logged[2]) record.consensus_distance = 0;
      if (logged[3]) record.scalars["averaged_accuracy"] = 0.5;
    }
    for (const std::size_t runs : {1u, 5u}) {
      const std::string page = report_html({"", std::vector(runs, run)});
      const std::string unfolded = page.substr(0, page.find("<details"));
      EXPECT_EQ(count(unfolded, "<figure"), logged.count());
      EXPECT_EQ(count(unfolded, "<img"), 0u);
      EXPECT_EQ(count(page, "<details open"), 0u);
      EXPECT_EQ(count(page, "class=\"none"), 0u);
      EXPECT_EQ(count(page, "class=\"bar\"") > 0, logged.any());
    }
  }
}

TEST(Report, OmitsEmptyColumns) {
  std::vector runs(2, sample_run("run", 2, 5));
  EXPECT_EQ(count(report_html({"", runs}), "<th>samples/s"), 0u);
  runs[1].summary.samples_per_s = 10;
  EXPECT_EQ(count(report_html({"", runs}), "<th>samples/s"), 1u);
}

// Returns the text that precedes a comparison's table, without tags.
std::string conclusion_of(const std::vector<ReportRun>& runs) {
  const std::string page = report_html({"", runs});
  const std::size_t start = page.find("<main>");
  return std::regex_replace(page.substr(start, page.find("<h2>") - start), std::regex("<[^>]*>"), "");
}

TEST(Report, ComparisonStartsWithConclusion) {
  std::vector runs = {sample_run("gossip", 2, 5, 0.1), sample_run("exact", 2, 5, 1.0)};
  runs[1].summary.algorithm = "all-reduce";
  runs[1].summary.mean_model_accuracy = 0.95;
  runs[1].summary.wall_s = 50;
  EXPECT_THAT(conclusion_of(runs),
              testing::StartsWith(
                  "Conclusion: The accuracy ranges from 93.75 % to 95.00 %. gossip has the least traffic per "
                  "peer (100 kB). The time ranges from 50.0 s to "));
  EXPECT_THAT(conclusion_of(runs), HasSubstr(".\nCompared with exact, which"));
  EXPECT_THAT(conclusion_of(runs),
              HasSubstr("gossip: an accuracy of 93.75 % instead of 95.00 %, 90.0 % less traffic, "
                        "100.0 % more time"));
  EXPECT_THAT(conclusion_of(runs), HasSubstr("name no winner"));

  runs[1].summary.mean_model_accuracy = kUnknown;
  runs[1].summary.mean_model_loss = 0.5;
  EXPECT_THAT(conclusion_of(runs), HasSubstr("The validation loss ranges from 0.25 to 0.5."));
  runs[1].summary.mean_model_loss = kUnknown;
  EXPECT_THAT(conclusion_of(runs), HasSubstr("gossip: no test result to compare"));
}

TEST(Report, ConclusionNamesTiesAndUnfairComparisons) {
  std::vector runs = {sample_run("a", 2, 5), sample_run("b", 2, 5), sample_run("partial", 2, 5, 0.01)};
  runs[1].summary.peers[0].steps = 100;
  runs[1].incidents = {{Incident::Kind::failure, 1, ""}};
  runs[1].summary.first_step = 50;
  runs[2].summary.ended = false;
  const std::string text = conclusion_of(runs);
  for (const char* part : {"2 runs share the least traffic", "The runs differ", "resumed run", "faults",
                           "Unfinished runs", "Compared with a:", "b: the same accuracy, the same traffic"})
    EXPECT_THAT(text, HasSubstr(part));
  EXPECT_THAT(text, Not(HasSubstr("partial")));
  runs[1].summary.ended = false;
  EXPECT_THAT(conclusion_of(runs), HasSubstr("none yet"));
}

TEST(Report, SingleRunStartsWithItsResult) {
  ReportRun run = sample_run("run", 2, 5);
  EXPECT_THAT(
      report_html({"", {run}}),
      HasSubstr("<main><p><b>Result:</b> the run ended after 1 min 40 s with an accuracy of 93.75 %"));
  run.summary.speedup_estimate = "keep DDP\n1 < 2";
  run.summary.mean_model_accuracy = run.summary.mean_model_loss = kUnknown;
  for (IntervalRecord& record : run.records)
    if (record.step == 40) record.scalars["averaged_test_loss"] = 1 + record.peer;
  const std::string page = report_html({"", {run}});
  EXPECT_THAT(page, HasSubstr("<main><p><b>Result:</b> the run ended after 1 min 40 s with a validation loss "
                              "of 1.5 at step 40"));
  EXPECT_THAT(page, testing::ContainsRegex("an estimate, compared with all-reduce.*<li>keep DDP</li>"));
  EXPECT_THAT(page, HasSubstr("<li>1 &lt; 2</li>"));
  run.summary.ended = false;
  EXPECT_THAT(report_html({"", {run}}), HasSubstr("<main><p><b>Result:</b> the run has not finished"));
}

std::vector<std::string> chart_captions(const std::string& page) {
  constexpr std::string_view kStart = "<figcaption>";
  std::vector<std::string> captions;
  for (std::size_t at = page.find(kStart); at != page.npos; at = page.find(kStart, at)) {
    at += kStart.size();
    captions.push_back(page.substr(at, page.find("</figcaption>", at) - at));
  }
  return captions;
}

TEST(Report, DrawsEveryLoggedNumber) {
  ReportRun run = sample_run("run", 2, 4);
  for (IntervalRecord& record : run.records) {
    record.test_loss = 1;
    record.scalars = {{"<norm>", -1},
                      {"averaged_bleu", 30},
                      {"averaged_test_loss", 2},
                      {"lr_scale", 1},
                      {"evaluation_seconds", 1}};
  }
  run.summary.peers[0].scalars["perplexity"] = 12;
  for (const std::size_t runs : {1u, 2u}) {
    const std::string page = report_html({"", std::vector(runs, run)});
    expect_valid_page(page);
    EXPECT_THAT(chart_captions(page.substr(0, page.find("<details"))),
                testing::ElementsAre("<b>Validation loss</b> <span>of the averaged model</span>",
                                     HasSubstr("Validation loss</b> <span>of each peer"),
                                     HasSubstr("Training loss"), HasSubstr("<b>&lt;norm&gt;</b>"),
                                     "<b>bleu</b> <span>of the averaged model</span>",
                                     HasSubstr("Consensus distance"), HasSubstr("Learning-rate multiplier")));
    EXPECT_THAT(page, HasSubstr("<b>12</b><span>final perplexity</span>"));
  }
}

TEST(Report, BoundsTheChartsOfAPeerThatLogsManyNames) {
  ReportRun run = sample_run("run", 2, 2);
  for (int name = 0; name < 1000; ++name) run.records[0].scalars[std::to_string(name)] = 1;
  const std::string page = report_html({"", {run}});
  EXPECT_LE(page.size(), kMaxReportBytes);
  EXPECT_THAT(page, HasSubstr("Showing 64 of 1002 charts"));
}

TEST(Report, SurvivesAnyLoggedValue) {
  constexpr double kLargest = std::numeric_limits<double>::max();
  for (const std::size_t peers : {1u, 2u, 20u})
    for (const double first : {kLargest, -kLargest, 1e-320, 0.0})
      for (const double later : {kLargest, 1.0}) {
        ReportRun run = sample_run("run", peers, 3);
        for (IntervalRecord& record : run.records) record.scalars["best"] = record.step == 10 ? first : later;
        EXPECT_THAT(report_html({"", {run}}), HasSubstr("<b>best</b>"));
      }
}

TEST(Report, CallsPeersByTheirNames) {
  ReportRun run = sample_run("run", 2, 5);
  run.run_yaml = "topology: {peers: [{name: peer-0}, {name: office}]}";
  run.summary.peers.pop_back();  // it has failed
  run.summary.job = summarize_job({400,
                                   {{.peer = 0, .seconds = {400}, .micro_batches = 100},
                                    {.peer = 1, .seconds = {100, 300}, .micro_batches = 100}}});
  const std::string page = report_html({"", {run}});
  EXPECT_THAT(page, HasSubstr("<li data-name=\"peer office\">"));
  EXPECT_THAT(page, HasSubstr("its fastest machine (peer office)"));
  EXPECT_THAT(page, Not(HasSubstr("peer 1")));
}

TEST(Report, SaysWhichStepsItCovers) {
  ReportRun run = sample_run("run", 2, 5);
  run.incidents = {{Incident::Kind::resume, 0, "", 20}};  // which has kept the earlier records
  EXPECT_THAT(report_html({"", {run}}), Not(HasSubstr("after step")));
  run.summary.first_step = 5;
  for (const std::size_t runs : {1u, 2u}) {
    const std::string page = report_html({"", std::vector(runs, run)});
    expect_valid_page(page);
    EXPECT_THAT(page.substr(0, page.find("<figure")), HasSubstr("after step 5"));
  }
}

TEST(Report, EscapesAllStrings) {
  const std::string evil = "<script>alert(\"1\")</script>'&";
  ReportRun run = sample_run(evil, 2, 10);
  RunSummary& s = run.summary;
  s.algorithm = s.topology = s.codec = s.transport = s.peers[0].host = run.run_yaml = evil;
  run.topology_svg = "<svg xmlns=\"http://www.w3.org/2000/svg\"><title>" + evil + "</title></svg>";
  for (const auto& runs : {std::vector{run}, std::vector{run, run}}) {
    const std::string page = report_html({evil, runs});
    EXPECT_EQ(count(page, "<script"), 1u);
    EXPECT_EQ(count(page, "alert(\"1\")"), 0u);
    EXPECT_GE(count(page, "&lt;script&gt;alert(&quot;1&quot;)&lt;/script&gt;&#39;&amp;"), 5u);
    run.topology_svg.clear();
    expect_valid_page(report_html({evil, {run}}));
  }
}

TEST(Report, EmbedsTopologyAsInertImage) {
  ReportRun run = sample_run("run", 1, 1);
  run.topology_svg = "<svg><script/></svg>";
  EXPECT_THAT(report_html({"", {run}}),
              HasSubstr("src=\"data:image/svg+xml;base64,PHN2Zz48c2NyaXB0Lz48L3N2Zz4=\""));
}

TEST(Report, HandlesMissingData) {
  expect_valid_page(report_html({"", {}}));
  expect_valid_page(report_html({"", {ReportRun()}}));
  expect_valid_page(report_html({"", {ReportRun(), ReportRun()}}));
  expect_valid_page(report_html({"one record", {sample_run("one", 1, 1)}}));
  expect_valid_page(report_html({"two peers, one record", {sample_run("two", 2, 1)}}));
  ReportRun unknown = sample_run("unknown", 3, 20);
  for (IntervalRecord& record : unknown.records) {
    record.accuracy = kUnknown;
    if (record.step > 100)
      record.loss = record.step > 150 ? std::numeric_limits<double>::infinity() : kUnknown;
    record.consensus_distance = 0;
    record.bytes_sent = 0;
  }
  unknown.summary.mean_model_accuracy = unknown.summary.mean_model_loss = kUnknown;
  unknown.summary.all_reduce_bytes_per_peer = unknown.summary.wall_s = 0;
  const std::string page = report_html({"unknown", {unknown}});
  expect_valid_page(page);
  EXPECT_THAT(page, Not(HasSubstr("No data.")));
  EXPECT_THAT(page, HasSubstr("No bytes were sent."));
  EXPECT_THAT(page, HasSubstr("3 of 3 peers have no finite loss in their last interval."));
  EXPECT_THAT(page, HasSubstr("identical in 60 records"));
  EXPECT_THAT(page, testing::Not(HasSubstr("<b>\u2013</b>")));
}

TEST(Report, ExplainsMissingLoss) {
  ReportRun run = sample_run("silent", 2, 5);
  for (IntervalRecord& record : run.records) record.loss = kUnknown;
  const std::string page = report_html({"silent", {run}});
  EXPECT_THAT(page, HasSubstr("records it with gossip.log(loss)"));
  EXPECT_THAT(page, Not(HasSubstr("in their last interval")));
}

TEST(Report, ShowsPeersThatResumeBehindTheAggregator) {
  ReportRun run = sample_run("again", 2, 5);
  run.summary.first_step = 60;
  run.incidents = {{Incident::Kind::failure, 1, "lost peer 1", 50}};
  const std::string page = report_html({"again", {run}});
  for (const char* part : {"<figure", "lost peer 1", "attempt-*"}) EXPECT_THAT(page, HasSubstr(part));
}

TEST(Report, HandlesExtremeValues) {
  ReportRun run = sample_run("extreme", 2, 20);
  for (std::size_t i = 0; i < run.records.size(); ++i) {
    run.records[i].loss = i % 2 == 0 ? 1e300 : -1e300;
    run.records[i].consensus_distance = i % 2 == 0 ? 1e-300 : 1e300;
    run.records[i].bytes_sent = ~std::uint64_t{0};
    run.records[i].seconds = i == 3 ? kUnknown : 1e-9;
  }
  expect_valid_page(report_html({"", {run}}));
}

TEST(Report, DrawsBandForManyPeers) {
  const std::string page = report_html({"many", {sample_run("many", 1000, 100)}});
  expect_valid_page(page);
  EXPECT_EQ(count(page, "data-band=\"all peers\" d="), 9u);
  EXPECT_EQ(count(page, "data-name=\"peer 3\" d="), 0u);
}

TEST(Report, RespectsSizeLimit) {
  std::vector<ReportRun> runs;
  for (int i = 0; i < 300; ++i) {
    runs.push_back(sample_run(std::string(300, 'n') + std::to_string(i), i < 40 ? 60 : 4, i < 40 ? 300 : 20));
    runs.back().run_yaml = std::string(100'000, '&');
    runs.back().topology_svg = "<svg>" + std::string(300'000, ' ') + "</svg>";
  }
  const std::string page = report_html({std::string(100'000, 't'), runs});
  expect_valid_page(page);
  EXPECT_THAT(page, HasSubstr("of 300 runs"));
}

TEST(Incidents, AppearInReport) {
  ReportRun run = test::sample_run("run", 2, 10);
  run.incidents = {{Incident::Kind::failure, 1, "lost <peer> 1", 30, 3},
                   {Incident::Kind::checkpoint, 0, "saved", 80, 70}};
  const std::string page = report_html({.runs = {run}});
  EXPECT_THAT(page, HasSubstr("<details open><summary>Incidents"));
  EXPECT_THAT(page, HasSubstr("lost &lt;peer&gt; 1"));
  EXPECT_THAT(page, HasSubstr("<b>1</b><span>peer failures"));
  EXPECT_THAT(page, HasSubstr("<b>30.0 s</b><span>since the checkpoint at step 80"));
}

TEST(Incidents, DeadPeerIsNotInterpolated) {
  ReportRun run = test::sample_run("run", 2, 10);
  for (IntervalRecord& record : run.records) record.loss = record.peer == 0 ? 1 : 3;
  std::erase_if(run.records, [](const auto& r) { return r.peer == 1 && r.step > 30 && r.step < 80; });
  run.incidents = {{Incident::Kind::join, 1, "", 75, 7.5}};
  std::vector<double> means;
  for (const Point& point :
       envelope(peer_lines(run.records, kLossMetric, XAxis::step, false, run.incidents)).mean)
    means.push_back(point.y);
  EXPECT_THAT(means, testing::ElementsAre(2, 2, 2, 1, 1, 1, 1, 2, 2, 2));
  EXPECT_THAT(report_html({.runs = {run}}),
              testing::ContainsRegex("data-name=\"peer 1\" d=\"M[0-9. ]+M[0-9. ]+\""));
}

TEST(Incidents, LogSurvivesTruncatedLine) {
  const test::TempDir dir;
  EXPECT_TRUE(read_incidents(dir / ".").value().empty());
  ASSERT_TRUE(append_incident(dir / ".", {Incident::Kind::failure, 1, "first"}));
  std::filesystem::resize_file(dir / kIncidentFile, 10);
  ASSERT_TRUE(append_incident(dir / ".", {Incident::Kind::hang, 2, "two\nlines", 7, 1.5}));
  const std::vector<Incident> incidents = read_incidents(dir / ".").value();
  ASSERT_EQ(incidents.size(), 1u);
  EXPECT_EQ(to_json_line(incidents[0]),
            R"({"kind":"hang","peer":2,"step":7,"seconds":1.5,"text":"two\nlines"})");
}

}  // namespace
}  // namespace gossamer::html_test
