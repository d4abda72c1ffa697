#include "runtime/plan/plan.h"

#include <algorithm>
#include <utility>

#include "runtime/config/composition.h"
#include "runtime/config/defaults.h"
#include "topologies/family.h"

namespace gossamer {
namespace {

// In units of a step's computation. The whole exact start then lengthens a job of 1,000 steps by 5 %.
constexpr double kAffordableExactStep = 2;
// The transfers for which a step may wait, in the same unit. A slightly slower link may halve them and skip
// the exact start, and both together must save less than a tenth.
constexpr double kAffordableWait = 1. / 9;
// Shorter times depend on the load of the host, which should not decide whether a link counts as slow.
constexpr double kShortestComputeSeconds = 0.03;
// Stands for the computation until a step has been timed.
constexpr double kAssumedComputeSeconds = 1;
// Compilation and a first evaluation may inflate the times of two steps.
constexpr std::uint64_t kMaxStepsForTiming = 3;

// The share of a round's hops that do not overlap with the computation.
double blocking_share(const ExchangeOptions& options) {
  if (options.synchronization.mode != Synchronization::sync) return 0;
  if (options.overlap == Overlap::none) return 1;
  if (options.mixing.blocking_hops == 0) return 0;
  return options.mixing.blocking_hops / std::get<double>(options.mixing.options.at("hops"));
}

bool lengthens_step(const ExchangeOptions& options, const ExchangeTime& exchange, double compute) {
  const double blocking = blocking_share(options);
  return blocking * exchange.transfer > kAffordableWait * compute ||
         (1 - blocking) * (exchange.transfer + exchange.latency) > compute;
}

// The time with which transfers are compared. Further steps never raise it, so a slow link stays slow.
double reference_seconds(std::span<const TimedStep> steps) {
  if (steps.empty()) return kAssumedComputeSeconds;
  return std::max(std::ranges::min(steps, {}, &TimedStep::seconds).seconds, kShortestComputeSeconds);
}

bool exact_step_is_expensive(const NetworkCosts& network, std::span<const TimedStep> steps) {
  return network.exact_step_seconds > kAffordableExactStep * reference_seconds(steps);
}

// The length of an exact start that ends as soon as possible.
std::uint64_t earliest_end(const TimedStep& step) { return step.earlier_steps + (step.can_gossip ? 0 : 1); }

bool shortens_exact_start(const ExchangeOptions& settings, const Measurements& measured) {
  return settings.open.exact_steps && !measured.steps.empty() &&
         exact_step_is_expensive(measured.network, measured.steps);
}

// Room for more fragments means smaller chunks, so a run whose links are far from slow leaves none.
std::optional<std::uint32_t> choose_max_fragments(const ExchangeOptions& settings,
                                                  const Measurements& measured) {
  constexpr std::uint32_t kPlausibleSlowdown = 4;
  if (!settings.open.fragments) return std::nullopt;
  if (settings.replays_fragments())
    return std::ranges::max(settings.replayed_fragments, {}, &ReplayedFragments::count).count;
  std::uint32_t limit = find_algorithm(settings.algorithm)->tuned->max_planned_fragments;
  if (measured.lacks_peers) return limit;
  Measurements slower = measured;
  slower.network.exchange.transfer *= kPlausibleSlowdown;
  if (measured.steps.empty() || !has_slow_link(settings, slower)) return std::nullopt;

  // Only a few chunks are in flight at a time, so a round with many of them takes further round trips.
  const ExchangeTime& exchange = measured.network.exchange;
  const double compute = *compute_seconds(measured);
  const std::uint32_t planned = choose_fragments(settings, exchange, compute);
  while (limit > kPlausibleSlowdown * planned && exchange.latency * limit / planned > compute / 2) limit /= 2;
  return limit;
}

double gradient_bytes(const Layout& layout) {
  std::size_t bytes = 0;
  for (const Tensor& tensor : layout.tensors()) bytes += tensor.count * (tensor.bf16 ? 2 : sizeof(float));
  return static_cast<double>(bytes);
}

Result<ExchangeTime> estimate_round(const ExchangeOptions& settings, const Topology& graph,
                                    const NetworkCosts& network, double payload_bytes) {
  if (settings.synchronization.mode == Synchronization::async) {
    // On any graph, a peer sends one request per step, and on average one reply.
    const ProbedLink slowest = std::ranges::min(network.links, {}, &ProbedLink::throughput);
    return ExchangeTime{.transfer = 2 * payload_bytes / slowest.throughput, .latency = 2 * slowest.latency};
  }
  std::unique_ptr<Topology> other;
  if (!network.best_order.empty()) {
    GOSSAMER_TRY_ASSIGN(other,
                        make_topology(apply_choices(settings, {.order = network.best_order}).topology));
  } else if (graph.name() == kFunctionFamily) {  // its edges are not known yet, so assume one per hop
    GOSSAMER_TRY_ASSIGN(other, make_topology(family_spec("matchings", graph.peer_count())));
  }
  return estimate_exchange(network.links, other ? *other : graph, traffic(settings, graph).hops,
                           payload_bytes);
}

}  // namespace

PlanChoices resolve_for_slow_links(const ExchangeOptions& settings, const Measurements& measured) {
  PlanChoices choices{.max_fragments = choose_max_fragments(settings, measured)};
  if (settings.replays_fragments()) choices.fragments = settings.replayed_fragments.front().count;
  if (!has_slow_link(settings, measured)) return choices;
  choices.order = measured.network.best_order;
  if (measured.steps.empty()) return choices;

  if (shortens_exact_start(settings, measured) && !needs_timed_step(settings, measured))
    choices.exact_steps = earliest_end(measured.steps.back());
  // All exact steps have one type, so only the first time counts.
  if (settings.open.exact_dtype && choices.exact_steps != 0u)
    choices.exact_bf16 = exact_step_is_expensive(measured.network, std::span(measured.steps).first(1));
  if (settings.open.fragments && !settings.replays_fragments())
    choices.fragments = choose_fragments(settings, measured.network.exchange, *compute_seconds(measured));
  return choices;
}

PlanChoices resolve(const ExchangeOptions& settings, const Measurements& measured) {
  return with_overlap(resolve_for_slow_links(settings, measured), choose_blocking(settings, measured));
}

PlanChoices with_overlap(PlanChoices choices, std::optional<bool> blocks) {
  choices.blocks = blocks;
  if (blocks != true) return choices;
  choices.fragments = 1;
  choices.max_fragments.reset();
  return choices;
}

std::optional<bool> choose_blocking(const ExchangeOptions& settings, const Measurements& measured) {
  using Links = OverlapFacts::Links;
  const OverlapFacts& facts = measured.overlap;
  if (!settings.open.overlap && !settings.open.hops) return std::nullopt;
  if (!settings.open.overlap) return facts.links != Links::closed_ports;
  if (facts.links != Links::probed) return facts.links == Links::one_host;
  if (facts.times.steps == 0) return std::nullopt;
  return blocking_is_faster(facts, delayed_step_seconds(settings, measured),
                            settings.topology.regular_peers());
}

double delayed_step_seconds(const ExchangeOptions& settings, const Measurements& measured) {
  const OverlapFacts& facts = measured.overlap;
  ExchangeOptions delayed = settings;
  if (settings.open.fragments && has_slow_link(settings, measured))
    delayed.synchronization.fragments = choose_fragments(settings, facts.delayed, facts.times.shortest);
  // Some hops of a delayed round may wait too.
  const double spread = blocking_share(settings) > 0 ? facts.times.spread() : 0;
  return predict_step_seconds(delayed, facts.delayed, facts.times.typical()) + spread;
}

std::vector<FragmentChange> replayed_changes(const ExchangeOptions& settings) {
  std::vector<FragmentChange> changes;
  for (const ReplayedFragments& entry : settings.replayed_fragments)
    if (entry.round > 0) changes.push_back({entry.round, entry.count, FragmentChange::Cause::replay});
  return changes;
}

bool needs_timed_step(const ExchangeOptions& settings, const Measurements& measured) {
  if (measured.network.links.empty()) return false;
  const std::vector<TimedStep>& steps = measured.steps;
  if (steps.empty()) return true;
  const std::size_t exact_steps = steps.size() - (steps.back().can_gossip ? 1 : 0);
  if (exact_steps >= kMaxStepsForTiming) return false;
  // An inflated time makes blocking hops look cheap, and unlike the fragments, that choice stays.
  return !shortens_exact_start(settings, measured) ||
         (settings.open.overlap && choose_blocking(settings, measured) == true);
}

ExchangeOptions apply_choices(ExchangeOptions settings, const PlanChoices& choices) {
  if (settings.open.exact_steps && choices.exact_steps)
    settings.synchronization.exact_steps = *choices.exact_steps;
  if (settings.open.exact_dtype && choices.exact_bf16) settings.exact_dtype = "bf16";
  if (settings.open.fragments) settings.synchronization.fragments = choices.fragments;
  settings.keeps_first_rule = choices.keeps_first_rule;
  if (choices.blocks) settings = with_chosen_hops(std::move(settings), *choices.blocks);
  if (!choices.order.empty())
    settings.topology.schedule.front().options["order"].assign(choices.order.begin(), choices.order.end());
  return settings;
}

Result<NetworkCosts> estimate_costs(const ExchangeOptions& settings, const Topology& graph, bool can_reorder,
                                    std::vector<ProbedLink> links, const Layout& sample, double elements) {
  if (links.empty()) return NetworkCosts();
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(settings));
  const double scale = elements / static_cast<double>(sample.size());
  NetworkCosts network{.links = std::move(links)};
  network.exact_step_seconds =
      estimate_all_reduce(network.links, graph.peer_count(), scale * gradient_bytes(sample));
  if (can_reorder) {
    network.best_order = best_peer_order(network.links, graph, traffic(settings, graph).hops,
                                         settings.membership.mode == MembershipMode::elastic);
  }
  const double payload_bytes = scale * static_cast<double>(codec->capacity(sample));
  GOSSAMER_TRY_ASSIGN(network.exchange, estimate_round(settings, graph, network, payload_bytes));
  if (!has_slow_link(settings, {.network = network, .steps = {{.seconds = 0}}})) return NetworkCosts();
  return network;
}

