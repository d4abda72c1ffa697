#include "runtime/plan/plan_table.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>

#include "base/text.h"
#include "runtime/config/composition.h"
#include "runtime/config/defaults.h"
#include "runtime/config/presets.h"

namespace gossamer {
namespace {

constexpr const char* kReasonConfigured = "as configured";
constexpr const char* kReasonResumed = "kept from the checkpoint";

struct PlanRow {
  std::string name;
  std::string value;
  std::string reason;  // may have several lines
};

class PlanRows {
 public:
  PlanRows(const ExchangeOptions& settings, const ExchangePlan& plan)
      : settings_(settings),
        plan_(plan),
        network_(plan.measured.network),
        used_(apply_choices(settings, plan.choices)),
        resolved_(resolve(settings, plan.measured)),
        compute_(compute_seconds(plan.measured)) {
    preset_.tuned = settings.tuned;
    apply_preset(*find_algorithm(settings.algorithm), preset_);
  }

  std::vector<PlanRow> all(const Topology& graph, const LabelPeer& label) const {
    std::vector<PlanRow> rows = {
        {"algorithm", used_.algorithm, algorithm_reason()},
        {"compression", std::string(name(used_.compression.codec)),
         origin(used_.compression.codec == preset_.compression.codec)},
        {"topology", std::string(graph.name()), topology_reason()},
        {"exact_steps", std::to_string(used_.synchronization.exact_steps), exact_steps_reason()}};
    if (settings_.tuned && find_algorithm(settings_.algorithm)->tuned->adapts_to_peers)
      rows.push_back(
          {"overlap", awaits_overlap() ? "auto" : std::string(name(used_.overlap)), overlap_reason()});
    rows.push_back({"fragments", std::to_string(used_.synchronization.fragments), fragments_reason()});
    if (!plan_.changes.empty()) {
      const FragmentChange& last = plan_.changes.back();
      rows.back().value = std::to_string(last.count);
      rows.back().reason =
          fmt::format("changed after {} exchanges, because {}", last.round, explain_change(last));
      return rows;  // the first measurements are out of date
    }
    if (!plan_.has_links()) return rows;
    const ProbedLink slowest = std::ranges::min(network_.links, {}, &ProbedLink::throughput);
    rows.push_back(
        {"slowest link",
         fmt::format("{}{:.4g} Mbit/s", slowest.is_lower_bound ? "at least " : "", slowest.throughput * 8e-6),
         fmt::format("from {} to {}", label(slowest.from), label(slowest.to))});
    if (compute_ && !blocks()) rows.push_back(step_row());
    return rows;
  }

  // The settings that make the same choices on any network.
  std::string explicit_settings() const {
    const SynchronizationOptions& schedule = used_.synchronization;
    std::string text = fmt::format("exact_steps: {}", schedule.exact_steps);
    if (used_.exact_dtype == "bf16" && schedule.exact_steps > 0) text += ", exact_dtype: bf16";
    text += fmt::format(", synchronization: {{fragments: {}}}", explicit_fragments());
    if (settings_.open.overlap && !awaits_overlap())
      text += fmt::format(", overlap: {}", name(used_.overlap));
    if (blocks() && settings_.open.hops) text += fmt::format(", mixing: {{hops: {}}}", hops());
    const std::vector<PeerId>& order = plan_.choices.order;
    const bool reaches_all = with_chosen_hops(settings_, blocks()).topology != settings_.topology;
    if (!settings_.open.peer_order && order.empty() && !reaches_all) return text;
    text += ", topology: {family: matchings";
    if (reaches_all) text += ", reaches_all: true";
    if (!order.empty()) text += fmt::format(", order: [{}]", fmt::join(order, ", "));
    return text + "}";
  }

 private:
  bool blocks() const { return plan_.choices.blocks == true; }
  bool awaits_overlap() const { return settings_.open.overlap && !plan_.choices.blocks; }
  double hops() const { return std::get<double>(used_.mixing.options.at("hops")); }

  std::string overlap_reason() const {
    using Links = OverlapFacts::Links;
    const OverlapFacts& facts = plan_.measured.overlap;
    const std::string waits =
        fmt::format("each step waits for {} blocking hop{}", hops(), hops() == 1 ? "" : "s");
    if (!settings_.open.overlap)
      return used_.overlap == Overlap::none ? fmt::format("{}; {}", kReasonConfigured, waits)
                                            : kReasonConfigured;
    if (awaits_overlap())
      return "chosen when this job ends an exact start; without one, the hops are delayed";
    if (plan_.choices.blocks != resolved_.blocks) return kReasonResumed;
    switch (facts.links) {
      case Links::unknown: return "too few steps of an exact start have been timed";
      case Links::other_rounds: return "the script has changed the graph or the local steps";
      case Links::one_host: return "all peers are on one host, so " + waits;
      case Links::absent_peers: return "absent peers may join on slow links";
      case Links::closed_ports: return "some peers cannot connect to each other";
      case Links::probed: break;
    }
    constexpr double kNoticeableSpread = 0.01;
    std::string text = fmt::format("a blocking step takes {:.3g} s", blocking_step_seconds(facts));
    if (facts.times.spread() > kNoticeableSpread * facts.times.typical())
      text += fmt::format(", of which it waits {:.3g} s for slower peers", facts.times.spread());
    return text +
           fmt::format(
               "\na delayed one takes {:.3g} s, but the same loss then needs about {:.0f} % more steps",
               delayed_step_seconds(settings_, plan_.measured),
               100 * steps_lost_to_delay(settings_.topology.regular_peers()));
  }

