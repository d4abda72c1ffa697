#include "runtime/monitoring/report/html.h"

#include <axis_bar.html.h>
#include <fmt/format.h>
#include <openssl/evp.h>
#include <report.css.h>
#include <report.html.h>
#include <report.js.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <iterator>
#include <map>
#include <optional>
#include <set>
#include <span>

#include "base/peer_names.h"
#include "base/text.h"
#include "base/yaml.h"
#include "runtime/config/placement.h"
#include "runtime/monitoring/report/chart.h"
#include "runtime/monitoring/report/chart_style.h"

namespace gossamer {
namespace {

// A level of detail. The report uses the first entry of kDetails that fits in kMaxReportBytes.
struct Detail {
  std::size_t points;         // maximum points per line
  std::size_t peer_lines;     // with more peers than this, draw a band and the mean
  std::size_t peer_rows;      // maximum rows in a run's peer table
  std::size_t text_bytes;     // maximum size of an embedded config file
  std::size_t drawing_bytes;  // maximum size of an embedded topology image
  std::size_t runs;           // maximum runs with their own section
  std::size_t rows;           // maximum rows in the comparison table
  std::size_t charts;         // maximum charts of a run, or of the comparison
};
constexpr std::array<Detail, 4> kDetails = {{{240, 12, 1000, 65536, 400'000, 24, 300, 64},
                                             {120, 8, 200, 32768, 120'000, 12, 200, 64},
                                             {60, 6, 64, 16384, 50'000, 6, 150, 64},
                                             {30, 0, 24, 4096, 10'000, 3, 100, 24}}};

constexpr std::size_t kMaxNameLength = 120;
constexpr std::size_t kCompareLines = 2 * kColours;  // the number of distinct line styles

std::string name_of(const std::string& name) { return escape_html(clip(name, kMaxNameLength)); }

// The summary lacks the peers that have failed, so the names come from the config.
PeerNames names_in(const ReportRun& run) {
  Result<YamlDocument> config = YamlDocument::parse(run.run_yaml, "run.yaml");
  if (!config) return {};
  const YamlValue peers = config->root().map("topology").find("peers");
  if (!peers.is_list()) return {};
  TopologySpec topology;
  for (const YamlValue& peer : peers.items())
    topology.members.push_back({.name = clip(peer.map().text("name", ""), kMaxNameLength)});
  return given_names(topology);
}

// A cell and the heading of its column.
struct TableCell {
  std::string_view heading;
  std::string html;  // "-" if the value is unknown
  std::string_view css_class = "";
};

TableCell text_cell(std::string_view heading, std::string_view text, std::size_t max_length = 40) {
  return {heading, escape_html(clip(text, max_length)), "t"};
}

void drop_empty_columns(std::vector<std::vector<TableCell>>& rows) {
  for (std::size_t column = rows.front().size() - 1; column > 0; --column) {
    const auto is_empty = [&](const auto& row) {
      return row[column].html.empty() || row[column].html == "-";
    };
    if (!std::ranges::all_of(rows, is_empty)) continue;
    for (auto& row : rows) row.erase(row.begin() + static_cast<std::ptrdiff_t>(column));
  }
}

// REQUIRES: there is at least one row, and all have the same headings.
std::string html_table(std::vector<std::vector<TableCell>> rows, std::string_view css_class = "") {
  drop_empty_columns(rows);
  const auto attribute = [](std::string_view name) {
    return name.empty() ? "" : fmt::format(" class=\"{}\"", name);
  };
  std::string out = fmt::format("<div class=\"scroll\"><table{}><thead><tr>", attribute(css_class));
  for (const TableCell& cell : rows.front())
    out += fmt::format("<th{}>{}</th>", attribute(cell.css_class.starts_with('t') ? "t" : ""), cell.heading);
  out += "</tr></thead><tbody>";
  for (const auto& row : rows) {
    out += "<tr>";
    for (const TableCell& cell : row)
      out += fmt::format("<td{}>{}</td>", attribute(cell.css_class), cell.html == "-" ? "\u2013" : cell.html);
    out += "</tr>\n";
  }
  return out + "</tbody></table></div>";
}

// A bar with two segments, whose lengths are fractions of the whole.
std::string meter(double first, double second = 0) {
  const auto percent = [](double part) { return std::isfinite(part) ? 100 * std::clamp(part, 0.0, 1.0) : 0; };
  return fmt::format(
      "<span class=\"meter\"><i class=\"bc\" style=\"width:{:.1f}%\"></i><i class=\"bw\" "
      "style=\"width:{:.1f}%\"></i></span>",
      percent(first), std::min(percent(second), 100 - percent(first)));
}

std::string note(const std::string& html) { return "<p class=\"note\">" + html + "</p>\n"; }

// A section that opens on a click. It is omitted if it has no content. All strings are HTML.
std::string fold(std::string_view title, std::string_view hint, const std::string& content,
                 bool open = false) {
  if (content.empty()) return "";
  return fmt::format("<details{}><summary>{} <span>{}</span></summary>{}</details>\n", open ? " open" : "",
                     title, hint, content);
}

// Returns true if the loss should be plotted on a log scale.
bool spans_decades(const std::vector<IntervalRecord>& records) {
  double low = 0;
  double high = 0;
  for (const IntervalRecord& record : records) {
    if (!std::isfinite(record.loss)) continue;
    if (record.loss <= 0) return false;
    if (low == 0 || record.loss < low) low = record.loss;
    high = std::max(high, record.loss);
  }
  return low > 0 && high / low > 50;
}

// Returns the mean loss in the last interval that has one.
double last_training_loss(const std::vector<IntervalRecord>& records) {
  const Line mean = envelope(peer_lines(records, kLossMetric, XAxis::step, false)).mean;
  return mean.empty() ? kUnknown : mean.back().y;
}

// Returns the last point, by step, of the averaged model's validation loss, or else of the peers' own.
std::optional<Point> last_validation_loss(const std::vector<IntervalRecord>& records) {
  for (const char* const metric : {kAveragedTestLossMetric, "test_loss"}) {
    const Line mean = envelope(peer_lines(records, metric, XAxis::step, false)).mean;
    if (!mean.empty()) return mean.back();
  }
  return std::nullopt;
}

// Returns the mean over the peers of each number that was logged after the last step, and so has no curve.
std::map<std::string, double> final_values(const RunSummary& summary) {
  constexpr std::size_t kMaxValues = 24;
  std::map<std::string, double> sums;
  std::map<std::string, double> counts;
  for (const PeerSummary& peer : summary.peers) {
    if (peer.excluded) continue;
    for (const auto& [name, value] : peer.scalars) {
      if (sums.size() == kMaxValues && !sums.contains(name)) continue;
      sums[name] += value;
      ++counts[name];
    }
  }
  for (auto& [name, sum] : sums) sum /= counts[name];
  return sums;
}

// Unknown values have no tile.
std::string tiles(const ReportRun& run) {
  const RunSummary& s = run.summary;
  std::string out = "<div class=\"tiles\">";
  const auto tile = [&](const std::string& value, const std::string& description) {
    if (value == "-") return;
    out += fmt::format("<div class=\"tile\"><b>{}</b><span>{}</span></div>", value, escape_html(description));
  };
  std::string model = "the averaged model";
  if (s.hub) model = fmt::format("the parameter server (peer {})", names_in(run).label(*s.hub));
  tile(format_percent(s.mean_model_accuracy), "accuracy of " + model);
  tile(format_number(s.mean_model_loss), "loss of " + model);
  for (const auto& [name, value] : final_values(s))
    tile(format_number(value), "final " + clip(name, kMaxNameLength));
  if (std::isnan(s.mean_model_loss))
    tile(format_number(last_training_loss(run.records)), "last finite training loss");
  if (!s.job.machines.empty()) {
    tile(format_duration(s.job.wall_s), "wall time of the whole job");
    tile(format_bytes(s.job.bytes_sent_per_machine()), "sent per peer in the whole job");
  }
  tile(format_bytes(s.bytes_sent_per_peer), "sent per peer in training");
  if (const double baseline = s.all_reduce_bytes_per_peer; baseline > 0)
    tile(format_percent(s.bytes_sent_per_peer / baseline),
         fmt::format("of what DDP would send in float32 ({})", format_bytes(baseline)));
  tile(format_duration(s.wall_s), "training time");
  tile(s.samples_per_s > 0 ? format_count(s.samples_per_s) + "/s" : "-", "samples, on all peers together");
  tile(format_number(s.consensus_distance, 3), "last distance between the peers' models");
  for (const auto& [kind, name] :
       {std::pair(Incident::Kind::failure, "peer failures"), std::pair(Incident::Kind::join, "joins"),
        std::pair(Incident::Kind::stall, "stalls")})
    if (const auto count = std::ranges::count(run.incidents, kind, &Incident::kind); count > 0)
      tile(std::to_string(count), name);
  const auto checkpoint = std::ranges::find(run.incidents.rbegin(), run.incidents.rend(),
                                            Incident::Kind::checkpoint, &Incident::kind);
  if (checkpoint != run.incidents.rend() && (!s.ended || checkpoint->seconds < s.wall_s))
    tile(format_duration(std::max(0.0, s.wall_s - checkpoint->seconds)),
         fmt::format("since the checkpoint at step {}", checkpoint->step));
  return out + "</div>\n";
}

std::string subtitle(const RunSummary& s) {
  std::string out = "<p class=\"sub\">";
  const auto part = [&](const std::string& text) {
    if (!text.empty()) out += "<span>" + escape_html(clip(text, kMaxNameLength)) + "</span>";
  };
  if (!s.ended) part("unfinished: latest metrics");
  const auto setting = [&](const std::string& name, const std::string& value) {
    if (!value.empty()) part(name + ": " + value);
  };
  setting("algorithm", s.algorithm);
  setting("topology", s.topology);
  setting("compression", s.codec);
  setting("transport", s.transport);
  part(fmt::format("{} {}", s.peers.size(), s.peers.size() == 1 ? "peer" : "peers"));
  if (s.parameters > 0) part(format_count(static_cast<double>(s.parameters)) + " parameters");
  part(fmt::format("seed {}", s.seed));
  return out + "</p>\n";
}

// Extends the x axes to the last record.
void widen(Chart& chart, const std::vector<IntervalRecord>& records) {
  for (std::size_t i = 0; i < chart.plots.size(); ++i)
    for (const IntervalRecord& record : records)
      if (const double at = progress(record, kXAxes[i]); std::isfinite(at))
        chart.plots[i].x_extent = std::max(chart.plots[i].x_extent, at);
}

// A peer without a finite loss in its last interval has diverged or took no step in it.
std::string loss_note(const std::vector<IntervalRecord>& records) {
  std::map<PeerId, const IntervalRecord*> last;
  for (const IntervalRecord& record : records) {
    if (record.logged_only) continue;
    const IntervalRecord*& latest = last[record.peer];
    if (latest == nullptr || record.step >= latest->step) latest = &record;
  }
  const auto non_finite =
      std::count_if(last.begin(), last.end(), [](const auto& l) { return !std::isfinite(l.second->loss); });
  if (non_finite == 0) return "";
  if (std::ranges::all_of(records, [](const IntervalRecord& record) { return std::isnan(record.loss); }))
    return "The run has logged no finite training loss. A script records it with gossip.log(loss).";
  return fmt::format("{} of {} peers have no finite loss in their last interval.", non_finite, last.size());
}

std::string consensus_note(const std::vector<IntervalRecord>& records) {
  const auto zeros = std::ranges::count_if(
      records, [](const IntervalRecord& record) { return metric_of(record, kConsensusMetric) == 0; });
  if (zeros == 0) return "";
  return fmt::format("The models are identical in {} records, so their consensus distance is not drawn.",
                     zeros);
}

std::string base64(std::string_view from) {
  std::string out((from.size() + 2) / 3 * 4, '\0');
  ::EVP_EncodeBlock(reinterpret_cast<unsigned char*>(out.data()),
                    reinterpret_cast<const unsigned char*>(from.data()), static_cast<int>(from.size()));
  return out;
}

// Embeds the SVG in an <img>, where browsers neither run scripts nor load external resources.
std::string drawing(const std::string& svg, std::size_t size_max) {
  if (svg.empty()) return "";
  if (svg.size() > size_max)
    return note(fmt::format("The image is too large to embed ({}). Open topology.svg instead.",
                            format_bytes(static_cast<double>(svg.size()))));
  return fmt::format(
      "<div class=\"drawing\"><img alt=\"Topology\" src=\"data:image/svg+xml;base64,{}\"></div>",
      base64(svg));
}

int peer_colour(PeerId peer) { return static_cast<int>(peer % (2 * kColours)); }

void add_logged_names(const std::vector<IntervalRecord>& records, std::set<std::string>& names) {
  for (const IntervalRecord& record : records)
    for (const auto& [name, value] : logged_values(record)) names.insert(name);
}

// Keeps the first charts that the page has room for. Returns a note about the others, if there are any.
std::string limit_charts(std::vector<ChartStyle>& styles, const Detail& detail) {
  const std::size_t all = styles.size();
  if (all <= detail.charts) return "";
  styles.resize(detail.charts);
  return note(
      fmt::format("Showing {} of {} charts. The files peer-*.jsonl have all numbers.", detail.charts, all));
}

// Renders the charts and legend of one run: the mean, plus one line per peer or a band over all peers.
std::string run_charts(const ReportRun& run, const Detail& detail) {
  std::string figures;
  std::set<std::string> logged;
  add_logged_names(run.records, logged);
  std::vector<ChartStyle> styles = chart_styles(logged);
  std::string notes = limit_charts(styles, detail);
  const PeerNames names = names_in(run);
  const auto peer_name = [&](PeerId peer) { return "peer " + names.label(peer); };
  bool banded = false;
  bool averaged = false;
  std::set<PeerId> peers;
  for (const ChartStyle& style : styles) {
    Chart chart{.title = style.title, .explanation = style.explanation, .unit = style.unit};
    widen(chart, run.records);
    const bool consensus = style.metric == kConsensusMetric;
    chart.log = consensus || (style.metric == kLossMetric && spans_decades(run.records));
    if (chart.log) chart.explanation += "; logarithmic";
    for (std::size_t i = 0; i < chart.plots.size(); ++i) {
      Plot& plot = chart.plots[i];
      const auto lines = peer_lines(run.records, style.metric, kXAxes[i], consensus, run.incidents);
      Envelope all = envelope(lines);
      if (lines.size() > std::max<std::size_t>(detail.peer_lines, 1)) {
        plot.low = std::move(all.low);
        plot.high = std::move(all.high);
        banded = true;
      } else {
        for (const PeerLine& line : lines) {
          plot.lines.push_back({peer_name(line.peer), peer_colour(line.peer), line.line});
          peers.insert(line.peer);
        }
      }
      if (lines.size() > 1) {
        plot.lines.push_back({kMeanName, kMeanColour, std::move(all.mean)});
        averaged = true;
      }
    }
    if (style.metric == kLossMetric) chart.note = loss_note(run.records);
    if (consensus) chart.note = consensus_note(run.records);
    if (!chart.plots[0].lines.empty())
      figures += chart_figure(chart, detail.points);
    else if (!chart.note.empty())
      notes += note(chart.note);
  }
  if (figures.empty()) return notes;
  std::vector<LegendEntry> entries;
  if (averaged) entries.push_back({kMeanName, kMeanColour});
  for (const PeerId peer : peers) entries.push_back({peer_name(peer), peer_colour(peer)});
  if (banded) entries.push_back({kBandName, 0, true});
  return "<section>" + axis_bar(entries) + "<div class=\"charts\">" + figures + "</div></section>\n" + notes;
}

// If there are too many peers, selects the least accurate ones and those that waited longest.
std::vector<const PeerSummary*> chosen_peers(const std::vector<PeerSummary>& peers, std::size_t maximum) {
  std::vector<const PeerSummary*> all;
  for (const PeerSummary& peer : peers) all.push_back(&peer);
  if (all.size() <= maximum) return all;
  std::set<const PeerSummary*> chosen;  // in the order of `peers`
  const auto choose = [&](auto key) {
    std::vector<const PeerSummary*> sorted = all;
    std::stable_sort(sorted.begin(), sorted.end(),
                     [&](const PeerSummary* a, const PeerSummary* b) { return key(*a) < key(*b); });
    chosen.insert(sorted.begin(), sorted.begin() + static_cast<std::ptrdiff_t>(maximum / 2));
  };
  // Unknown values sort as the worst, because NaN has no order.
  choose([](const PeerSummary& p) { return std::isfinite(p.accuracy) ? p.accuracy : -1; });
  choose([](const PeerSummary& p) { return std::isfinite(p.wait_s) ? -p.wait_s : -1e300; });
  return {chosen.begin(), chosen.end()};
}

std::string phase_table(const ReportRun& run, const Detail& detail) {
  std::vector<std::vector<TableCell>> rows;
  for (const PeerSummary* peer : chosen_peers(run.summary.peers, detail.peer_rows)) {
    if (peer->phases.empty()) continue;
    std::vector<TableCell> row = {text_cell("peer", std::to_string(peer->peer)),
                                  text_cell("name", peer->name)};
    for (const std::string_view phase : kRunPhaseNames) {
      const auto found = peer->phases.find(std::string(phase));
      row.push_back({phase, format_duration(found == peer->phases.end() ? kUnknown : found->second)});
    }
    rows.push_back(std::move(row));
  }
  return rows.empty() ? "" : html_table(rows);
}

std::string peer_table(const ReportRun& run, const Detail& detail) {
  if (run.summary.peers.empty()) return "";
  const auto peers = chosen_peers(run.summary.peers, detail.peer_rows);
  std::vector<std::vector<TableCell>> rows;
  for (const PeerSummary* p : peers)
    rows.push_back({text_cell("peer", std::to_string(p->peer)),
                    text_cell("name", p->name),
                    text_cell("host", p->host),
                    {"samples", p->samples > 0 ? std::to_string(p->samples) : "-"},
                    {"steps", std::to_string(p->steps)},
                    {"exchanges", std::to_string(p->rounds)},
                    {"loss", format_number(p->loss)},
                    {"accuracy", format_percent(p->accuracy)},
                    {"sent", format_bytes(static_cast<double>(p->bytes_sent))},
                    {"received", format_bytes(static_cast<double>(p->bytes_received))},
                    {"training time",
                     format_duration(p->wall_s) + meter(p->compute_s / p->wall_s, p->wait_s / p->wall_s)},
                    {"computing", format_duration(p->compute_s)},
                    {"waiting", format_duration(p->wait_s)}});
  std::string out = note(
                        "Training time:<span class=\"key bc\"></span>computing<span class=\"key "
                        "bw\"></span>waiting for neighbours") +
                    html_table(rows);
  if (peers.size() < run.summary.peers.size())
    out +=
        note(fmt::format("Showing {} of {} peers: the least accurate and those that waited longest. "
                         "See summary.json for all peers.",
                         peers.size(), run.summary.peers.size()));
  return out;
}

std::string list_items(const std::vector<std::string>& lines) {
  std::string items;
  for (const std::string& line : lines) items += "<li>" + escape_html(line) + "</li>";
  return items;
}

// One bar per machine, whose segments add up to the wall time of the job.
std::string job_section(const ReportRun& run, const Detail& detail) {
  const JobSummary& job = run.summary.job;
  if (job.machines.empty() || !(job.wall_s > 0)) return "";
  const std::size_t shown = std::min(job.machines.size(), detail.peer_rows);
  const PeerNames names = names_in(run);
  std::vector<std::vector<TableCell>> rows;
  for (const Account& machine : std::span(job.machines).first(shown)) {
    const auto peer = std::ranges::find(run.summary.peers, machine.peer, &PeerSummary::peer);
    std::string name = names.name(machine.peer);
    if (name.empty() && peer != run.summary.peers.end()) name = peer->host;
    std::string bar = "<span class=\"meter whole\">";
    for (std::size_t use = 0; use < machine.seconds.size(); ++use)
      bar += fmt::format("<i class=\"u{}\" style=\"width:{:.2f}%\"></i>", use,
                         100 * machine.seconds[use] / job.wall_s);
    std::vector<TableCell> row = {text_cell("peer", std::to_string(machine.peer)),
                                  text_cell("machine", name),
                                  {"wall time", bar + "</span>", "t"}};
    for (std::size_t use = 0; use < machine.seconds.size(); ++use)
      row.push_back(
          {kTimeUseNames[use], machine.seconds[use] > 0 ? format_duration(machine.seconds[use]) : "-"});
    row.push_back({"sent", format_bytes(static_cast<double>(machine.bytes_sent))});
    row.push_back({"received", format_bytes(static_cast<double>(machine.bytes_received))});
    rows.push_back(std::move(row));
  }

  constexpr std::size_t kMaxLength = 800;
  std::string out = "<ul class=\"differences\">";
  for (const std::string& message : describe_job(job))
    out += list_items(split_lines(clip(names.apply(message), kMaxLength)));
  std::string legend = "Wall time:";
  for (std::size_t use = 0; use < kTimeUseNames.size(); ++use)
    legend += fmt::format("<span class=\"key u{}\"></span>{}", use, kTimeUseNames[use]);
  out += "</ul>" + note(legend) + html_table(rows);
  if (shown < job.machines.size())
    out += note(fmt::format("Showing the first {} of {} machines. See summary.json for all of them.", shown,
                            job.machines.size()));
  return fold("The whole job", "where the time of each machine went", out, /*open=*/true);
}

// Lists the most recent incidents, except routine checkpoints. Faults are never folded away.
std::string incident_table(std::vector<Incident> incidents, const Detail& detail) {
  constexpr std::size_t kMaxTextLength = 2000;
  std::erase_if(incidents,
                [](const Incident& incident) { return incident.kind == Incident::Kind::checkpoint; });
  if (incidents.empty()) return "";
  const std::size_t shown = std::min(incidents.size(), detail.peer_rows);
  std::vector<std::vector<TableCell>> rows;
  for (const Incident& incident : std::span(incidents).last(shown))
    rows.push_back({{"time", format_duration(incident.seconds)},
                    {"step", std::to_string(incident.step)},
                    text_cell("kind", incident.kind_name()),
                    text_cell("description", incident.text, kMaxTextLength)});
  std::string out = html_table(rows, "incidents");
  if (shown < incidents.size())
    out += note(fmt::format("Showing the last {} of {} incidents. See {} for all of them.", shown,
                            incidents.size(), kIncidentFile));
  return fold("Incidents", std::to_string(incidents.size()), out,
              std::ranges::any_of(incidents, &Incident::is_fault));
}

std::string plan_section(const std::string& plan, const Detail& detail) {
  if (plan.empty()) return "";
  return fold("Plan", "what the run chose, and why",
              fmt::format("<pre>{}</pre>", escape_html(clip(plan, detail.text_bytes))));
}

std::string run_config(const std::string& yaml, const Detail& detail) {
  if (yaml.empty()) return "";
  const bool truncated = yaml.size() > detail.text_bytes;
  return fold("Configuration", "including defaults",
              fmt::format("<pre>{}{}</pre>", escape_html(std::string_view(yaml).substr(0, detail.text_bytes)),
                          truncated ? "\n... truncated; see run.yaml" : ""));
}

// Returns the final accuracy or loss in words, or "" if the run has logged neither.
std::string quality_text(const ReportRun& run) {
  const RunSummary& s = run.summary;
  if (std::isfinite(s.mean_model_accuracy)) return "an accuracy of " + format_percent(s.mean_model_accuracy);
  if (std::isfinite(s.mean_model_loss)) return "a validation loss of " + format_number(s.mean_model_loss);
  if (const std::optional<Point> last = last_validation_loss(run.records))
    return fmt::format("a validation loss of {} at step {:.0f}", format_number(last->y), last->x);
  const double loss = last_training_loss(run.records);
  return std::isfinite(loss) ? "a training loss of " + format_number(loss) : "";
}

// `estimate` has one fact per line; see SpeedAdvisor.
std::string speedup_section(const std::string& estimate) {
  constexpr std::size_t kMaxLength = 1600;
  if (estimate.empty()) return "";
  const std::string items = list_items(split_lines(clip(estimate, kMaxLength)));
  return fold("Speed of the steps", "any gain is an estimate, compared with all-reduce on the same machines",
              "<ul class=\"differences\">" + items + "</ul>", /*open=*/true);
}

// States only what was measured.
std::string headline(const ReportRun& run) {
  const RunSummary& s = run.summary;
  if (!s.ended) return "<p><b>Result:</b> the run has not finished. These are its latest metrics.</p>\n";
  const std::string quality = quality_text(run);
  const bool has_job = !s.job.machines.empty();
  return fmt::format("<p><b>Result:</b> the run ended after {}{}, and sent {} per peer.</p>\n",
                     format_duration(has_job ? s.job.wall_s : s.wall_s),
                     quality.empty() ? "" : " with " + quality,
                     format_bytes(has_job ? s.job.bytes_sent_per_machine() : s.bytes_sent_per_peer));
}

std::string coverage_line(const RunSummary& s) {
  if (s.first_step == 0) return "";
  return fmt::format(
      "<p><b>This report covers only the steps after step {},</b> where the job resumed. Its time, traffic "
      "and charts leave out the earlier steps. If a script trained those in the same output directory, "
      "<code>gossamer report DIR/attempt-*</code> shows them.</p>\n",
      s.first_step);
}

std::string run_body(const ReportRun& run, const Detail& detail) {
  return headline(run) + coverage_line(run.summary) + tiles(run) + run_charts(run, detail) +
         job_section(run, detail) + speedup_section(run.summary.speedup_estimate) +
         incident_table(run.incidents, detail) + plan_section(run.summary.plan, detail) +
         fold("Peers", "results, traffic and waiting time of each", peer_table(run, detail)) +
         fold("Phases", "the time of each peer's last process", phase_table(run, detail)) +
         fold("Topology", name_of(run.summary.topology), drawing(run.topology_svg, detail.drawing_bytes)) +
         run_config(run.run_yaml, detail);
}

using RunList = std::vector<const ReportRun*>;

// A result that varies with the seed or the machine's load. A single run of each configuration does not show
// by how much, so the report gives its range and names no winner.
struct NoisyResult {
  double RunSummary::*value;
  const char* name;
  std::string (*format)(double);
};
constexpr NoisyResult kTestAccuracy = {&RunSummary::mean_model_accuracy, "accuracy", format_percent};
constexpr NoisyResult kTestLoss = {&RunSummary::mean_model_loss, "validation loss",
                                   [](double loss) { return format_number(loss); }};
constexpr NoisyResult kRunTime = {&RunSummary::wall_s, "time", format_duration};

// Returns "" if fewer than two runs have the result.
std::string range_sentence(const RunList& runs, const NoisyResult& result) {
  std::vector<double> values;
  for (const ReportRun* run : runs)
    if (std::isfinite(run->summary.*result.value)) values.push_back(run->summary.*result.value);
  if (values.size() < 2) return "";
  const std::string lowest = result.format(std::ranges::min(values));
  const std::string highest = result.format(std::ranges::max(values));
  if (lowest == highest) return fmt::format(" The runs have the same {} ({}).", result.name, lowest);
  return fmt::format(" The {} ranges from {} to {}.", result.name, lowest, highest);
}

// Names the run that sent the least, which is a count. Values that are printed alike are a tie.
std::string traffic_sentence(RunList runs) {
  const auto bytes = [](const ReportRun* run) { return run->summary.bytes_sent_per_peer; };
  std::erase_if(runs, [&](const ReportRun* run) { return !std::isfinite(bytes(run)); });
  if (runs.size() < 2) return "";
  const ReportRun* least = std::ranges::min(runs, {}, bytes);
  const std::string shown = format_bytes(bytes(least));
  const auto ties =
      std::ranges::count_if(runs, [&](const ReportRun* run) { return format_bytes(bytes(run)) == shown; });
  if (ties > 1) return fmt::format(" {} runs share the least traffic per peer ({}).", ties, shown);
  return fmt::format(" <b>{}</b> has the least traffic per peer ({}).", name_of(least->name), shown);
}

// States both values instead of calling one higher, because the report cannot know how much they vary.
std::string quality_difference(const RunSummary& run, const RunSummary& reference) {
  if (std::isfinite(run.mean_model_accuracy) && std::isfinite(reference.mean_model_accuracy)) {
    const std::string accuracy = format_percent(run.mean_model_accuracy);
    const std::string reference_accuracy = format_percent(reference.mean_model_accuracy);
    if (accuracy == reference_accuracy) return "the same accuracy";
    return fmt::format("an accuracy of {} instead of {}", accuracy, reference_accuracy);
  }
  if (std::isfinite(run.mean_model_loss) && std::isfinite(reference.mean_model_loss))
    return fmt::format("a validation loss of {} instead of {}", format_number(run.mean_model_loss),
                       format_number(reference.mean_model_loss));
  return "no test result to compare";
}

std::string cost_difference(double cost, double reference, std::string_view noun) {
  const double percent = 100 * (cost / reference - 1);
  if (cost == reference || std::abs(percent) < 0.05) return fmt::format("the same {}", noun);
  if (!std::isfinite(percent)) return fmt::format("no {} to compare", noun);
  return fmt::format("{:.1f} % {} {}", std::abs(percent), percent < 0 ? "less" : "more", noun);
}

// Compares the runs with an uncompressed all-reduce, which stands for DDP, or else with the first one.
std::string difference_list(RunList runs) {
  constexpr std::size_t kMaxItems = 8;
  const auto all_reduce = std::ranges::find_if(runs, [](const ReportRun* run) {
    return run->summary.algorithm == "all-reduce" && run->summary.codec == "none";
  });
  const bool like_ddp = all_reduce != runs.end();
  const ReportRun* reference = like_ddp ? *all_reduce : runs.front();
  std::erase(runs, reference);
  std::string out =
      fmt::format("<p>Compared with <b>{}</b>{}:</p><ul class=\"differences\">", name_of(reference->name),
                  like_ddp ? ", which averages over all peers as DDP does" : "");
  for (const ReportRun* run : std::span(runs).first(std::min(runs.size(), kMaxItems)))
    out += fmt::format(
        "<li><b>{}</b>: {}, {}, {}</li>", name_of(run->name),
        quality_difference(run->summary, reference->summary),
        cost_difference(run->summary.bytes_sent_per_peer, reference->summary.bytes_sent_per_peer, "traffic"),
        cost_difference(run->summary.wall_s, reference->summary.wall_s, "time"));
  if (runs.size() > kMaxItems) out += fmt::format("<li>and {} more</li>", runs.size() - kMaxItems);
  return out + "</ul>\n";
}

bool did_same_work(const RunSummary& a, const RunSummary& b) {
  constexpr double kStepTolerance = 0.05;  // asynchronous peers do not stop at an exact step
  const auto steps = [](const RunSummary& s) {
    double total = 0;
    for (const PeerSummary& peer : s.peers) total += static_cast<double>(peer.steps);
    return total;
  };
  return a.parameters == b.parameters && a.peers.size() == b.peers.size() &&
         std::abs(steps(a) - steps(b)) <= kStepTolerance * steps(a);
}

// Names what makes a ranking of these runs unfair.
std::string ranking_caveats(const RunList& runs) {
  bool unequal = false;
  bool resumed = false;
  bool faulty = false;
  for (const ReportRun* run : runs) {
    if (!did_same_work(runs.front()->summary, run->summary)) unequal = true;
    if (run->summary.first_step > 0) resumed = true;
    if (std::ranges::any_of(run->incidents, &Incident::is_fault)) faulty = true;
  }
  std::string out;
  if (unequal) out += " The runs differ in model size, peers or steps.";
  if (resumed) out += " The time and traffic of a resumed run leave out its earlier steps.";
  if (faulty) out += " There were faults; see the incidents of the individual runs.";
  return out;
}

std::string conclusion(const std::vector<ReportRun>& runs) {
  RunList finished;
  for (const ReportRun& run : runs)
    if (run.summary.ended) finished.push_back(&run);
  if (finished.size() < 2)
    return "<p><b>Conclusion:</b> none yet, because fewer than two runs have finished.</p>\n";

  std::string text = range_sentence(finished, kTestAccuracy);
  if (text.empty()) text = range_sentence(finished, kTestLoss);
  text += traffic_sentence(finished) + range_sentence(finished, kRunTime) + ranking_caveats(finished);
  if (finished.size() < runs.size()) text += " Unfinished runs are not ranked.";
  return "<p><b>Conclusion:</b>" + text + "</p>\n" + difference_list(finished) +
         note(
             "Each run is one measurement, so these differences name no winner. Accuracy and loss vary with "
             "the seed, and times with the hardware, the network and their load.");
}

std::string comparison_table(const std::vector<ReportRun>& runs, const Detail& detail) {
  std::optional<double> fewest_bytes;
  for (const ReportRun& run : runs) {
    if (!run.summary.ended) continue;
    const double bytes = run.summary.bytes_sent_per_peer;
    if (std::isfinite(bytes)) fewest_bytes = std::min(fewest_bytes.value_or(bytes), bytes);
  }
  std::vector<std::vector<TableCell>> rows;
  for (std::size_t i = 0; i < std::min(runs.size(), detail.rows); ++i) {
    const RunSummary& s = runs[i].summary;
    const double baseline = s.all_reduce_bytes_per_peer;
    const double ratio = baseline > 0 ? s.bytes_sent_per_peer / baseline : kUnknown;
    // Only the runs that the charts show have a colour.
    std::string swatch;
    if (i < kCompareLines)
      swatch = fmt::format("<i class=\"sw\" style=\"background:var(--c{})\"></i>", i % kColours);
    std::string extent = s.ended ? "" : ", unfinished";
    if (s.first_step > 0) extent += fmt::format(", after step {}", s.first_step);
    rows.push_back(
        {{"run", fmt::format("<span title=\"{0}\">{1}{0}{2}</span>", name_of(runs[i].name), swatch, extent),
          "t name"},
         {"accuracy", format_percent(s.mean_model_accuracy)},
         {"loss", format_number(s.mean_model_loss)},
         {"bytes per peer", format_bytes(s.bytes_sent_per_peer),
          fewest_bytes == s.bytes_sent_per_peer ? "best" : ""},
         {"vs DDP's minimum", baseline > 0 ? format_percent(ratio) + meter(ratio) : "-"},
         {"training time", format_duration(s.wall_s)},
         {"whole job", s.job.machines.empty() ? "-" : format_duration(s.job.wall_s)},
         {"utilization", format_percent(s.job.utilization)},
         {"samples/s", s.samples_per_s > 0 ? format_count(s.samples_per_s) : "-"},
         {"consensus distance", format_number(s.consensus_distance, 3)}});
  }
  std::string out = html_table(rows);
  out += note(
      "A peer is one participant in the training, with its own copy of the model. The consensus distance is "
      "how far apart these copies end. \"vs DDP's minimum\" is the traffic relative to the calculated one "
      "of DDP in float32, which leaves out message headers.");
  if (runs.size() > detail.rows)
    out += note(fmt::format("Showing the first {} of {} runs.", detail.rows, runs.size()));
  return out;
}

std::string settings_table(const std::vector<ReportRun>& runs, const Detail& detail) {
  std::vector<std::vector<TableCell>> rows;
  for (const ReportRun& run : std::span(runs).first(std::min(runs.size(), detail.rows)))
    rows.push_back({{"run", name_of(run.name), "t name"},
                    text_cell("algorithm", run.summary.algorithm),
                    text_cell("topology", run.summary.topology),
                    text_cell("compression", run.summary.codec),
                    {"peers", std::to_string(run.summary.peers.size())}});
  return html_table(rows);
}

// Charts that compare the runs, each represented by the mean of its peers.
std::string comparison_charts(const std::vector<ReportRun>& runs, const Detail& detail) {
  const std::size_t shown = std::min(runs.size(), kCompareLines);
  std::vector<LegendEntry> entries;
  for (std::size_t r = 0; r < shown; ++r)
    entries.push_back({clip(runs[r].name, kMaxNameLength), static_cast<int>(r)});
  const bool log_loss = std::ranges::all_of(std::span(runs).first(shown), spans_decades, &ReportRun::records);
  std::string figures;
  std::set<std::string> logged;
  for (const ReportRun& run : std::span(runs).first(shown)) add_logged_names(run.records, logged);
  std::vector<ChartStyle> styles = chart_styles(logged);
  const std::string omitted_charts = limit_charts(styles, detail);
  for (const ChartStyle& style : styles) {
    Chart chart{.title = style.title, .explanation = style.explanation, .unit = style.unit};
    for (std::size_t r = 0; r < shown; ++r) widen(chart, runs[r].records);
    const bool consensus = style.metric == kConsensusMetric;
    chart.log = consensus || (style.metric == kLossMetric && log_loss);
    if (chart.log) chart.explanation += "; logarithmic";
    for (std::size_t i = 0; i < chart.plots.size(); ++i)
      for (std::size_t r = 0; r < shown; ++r) {
        Line mean =
            envelope(peer_lines(runs[r].records, style.metric, kXAxes[i], consensus, runs[r].incidents)).mean;
        if (!mean.empty())
          chart.plots[i].lines.push_back({entries[r].name, entries[r].colour, std::move(mean)});
      }
    if (!chart.plots[0].lines.empty()) figures += chart_figure(chart, detail.points);
  }
  if (figures.empty()) return "";
  std::string out =
      "<section class=\"cmp\">" + axis_bar(entries) + "<div class=\"charts\">" + figures + "</div>";
  out += note("Each line is the mean of a run's peers.") + omitted_charts;
  if (shown < runs.size()) out += note(fmt::format("The charts show the first {} runs.", shown));
  return out + "</section>\n";
}

std::string page(const ReportInput& input, const Detail& detail) {
  const std::string title = input.title.empty() ? "Gossamer report" : clip(input.title, kMaxNameLength);
  const bool single = input.runs.size() == 1;
  std::string out;
  if (input.runs.empty()) {
    out += "<p class=\"none\">No runs.</p>";
  } else if (single) {
    out += run_body(input.runs[0], detail);
  } else {
    out += conclusion(input.runs) + "<h2>Comparison</h2>" + comparison_table(input.runs, detail) +
           comparison_charts(input.runs, detail) +
           fold("Settings", "of all runs", settings_table(input.runs, detail)) + "<h2>Individual runs</h2>";
    for (std::size_t r = 0; r < std::min(input.runs.size(), detail.runs); ++r)
      out += fmt::format("<details class=\"run\"><summary>{}<span>{} on {}</span></summary>{}{}</details>\n",
                         name_of(input.runs[r].name), escape_html(clip(input.runs[r].summary.algorithm, 40)),
                         escape_html(clip(input.runs[r].summary.topology, 40)),
                         subtitle(input.runs[r].summary), run_body(input.runs[r], detail));
    if (input.runs.size() > detail.runs)
      out += fmt::format(
          "<p class=\"note\">Showing the first {} of {} runs. Select fewer runs to see all details.</p>",
          detail.runs, input.runs.size());
  }
  return fmt::format(fmt::runtime(assets::kReportHtml), fmt::arg("title", escape_html(title)),
                     fmt::arg("subtitle", single ? subtitle(input.runs[0].summary) : ""),
                     fmt::arg("main", out), fmt::arg("style", assets::kReportCss),
                     fmt::arg("script", assets::kReportJs));
}

}  // namespace

std::string axis_bar(const std::vector<LegendEntry>& entries) {
  std::string out;
  const auto to = std::back_inserter(out);
  for (const LegendEntry& entry : entries) {
    const std::string name = escape_html(entry.name);
    fmt::format_to(
        to, "<li data-name=\"{}\"><svg class=\"s\" width=\"22\" height=\"10\" aria-hidden=\"true\">", name);
    if (entry.band)
      out += "<path class=\"a\" d=\"M0 0H22V10H0Z\"/>";
    else
      fmt::format_to(to, "<path class=\"l {}\" d=\"M1 5H21\"/>", colour_class(entry.colour));
    fmt::format_to(to, "</svg>{}</li>", name);
  }
  return fmt::format(fmt::runtime(assets::kAxisBarHtml), fmt::arg("legend", out));
}

std::string report_html(const ReportInput& input) {
  std::string html;
  for (const Detail& detail : kDetails) {
    html = page(input, detail);
    if (html.size() <= kMaxReportBytes) break;
  }
  return html;
}

}  // namespace gossamer