Result<OverlapFacts> estimate_hops(const ExchangeOptions& settings, const std::vector<PeerId>& order,
                                   const std::vector<ProbedLink>& links, const Layout& sample,
                                   double elements) {
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(settings));
  const double payload_bytes =
      elements / static_cast<double>(sample.size()) * static_cast<double>(codec->capacity(sample));
  OverlapFacts facts{.links = OverlapFacts::Links::probed};
  for (const bool blocks : {false, true}) {
    const ExchangeOptions options = apply_choices(settings, {.order = order, .blocks = blocks});
    GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(options.topology));
    GOSSAMER_TRY_ASSIGN(const ExchangeTime time,
                        estimate_round(options, *graph, {.links = links}, payload_bytes));
    (blocks ? facts.blocking : facts.delayed) = time;
  }
  return facts;
}

bool exact_step_may_be_expensive(double seconds) {
  return seconds > kAffordableExactStep * kShortestComputeSeconds;
}

bool has_slow_link(const ExchangeOptions& settings, const Measurements& measured) {
  if (exact_step_is_expensive(measured.network, measured.steps)) return true;
  // No choice shortens the latency, so it alone does not make a link slow.
  const double transfer = measured.network.exchange.transfer / settings.synchronization.local_steps;
  return transfer > kShortestComputeSeconds &&
         lengthens_step(settings, {.transfer = transfer}, reference_seconds(measured.steps));
}