  std::string explicit_fragments() const {
    if (settings_.replays_fragments()) return to_yaml(settings_.replayed_fragments);
    const std::uint32_t first = used_.synchronization.fragments;
    if (plan_.changes.empty()) return std::to_string(first);
    std::vector<ReplayedFragments> history = {{.round = 0, .count = first}};
    for (const FragmentChange& change : plan_.changes) history.push_back({change.round, change.count});
    return to_yaml(history);
  }

  std::string origin(bool equals_preset) const {
    if (!equals_preset) return kReasonConfigured;
    return settings_.tuned ? "the tuned preset" : "the paper's version";
  }

  std::string algorithm_reason() const {
    if (!settings_.fallback_reason.empty()) return explain_fallback(settings_);
    if (settings_.tuned && settings_.algorithm == kDefaultAlgorithm) return "the default";
    return kReasonConfigured;
  }

  std::string topology_reason() const {
    const std::vector<PeerId>& order = plan_.choices.order;
    const TopologySpec preset = preset_graph(*find_algorithm(settings_.algorithm), settings_);
    if (order.empty()) return origin(settings_.topology.schedule == preset.schedule);
    if (order != resolved_.order) return fmt::format("with the order of the peers {}", kReasonResumed);
    return "with the peers in an order that spares the slowest links";
  }

  std::string exact_steps_reason() const {
    if (!settings_.open.exact_steps)
      return origin(used_.synchronization.exact_steps == preset_.synchronization.exact_steps);
    if (plan_.choices.exact_steps != resolved_.exact_steps) return kReasonResumed;
    if (!plan_.has_links() || !compute_) return origin(/*equals_preset=*/true);
    std::string text = fmt::format("an all-reduce takes {:.3g} s, and the computation {:.3g} s",
                                   network_.exact_step_seconds, *compute_);
    if (plan_.choices.exact_steps > 0u) text += "\nthe run took only what it needed to time a step";
    return text;
  }

  std::string fragments_reason() const {
    const FragmentSchedule schedule = fragment_schedule(used_);
    if (!settings_.open.fragments || settings_.replays_fragments()) return kReasonConfigured;
    if (blocks()) return "each step waits for the whole model";
    if (plan_.has_links() && !plan_.is_final) return "chosen when this job ends an exact start";
    if (schedule.count != resolved_.fragments) return kReasonResumed;
    if (schedule.count == 1) return "more would save little time";
    const bool is_limit = schedule.count == find_algorithm(used_.algorithm)->tuned->max_planned_fragments;
    const auto doublings = static_cast<Round>(std::countr_zero(schedule.count / schedule.count_in(0)));
    return fmt::format(
        "sending the whole model takes {:.3g} s{}\n"
        "fragments trade some loss for time, with full effect after {} gossip steps",
        network_.exchange.transfer, is_limit ? "; this is the limit" : "",
        doublings * FragmentSchedule::kRoundsPerDoubling);
  }

  PlanRow step_row() const {
    constexpr double kNoticeablySlower = 1.2;
    const double step = predict_step_seconds(used_, network_.exchange, *compute_);
    PlanRow row{"expected step", fmt::format("{:.3g} s", step),
                fmt::format("with {:.3g} s of computation", *compute_)};
    if (step <= kNoticeablySlower * *compute_) return row;
    row.reason += "\nthe link still limits the job, so ";
    const std::uint32_t better = choose_fragments(settings_, network_.exchange, *compute_);
    if (supports_gossip_fragments(used_) && better > used_.synchronization.fragments)
      row.reason += fmt::format("set synchronization.fragments to {}", better);
    else
      row.reason += "accumulate more batches per step";
    return row;
  }

