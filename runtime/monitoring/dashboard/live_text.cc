#include "runtime/monitoring/dashboard/live_text.h"

#include <dashboard.css.h>
#include <dashboard.html.h>
#include <dashboard.js.h>
#include <fmt/format.h>
#include <report.css.h>
#include <report.js.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <nlohmann/json.hpp>

#include "base/random.h"
#include "runtime/monitoring/report/chart.h"
#include "runtime/monitoring/report/chart_style.h"
#include "runtime/monitoring/report/html.h"
#include "topologies/analysis/draw.h"

namespace gossamer {
namespace {

constexpr std::size_t kChartPoints = 240;
constexpr std::size_t kMaxLosses = 60;
constexpr std::size_t kMaxEdges = 4096;  // a denser graph would be unreadable

using OrderedJson = nlohmann::ordered_json;

// Host names and error messages may contain invalid UTF-8. Non-finite numbers become null.
std::string serialize(const OrderedJson& json) {
  return json.dump(-1, ' ', false, OrderedJson::error_handler_t::replace);
}

std::string_view state_name(LivePeer::State state) {
  constexpr std::string_view kNames[] = {"unheard", "training", "waiting", "silent",
                                         "stopped", "finished", "gone",    "joining"};
  return kNames[static_cast<std::size_t>(state)];
}

OrderedJson peer_json(const LivePeer& peer) {
  OrderedJson json;
  json["host"] = peer.host;
  json["name"] = peer.name;
  json["state"] = state_name(peer.state);
  json["phase"] = phase_name(peer.phase);
  json["activity"] = peer.activity;
  json["step"] = peer.step;
  json["round"] = peer.round;
  json["loss"] = peer.loss;
  json["step_s"] = peer.step_s;
  json["waiting_share"] = peer.waiting_share;
  json["bytes_per_s"] = peer.bytes_per_s;
  json["bytes_sent"] = peer.bytes_sent;
  json["bytes_received"] = peer.bytes_received;
  json["staleness"] = peer.staleness;
  json["heard_s"] = peer.silent_s;
  if (peer.waiting_s > 0) {
    json["waiting_s"] = peer.waiting_s;
    json["waiting_for"] = peer.waiting_for;
  }
  return json;
}

// ---- Charts

Line line_of(const std::vector<LiveSample>& samples, double LiveSample::*x, double LiveSample::*y,
             bool positive) {
  Line line;
  for (const LiveSample& sample : samples)
    if (std::isfinite(sample.*y) && (!positive || sample.*y > 0)) line.push_back({sample.*x, sample.*y});
  std::stable_sort(line.begin(), line.end(), [](const Point& a, const Point& b) { return a.x < b.x; });
  return line;
}

// The training loss and the consensus distance, which have a chart from the start.
Chart sampled_chart(const LiveRun& run, const ChartStyle& style) {
  const bool is_loss = style.metric == kLossMetric;
  double LiveSample::*const value = is_loss ? &LiveSample::loss : &LiveSample::consensus_distance;
  const Line values = line_of(run.samples(), &LiveSample::step, value, false);
  Chart chart{.title = style.title,
              .explanation = is_loss ? "mean and range" : "logarithmic",
              .log = !is_loss,
              .empty_text = values.empty() ? "No data yet." : "All models are identical."};
  if (is_loss && !values.empty()) {
    const auto [lowest, highest] = std::ranges::minmax(values, {}, &Point::y);
    chart.log = lowest.y > 0 && highest.y > 50 * lowest.y;
    if (chart.log) chart.explanation += ", logarithmic";
  }
  constexpr double LiveSample::*kXValues[] = {&LiveSample::step, &LiveSample::seconds, &LiveSample::bytes};
  for (std::size_t i = 0; i < chart.plots.size(); ++i) {
    Plot& plot = chart.plots[i];
    plot.lines.push_back({kMeanName, kMeanColour, line_of(run.samples(), kXValues[i], value, chart.log)});
    if (!is_loss || run.info().hosts.size() < 2) continue;
    plot.low = line_of(run.samples(), kXValues[i], &LiveSample::min_loss, chart.log);
    plot.high = line_of(run.samples(), kXValues[i], &LiveSample::max_loss, chart.log);
    if (plot.low.size() != plot.high.size()) plot.low = plot.high = {};
  }
  return chart;
}

Chart logged_chart(const LiveRun& run, const ChartStyle& style) {
  Chart chart{.title = style.title, .explanation = style.explanation, .unit = style.unit};
  for (std::size_t i = 0; i < chart.plots.size(); ++i)
    chart.plots[i].lines.push_back({kMeanName, kMeanColour, run.logged().line(style.metric, kXAxes[i])});
  return chart;
}

// ---- Metrics

std::string label(std::string_view text) {
  std::string out;
  for (const char c : text) {
    if (c == '\\' || c == '"') out += '\\';
    if (static_cast<unsigned char>(c) >= 0x20) out += c;
  }
  return out;
}

std::string metric_value(double value) { return std::isnan(value) ? "NaN" : fmt::format("{}", value); }

}  // namespace

std::string run_json(const LiveRun& run) {
  const RunInfo& info = run.info();
  const LiveGraph graph = run.graph();
  OrderedJson json = {{"name", info.name},
                      {"algorithm", info.algorithm},
                      {"topology", info.topology->name()},
                      {"codec", info.codec},
                      {"transport", info.transport},
                      {"peers", info.hosts.size()},
                      {"parameters", info.parameters},
                      {"steps", info.steps},
                      {"epochs", info.epochs},
                      {"recorder", info.aggregator},
                      {"out", info.out},
                      {"period", graph.period},
                      {"hosts", info.hosts}};
  for (std::size_t peer = 0; peer < info.hosts.size(); ++peer)
    json["labels"].push_back(info.names.label(peer));
  if (!graph.places.empty()) {
    json["circle"] = graph.is_circular;
    for (const Position& position : graph.places) json["places"].push_back({position.x, position.y});
  }
  return serialize(json);
}

std::string state_json(const LiveRun& run, Time now) {
  const LiveSample mean = run.mean();
  std::vector<LiveEdge> edges = run.edges(now);
  const std::size_t all_edges = edges.size();
  if (edges.size() > kMaxEdges) {  // keep the stalest edges, breaking ties pseudo-randomly
    const auto key = [](const LiveEdge& edge) {
      return std::pair(edge.staleness.value_or(0), mix_seed(edge.from, edge.to));
    };
    std::ranges::nth_element(edges, edges.begin() + kMaxEdges, std::greater<>(), key);
    edges.resize(kMaxEdges);
  }
  std::vector<double> losses;
  for (const Point& point :
       downsample(line_of(run.samples(), &LiveSample::step, &LiveSample::loss, false), kMaxLosses, false))
    losses.push_back(point.y);
  const StatusReport job = run.job_status();
  const std::vector<LivePeer> peers = run.peers(now);
  OrderedJson json = {{"seconds", run.seconds(now)},
                      {"seconds_left", run.seconds_left()},
                      {"phase", phase_name(job.phase)},
                      {"activity", peers[run.info().aggregator].activity},
                      {"step_s", job.step_s},
                      {"behind_s", seconds(now - run.known_until(now))},
                      {"step", mean.step},
                      {"loss", mean.loss},
                      {"accuracy", mean.accuracy},
                      {"consensus_distance", mean.consensus_distance},
                      {"losses", losses},
                      {"stalled", run.stalled(now)},
                      {"checkpoint_step", run.checkpoint_step()},
                      {"checkpoint_age_s", run.checkpoint_age(now)},
                      {"failures", run.incident_count(Incident::Kind::failure)},
                      {"joins", run.incident_count(Incident::Kind::join)},
                      {"end", run.end()},
                      {"peers", OrderedJson::array()},
                      {"edges", OrderedJson::array()},
                      {"edges_in_all", all_edges}};
  if (const auto& result = run.result())
    json["result"] = {{"loss", result->mean_model_loss},
                      {"accuracy", result->mean_model_accuracy},
                      {"consensus_distance", result->consensus_distance},
                      {"report", run.info().out.empty() ? "" : run.info().out + "/report.html"}};
  for (const LivePeer& peer : peers) json["peers"].push_back(peer_json(peer));
  OrderedJson& edge_list = json["edges"];
  for (const LiveEdge& edge : edges)
    edge_list.push_back({edge.from, edge.to, edge.bytes_per_s,
                         edge.staleness ? OrderedJson(*edge.staleness) : OrderedJson()});
  return serialize(json);
}

std::string events_json(const LiveRun& run) {
  OrderedJson json = OrderedJson::array();
  for (const LiveEvent& event : run.events())
    json.push_back(
        {{"seconds", event.seconds}, {"good", event.kind == LiveEvent::Kind::good}, {"text", event.text}});
  return serialize(json);
}

std::string dashboard_html() {
  return fmt::format(fmt::runtime(assets::kDashboardHtml), fmt::arg("report_style", assets::kReportCss),
                     fmt::arg("report_script", assets::kReportJs), fmt::arg("style", assets::kDashboardCss),
                     fmt::arg("script", assets::kDashboardJs),
                     fmt::arg("axis_bar", axis_bar({{kMeanName, kMeanColour}, {kBandName, 0, true}})));
}

std::string charts_html(const LiveRun& run) {
  std::string html;
  for (const ChartStyle& style : chart_styles(run.logged().names())) {
    const bool is_sampled = style.metric == kLossMetric || style.metric == kConsensusMetric;
    html += chart_figure(is_sampled ? sampled_chart(run, style) : logged_chart(run, style), kChartPoints);
  }
  return html;
}

std::string metrics_text(const LiveRun& run, Time now) {
  std::string text;
  const auto to = std::back_inserter(text);
  const auto describe = [&](std::string_view name, std::string_view type, std::string_view help) {
    fmt::format_to(to, "# HELP gossamer_{0} {2}\n# TYPE gossamer_{0} {1}\n", name, type, help);
  };
  const RunInfo& info = run.info();
  describe("run_info", "gauge", "Run metadata; the value is always 1.");
  fmt::format_to(
      to,
      "gossamer_run_info{{run=\"{}\",algorithm=\"{}\",topology=\"{}\",codec=\"{}\",transport=\"{}\"}} 1\n",
      label(info.name), label(info.algorithm), label(info.topology->name()), label(info.codec),
      label(info.transport));
  const auto gauge = [&](std::string_view name, double value, std::string_view help) {
    describe(name, "gauge", help);
    fmt::format_to(to, "gossamer_{} {}\n", name, metric_value(value));
  };
  const LiveSample mean = run.mean();
  gauge("planned_steps", static_cast<double>(info.steps), "Planned steps per peer; 0 if unknown.");
  gauge("loss", mean.loss, "Mean training loss of the peers.");
  gauge("accuracy_ratio", mean.accuracy, "Test accuracy of the averaged model, or else of the local ones.");
  gauge("consensus_distance", mean.consensus_distance,
        "Root mean square distance of the local models from the averaged model.");
  gauge("stalled", run.stalled(now).empty() ? 0 : 1, "Whether peers have been blocked for timeouts.stall.");
  gauge("checkpoint_step", run.checkpoint_step(), "Step of the last checkpoint; NaN if there is none.");
  gauge("checkpoint_age_seconds", run.checkpoint_age(now), "Training time since the last checkpoint.");
  describe("incidents_total", "counter", "Faults, recoveries and checkpoints, by kind.");
  for (std::size_t kind = 0; kind < Incident::kKindNames.size(); ++kind)
    fmt::format_to(to, "gossamer_incidents_total{{kind=\"{}\"}} {}\n", Incident::kKindNames[kind],
                   run.incident_count(static_cast<Incident::Kind>(kind)));

  const std::vector<LivePeer> peers = run.peers(now);
  const auto each = [&](std::string_view name, std::string_view type, std::string_view help, auto value) {
    describe(name, type, help);
    for (std::size_t peer = 0; peer < peers.size(); ++peer)
      fmt::format_to(to, "gossamer_{}{{peer=\"{}\",host=\"{}\",name=\"{}\"}} {}\n", name, peer,
                     label(peers[peer].host), label(info.names.name(peer)),
                     metric_value(static_cast<double>(value(peers[peer]))));
  };
  using Peer = const LivePeer&;
  each("peer_up", "gauge", "Whether the peer is a member of the run.", [](Peer p) {
    return p.state != LivePeer::State::gone && p.state != LivePeer::State::no_report &&
           p.state != LivePeer::State::joining;
  });
  each("peer_steps_total", "counter", "Optimizer steps.", [](Peer p) { return p.step; });
  each("peer_rounds_total", "counter", "Rounds of gossip completed.", [](Peer p) { return p.round; });
  each("peer_loss", "gauge", "Training loss of the last second.", [](Peer p) { return p.loss; });
  each("peer_sent_bytes_total", "counter", "Bytes sent, counted at the transport.",
       [](Peer p) { return p.bytes_sent; });
  each("peer_received_bytes_total", "counter", "Bytes received.", [](Peer p) { return p.bytes_received; });
  each("peer_wait_seconds_total", "counter", "Time blocked on neighbours.", [](Peer p) { return p.wait_s; });
  each("peer_staleness_rounds", "gauge",
       "Rounds since the last payload of the neighbour that is furthest behind.",
       [](Peer p) { return p.staleness; });
  each("peer_silent_seconds", "gauge", "Time since the last status report.",
       [](Peer p) { return p.silent_s; });
  return text;
}

}  // namespace gossamer