LinkFacts link_facts(const ExchangeOptions& settings, const Measurements& measured, std::size_t peers) {
  LinkFacts facts{.has_slow_link = has_slow_link(settings, measured), .uplinks = std::vector<double>(peers)};
  // Without an exact start, no step is ever timed. Fragments then say that the exchange outlasts a step, as
  // it did in the run whose choices these settings may repeat.
  const bool has_fragments = settings.replays_fragments() || settings.synchronization.fragments > 1;
  if (settings.synchronization.exact_steps == 0 && has_fragments && !measured.network.links.empty())
    facts.has_slow_link = true;
  // A link may also be slow because of its receiver, so a peer's best one describes its uplink.
  for (const ProbedLink& link : measured.network.links)
    if (link.from < peers) facts.uplinks[link.from] = std::max(facts.uplinks[link.from], link.throughput);
  return facts;
}

std::optional<double> compute_seconds(const Measurements& measured) {
  std::span<const TimedStep> steps = measured.steps;
  if (steps.empty()) return std::nullopt;
  if (steps.size() > 1) steps = steps.subspan(1);  // only these are whole steps
  return std::ranges::min(steps, {}, &TimedStep::seconds).seconds;
}

std::uint32_t choose_fragments(const ExchangeOptions& settings, const ExchangeTime& exchange,
                               double compute) {
  // A doubling costs steps to the same loss, the more the longer the fragments already wait for their turns.
  // From 8 to 16, the benchmark's GPT needs about a quarter more.
  constexpr double kExtraStepsPerFragment = 1. / 32;
  const std::uint32_t limit = find_algorithm(settings.algorithm)->tuned->max_planned_fragments;
  std::uint32_t fragments = 1;
  for (ExchangeTime part = exchange; fragments < limit && lengthens_step(settings, part, compute);) {
    // Fragments do not shorten the latency. Once that dominates, more of them would only cost loss.
    const double saved_share = part.transfer / 2 / (part.transfer + part.latency);
    if (saved_share < kExtraStepsPerFragment * fragments) break;
    fragments *= 2;
    part.transfer /= 2;
  }
  return fragments;
}

