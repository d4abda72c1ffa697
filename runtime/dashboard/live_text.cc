#include "runtime/dashboard/live_text.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <nlohmann/json.hpp>

#include "base/random.h"
#include "runtime/report/chart.h"
#include "topologies/analysis/draw.h"

namespace gossamer {
namespace {

constexpr std::size_t kChartPoints = 240;
constexpr std::size_t kLossesMax = 60;
constexpr std::size_t kEdgesMax = 4096;  // more would hide each other

std::string json_of(double value) { return std::isfinite(value) ? fmt::format("{:.6g}", value) : "null"; }
template <class Whole>
requires std::is_integral_v<Whole> std::string json_of(Whole value) { return fmt::format("{}", value); }
// Host names and errors come from elsewhere, and may hold anything.
std::string json_of(const std::string& text) {
  return nlohmann::json(text).dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}
std::string json_of(const std::vector<PeerId>& peers) { return fmt::format("[{}]", fmt::join(peers, ",")); }

// Writes an object member by member, which takes a fraction of the time of a tree.
class JsonObject {
 public:
  template <class Value>
  JsonObject& add(std::string_view key, const Value& value) {
    return raw(key, json_of(value));
  }
  JsonObject& raw(std::string_view key, std::string_view json) {
    fmt::format_to(std::back_inserter(text_), "{}\"{}\":{}", text_.empty() ? '{' : ',', key, json);
    return *this;
  }
  std::string done() { return text_.empty() ? "{}" : std::move(text_) + "}"; }