  const ExchangeOptions& settings_;
  const ExchangePlan& plan_;
  const NetworkCosts& network_;
  const ExchangeOptions used_;
  const PlanChoices resolved_;  // what a new job would choose
  const std::optional<double> compute_;
  ExchangeOptions preset_;
};

PlanRow shares_row(const ShareChange& latest) {
  constexpr std::size_t kMaxListedPeers = 8;
  std::vector<std::uint32_t> counts = latest.counts;
  while (counts.size() > 1 && counts.back() == 0) counts.pop_back();  // spare ranks
  const auto [fewest, most] = std::ranges::minmax(counts);
  return {"micro-batches",
          counts.size() <= kMaxListedPeers ? fmt::format("{}", fmt::join(counts, " : "))
                                           : fmt::format("{} to {}", fewest, most),
          fmt::format("from step {} on, because {}", latest.step, explain_change(latest))};
}

std::string explicit_balance(const ShareHistory& shares) {
  BalanceOptions replay;
  for (const ShareChange& change : shares.changes()) replay.replayed.push_back({change.step, change.counts});
  return "balance: " + to_yaml(replay);
}

}  // namespace

std::string explain_fallback(const ExchangeOptions& options) {
  if (options.fallback_reason.empty()) return "";
  return "one-bit gossip does not apply, because " + options.fallback_reason;
}

std::optional<std::string> describe_default(const ExchangeOptions& settings) {
  const ExchangeOptions options = with_chosen_hops(settings, /*blocks=*/!settings.open.overlap);
  const bool has_outer_optimizer = find_algorithm(options.algorithm)->own_outer_optimizer;
  if (options.topology.peers == 1 || !(options.tuned || has_outer_optimizer)) return std::nullopt;
  const auto topology = make_topology(options.topology);
  if (!topology) return std::nullopt;
  const TrafficPlan flow = traffic(options, **topology);
  if (has_outer_optimizer) {
    return fmt::format(
        "using {} over {} on {} peers\n"
        "synchronization.local_steps: {}, compression: {}, overlap: {}\n"
        "outer.lr: {:g}, outer.momentum: {:g}",
        options.algorithm, flow.pattern == TrafficPlan::Pattern::graph ? "gossip" : "all-reduce",
        options.topology.regular_peers(), options.synchronization.local_steps,
        name(options.compression.codec), name(options.overlap), options.outer.lr, options.outer.momentum);
  }

  std::vector<std::string> lines = {
      fmt::format("using {} on {} peers", options.algorithm, options.topology.regular_peers())};
  if (!options.fallback_reason.empty()) lines.push_back(explain_fallback(options));
  if (const std::uint64_t steps = options.synchronization.exact_steps; steps > 0)
    lines.push_back(fmt::format("exact start: all-reduce until step {}{}", steps,
                                options.open.exact_steps ? ", unless the link is slow" : ""));
  lines.push_back(fmt::format("topology: {}, compression: {}, overlap: {}", (*topology)->name(),
                              name(options.compression.codec),
                              settings.open.overlap ? "auto" : name(options.overlap)));
  if (settings.open.overlap) return fmt::format("{}", fmt::join(lines, "\n"));  // the plan names the hops
  if (find_algorithm(options.algorithm)->find_option("hops"))
    lines.back() += fmt::format(", mixing.hops: {}", flow.hops);
  if (options.mixing.blocking_hops > 0)
    lines.push_back(fmt::format("mixing.blocking_hops: {}", options.mixing.blocking_hops));
  return fmt::format("{}", fmt::join(lines, "\n"));
}

std::string explain_change(const FragmentChange& change) {
  switch (change.cause) {
    case FragmentChange::Cause::waiting: return "the steps were waiting for the exchange";
    case FragmentChange::Cause::spare_time: return "the links had time to spare";
    case FragmentChange::Cause::distance: return "the models were too far apart for more";
    case FragmentChange::Cause::replay: return "the settings replay this change";
  }
  return {};
}

std::string plan_table(const ExchangeOptions& settings, const ExchangePlan& plan, const Topology& graph,
                       const LabelPeer& label, const ShareHistory* shares) {
  const PlanRows table(settings, plan);
  std::vector<PlanRow> rows = table.all(graph, label);
  if (shares) rows.push_back(shares_row(shares->changes().back()));
  std::size_t name_width = 0;
  std::size_t value_width = 0;
  for (const PlanRow& row : rows) {
    name_width = std::max(name_width, row.name.size());
    value_width = std::max(value_width, row.value.size());
  }
  std::vector<std::string> lines;
  for (PlanRow& row : rows) {
    for (const std::string& reason : split_lines(row.reason)) {
      lines.push_back(fmt::format("{:{}}  {:{}}  {}", row.name, name_width, row.value, value_width, reason));
      row.name.clear();  // further lines only continue the reason
      row.value.clear();
    }
  }
  if (plan.has_links() && plan.measured.steps.empty() && !settings.replays_fragments()) {
    lines.push_back("no exact step has timed the computation");
    lines.push_back(
        fmt::format("exchanging the whole model takes {:.3g} s, which synchronization.fragments divides",
                    plan.measured.network.exchange.transfer));
  }
  std::vector<std::string> choices;
  if (!plan.empty()) choices.push_back(table.explicit_settings());
  if (shares && settings.balance.automatic) choices.push_back(explicit_balance(*shares));
  if (!choices.empty())
    lines.push_back(fmt::format("to repeat these choices, add {{{}}}", fmt::join(choices, ", ")));
  return fmt::format("{}", fmt::join(lines, "\n"));
}

}  // namespace gossamer