std::uint32_t revise_fragments(const ExchangeOptions& settings, const GossipStep& step,
                               std::uint32_t fragments) {
  constexpr double kNoticeableWait = 0.1;  // in units of the computation
  constexpr double kHeadroom = 1.25;
  // Each hop may be slow at another peer, so no peer need be sending all the time.
  constexpr double kSmallestSendingShare = 0.2;
  const double compute = std::max(step.computing, kShortestComputeSeconds);
  const auto best_for = [&](double round_seconds) {
    const double transfer = std::max(round_seconds - step.latency, 0.) * step.link_share * fragments;
    if (transfer <= kShortestComputeSeconds) return 1u;
    return choose_fragments(settings, {.transfer = transfer, .latency = step.latency}, compute);
  };

  const double blocking = blocking_share(settings);
  const double tolerated_wait = blocking > 0 ? kHeadroom * kAffordableWait : kNoticeableWait;
  if (step.waiting > tolerated_wait * compute) {
    double round_seconds = step.computing + step.waiting;
    if (blocking > 0) round_seconds = std::min(round_seconds, step.waiting / blocking);
    // The peers may wait for something else, such as the script's collectives.
    if (step.sending < kSmallestSendingShare * round_seconds) return fragments;
    return std::max(fragments, best_for(round_seconds));
  }
  const double round_seconds = blocking > 0 ? step.waiting / blocking : step.sending;
  // Half as many must fit, and not only save too little to be chosen.
  const ExchangeTime doubled{.transfer = 2 * kHeadroom * std::max(round_seconds - step.latency, 0.),
                             .latency = step.latency};
  if (fragments == 1 || lengthens_step(settings, doubled, step.computing)) return fragments;
  return fragments / 2;
}

double predict_step_seconds(const ExchangeOptions& options, const ExchangeTime& exchange, double compute) {
  const SynchronizationOptions& schedule = options.synchronization;
  double communication = (exchange.transfer / schedule.fragments + exchange.latency) / schedule.local_steps;
  if (schedule.mode == Synchronization::async) communication /= schedule.max_skips + 1.;
  const double blocking = blocking_share(options);
  return blocking * communication + std::max(compute, (1 - blocking) * communication);
}

}  // namespace gossamer