 private:
  std::string text_;
};

template <class List, class Write>
std::string json_list(const List& list, Write write) {
  std::string text = "[";
  for (const auto& one : list) {
    if (text.size() > 1) text += ',';
    text += write(one);
  }
  return text + "]";
}

std::string_view word(LivePeer::State state) {
  constexpr std::string_view kWords[] = {"unheard", "training", "waiting", "silent",
                                         "stopped", "finished", "gone"};
  return kWords[static_cast<std::size_t>(state)];
}

// ---- Charts

struct LiveChart {
  const char* title;
  const char* explanation;
  Unit unit;
  double LiveSample::*value;
};
constexpr LiveChart kLiveCharts[] = {
    {"Training loss", "mean and range", Unit::number, &LiveSample::loss},
    {"Consensus distance", "logarithmic", Unit::number, &LiveSample::consensus_distance},
    {"Accuracy", "on the test set", Unit::fraction, &LiveSample::accuracy}};

Line line_of(const std::vector<LiveSample>& samples, double LiveSample::*x, double LiveSample::*y,
             bool positive) {
  Line line;
  for (const LiveSample& sample : samples)
    if (std::isfinite(sample.*y) && (!positive || sample.*y > 0)) line.push_back({sample.*x, sample.*y});
  std::stable_sort(line.begin(), line.end(), [](const Point& a, const Point& b) { return a.x < b.x; });
  return line;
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
  const RunInfo& facts = run.facts();
  JsonObject object;
  object.add("name", facts.name)
      .add("algorithm", facts.algorithm)
      .add("topology", std::string(facts.topology->name()))
      .add("codec", facts.codec)
      .add("transport", facts.transport)
      .add("peers", facts.hosts.size())
      .add("parameters", facts.parameters)
      .add("steps", facts.steps)
      .add("epochs", facts.epochs)
      .add("recorder", facts.aggregator)
      .add("out", facts.out)
      .add("period", facts.topology->period())
      .raw("hosts", json_list(facts.hosts, [](const std::string& host) { return json_of(host); }));
  if (facts.hosts.size() > kMaxDrawnPeers) return object.done();
  const auto place = [](const Position& at) { return fmt::format("[{:.4f},{:.4f}]", at.x, at.y); };
  return object.raw("circle", uses_circular_layout(facts.topology->name()) ? "true" : "false")
      .raw("places", json_list(layout_peers(*facts.topology), place))
      .done();
}

std::string state_json(const LiveRun& run, Time now) {
  const LiveSample mean = run.mean();
  const auto peer = [](const LivePeer& one) {
    JsonObject object;
    object.add("host", one.host)
        .add("state", std::string(word(one.state)))
        .add("step", one.step)
        .add("round", one.round)
        .add("loss", one.loss)
        .add("step_s", one.step_s)
        .add("waiting_share", one.waiting_share)
        .add("bytes_per_s", one.bytes_per_s)
        .add("bytes_sent", one.bytes_sent)
        .add("bytes_received", one.bytes_received)
        .add("staleness", one.staleness)
        .add("heard_s", one.heard_s);
    if (one.waiting_s > 0) object.add("waiting_s", one.waiting_s).add("waiting_for", one.waiting_for);
    return object.done();
  };
  std::vector<LiveEdge> edges = run.edges();
  const std::size_t all_edges = edges.size();
  if (edges.size() > kEdgesMax) {  // the oldest, and of the others a fair choice
    const auto key = [](const LiveEdge& one) {
      return std::pair(one.staleness.value_or(0), mix_seed(one.from, one.to));
    };
    std::ranges::nth_element(edges, edges.begin() + kEdgesMax, std::greater<>(), key);
    edges.resize(kEdgesMax);
  }
  std::vector<double> losses;
  for (const Point& point :
       thin(line_of(run.samples(), &LiveSample::step, &LiveSample::loss, false), kLossesMax, false))
    losses.push_back(point.y);
  const auto edge = [](const LiveEdge& one) {
    return fmt::format("[{},{},{:.4g},{}]", one.from, one.to, one.bytes_per_s,
                       one.staleness ? fmt::format("{}", *one.staleness) : "null");
  };
  JsonObject object;
  object.add("seconds", run.seconds(now))
      .add("seconds_left", run.seconds_left(now))
      .add("behind_s", seconds(now - run.known_until(now)))
      .add("step", mean.step)
      .add("loss", mean.loss)
      .add("accuracy", mean.accuracy)
      .add("consensus_distance", mean.consensus_distance)
      .raw("losses", json_list(losses, [](double loss) { return json_of(loss); }))
      .add("stalled", run.stalled(now))
      .add("end", run.end());
  if (const auto& result = run.result())
    object.raw("result", JsonObject()
                             .add("loss", result->mean_model_loss)
                             .add("accuracy", result->mean_model_accuracy)
                             .add("consensus_distance", result->consensus_distance)
                             .add("report", run.facts().out.empty() ? "" : run.facts().out + "/report.html")
                             .done());
  return object.raw("peers", json_list(run.peers(now), peer))
      .raw("edges", json_list(edges, edge))
      .add("edges_in_all", all_edges)
      .done();
}

std::string events_json(const LiveRun& run) {
  return json_list(run.events(), [](const LiveEvent& event) {
    return JsonObject()
        .add("seconds", event.seconds)
        .raw("good", event.kind == LiveEvent::Kind::good ? "true" : "false")
        .add("text", event.text)
        .done();
  });
}

std::string charts_html(const LiveRun& run) {
  std::string html;
  for (const LiveChart& each : kLiveCharts) {
    const Line values = line_of(run.samples(), &LiveSample::step, each.value, false);
    Chart chart{.title = each.title,
                .explanation = each.explanation,
                .unit = each.unit,
                .without = values.empty() ? "Nothing was logged yet." : "The models are equal."};
    if (each.value == &LiveSample::accuracy && values.empty()) continue;
    double least = kUnknown, greatest = kUnknown;
    for (const Point& point : values) {
      least = std::fmin(least, point.y);
      greatest = std::fmax(greatest, point.y);
    }
    const bool loss = each.value == &LiveSample::loss;
    chart.log = each.value == &LiveSample::consensus_distance || (loss && least > 0 && greatest > 50 * least);
    if (loss && chart.log) chart.explanation += ", logarithmic";
    constexpr double LiveSample::*kPlaces[] = {&LiveSample::step, &LiveSample::seconds, &LiveSample::bytes};
    for (std::size_t i = 0; i < chart.plots.size(); ++i) {
      Plot& plot = chart.plots[i];
      plot.lines.push_back(
          {"mean of peers", kMeanColour, line_of(run.samples(), kPlaces[i], each.value, chart.log)});
      if (!loss || run.facts().hosts.size() < 2) continue;
      plot.low = line_of(run.samples(), kPlaces[i], &LiveSample::min_loss, chart.log);
      plot.high = line_of(run.samples(), kPlaces[i], &LiveSample::max_loss, chart.log);
      if (plot.low.size() != plot.high.size()) plot.low = plot.high = {};
    }
    html += chart_figure(chart, kChartPoints);
  }
  return html;
}

std::string metrics_text(const LiveRun& run, Time now) {
  std::string text;
  const auto to = std::back_inserter(text);
  const auto describe = [&](std::string_view name, std::string_view type, std::string_view help) {
    fmt::format_to(to, "# HELP gossamer_{0} {2}\n# TYPE gossamer_{0} {1}\n", name, type, help);
  };
  const RunInfo& facts = run.facts();
  describe("run_info", "gauge", "The run: its value is always 1.");
  fmt::format_to(
      to,
      "gossamer_run_info{{run=\"{}\",algorithm=\"{}\",topology=\"{}\",codec=\"{}\",transport=\"{}\"}} 1\n",
      label(facts.name), label(facts.algorithm), label(facts.topology->name()), label(facts.codec),
      label(facts.transport));
  const auto gauge = [&](std::string_view name, double value, std::string_view help) {
    describe(name, "gauge", help);
    fmt::format_to(to, "gossamer_{} {}\n", name, metric_value(value));
  };
  const LiveSample mean = run.mean();
  gauge("planned_steps", static_cast<double>(facts.steps),
        "Steps of each peer in the whole run; 0 if not known.");
  gauge("loss", mean.loss, "Mean training loss of the peers.");
  gauge("accuracy_ratio", mean.accuracy, "Mean accuracy of the peers' own models on the test set.");
  gauge("consensus_distance", mean.consensus_distance, "How far the peers' models lie from their mean.");

  const std::vector<LivePeer> peers = run.peers(now);
  const auto each = [&](std::string_view name, std::string_view type, std::string_view help, auto value) {
    describe(name, type, help);
    for (std::size_t peer = 0; peer < peers.size(); ++peer)
      fmt::format_to(to, "gossamer_{}{{peer=\"{}\",host=\"{}\"}} {}\n", name, peer, label(peers[peer].host),
                     metric_value(static_cast<double>(value(peers[peer]))));
  };
  using Peer = const LivePeer&;
  each("peer_up", "gauge", "Whether the peer takes part in the run.",
       [](Peer p) { return p.state != LivePeer::State::gone && p.state != LivePeer::State::unheard; });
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
  each("peer_silent_seconds", "gauge", "Time since the last sign of life.", [](Peer p) { return p.heard_s; });
  return text;
}

}  // namespace gossamer
