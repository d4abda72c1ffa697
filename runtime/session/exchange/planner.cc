#include "runtime/session/exchange/planner.h"

#include <algorithm>
#include <utility>

#include "runtime/config/composition.h"
#include "runtime/session/exchange/topology_updater.h"
#include "runtime/session/group/link_probe.h"

namespace gossamer {
namespace {

constexpr const char* kPlanningCall = "the planning of the run";
constexpr std::string_view kPlanFormat = "gossamer plan 1";

// The partners of `self` in at most four turns, whose links connect all peers. They are its neighbours in the
// default graph, so a fast network needs no additional connections.
Result<std::vector<PeerId>> first_probe_partners(PeerId self, std::size_t peers) {
  GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(family_spec("matchings", peers)));
  std::vector<PeerId> partners;
  for (Round round = 0; round < graph->period(); ++round) {
    const std::vector<Edge> edges = graph->at(round, self).out;
    partners.push_back(edges.empty() ? self : edges.front().peer);
  }
  return partners;
}

// The turns of a round-robin tournament, in which `self` rests instead of measuring a `probed` peer again.
std::vector<PeerId> remaining_probe_partners(PeerId self, std::size_t peers,
                                             const std::vector<PeerId>& probed) {
  std::vector<PeerId> partners;
  for (std::size_t sum = 0; sum < peers; ++sum) {
    const auto other = static_cast<PeerId>((sum + peers - self) % peers);
    const bool is_known = std::ranges::count(probed, other) > 0;
    partners.push_back(is_known ? self : other);
  }
  return partners;
}

bool has_peer_on_other_host(const Roster& roster) {
  return std::ranges::any_of(roster.peers, [&](const Roster::Entry& peer) {
    return peer.alive && peer.machine != roster.peers[roster.self].machine;
  });
}

}  // namespace

Planner::Planner(SessionOptions& options, SynchronizationOptions& schedule, const SessionWorld& world,
                 const Layout& layout, const SessionPosition& position, DataPlane& data, PeerTracker& peers,
                 CallChecker& calls, WaitLoop& wait, Collectives& collectives, TopologyUpdater& topology)
    : options_(options),
      schedule_(schedule),
      world_(world),
      layout_(layout),
      position_(position),
      data_(data),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives),
      topology_(topology),
      configured_exact_steps_(schedule.exact_steps) {}

double Planner::model_size() const {
  return static_cast<double>(std::max(options_.model_size, layout_.size())) * world_.size_multiplier;
}

bool Planner::is_enabled() const {
  return options_.exchange.open.measures_links && model_size() >= kSmallestPlannedModel;
}

bool Planner::needs_proposal() const {
  return is_enabled() && !peers_.roster().started && !options_.former_run;
}

Result<> Planner::connected() {
  const Roster& roster = peers_.roster();
  spans_hosts_ = has_peer_on_other_host(roster);
  if (!options_.former_run || roster.started || options_.former_plan.empty()) return {};
  GOSSAMER_TRY_ASSIGN(RunPlan plan, decode_plan(options_.former_plan));
  const auto guard = data_.lock();
  return apply(std::move(plan));
}

// Returns the plans of all ranks. Those of absent peers are empty.
Result<std::vector<RunPlan>> Planner::gather(std::string_view own) {
  GOSSAMER_TRY_ASSIGN(const auto all, collectives_.all_gather(own));
  std::vector<RunPlan> plans;
  for (const std::string& bytes : all) {
    GOSSAMER_TRY_ASSIGN(RunPlan plan, decode_plan(bytes));
    plans.push_back(std::move(plan));
  }
  return plans;
}

// Measures the links to `partners` in turn, and appends the results of all peers to `links`.
Result<> Planner::probe(const std::vector<PeerId>& partners, std::vector<ProbedLink>& links) {
  RunPlan own;
  for (const PeerId partner : partners) {
    GOSSAMER_TRY(collectives_.barrier());
    GOSSAMER_TRY_ASSIGN(const auto link, probe_partner(world_, data_, peers_, collectives_, partner));
    if (link) own.links.push_back(*link);
  }
  GOSSAMER_TRY_ASSIGN(const auto all, gather(encode_plan(own)));
  for (const RunPlan& each : all) links.insert(links.end(), each.links.begin(), each.links.end());
  return {};
}

// The graph of peers that cannot all reach each other has already been adapted to that.
bool Planner::can_reorder() const {
  const ExchangeOptions& exchange = options_.exchange;
  const bool has_default_graph =
      exchange.topology.schedule == family_spec("matchings", peers_.size()).schedule &&
      topology_.saved().empty();
  return has_default_graph && !exchange.outer.active() && data_.separated().empty();
}

Result<std::string> Planner::propose() {
  if (!spans_hosts_ && !world_.may_have_slow_links) return std::string();
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  std::vector<ProbedLink> links;
  GOSSAMER_TRY_ASSIGN(const auto partners, first_probe_partners(peers_.rank(), peers_.size()));
  GOSSAMER_TRY(probe(partners, links));
  OpenChoices open = options_.exchange.open;
  if (any_link_is_slow(links)) {
    // The rendezvous does not notice if only some peers have named the default graph, so they have to agree.
    GOSSAMER_TRY_ASSIGN(const bool any_objects, collectives_.any(!open.peer_order || !can_reorder()));
    open.peer_order = !any_objects;
    if (peers_.size() <= kMaxFullyProbedPeers)
      GOSSAMER_TRY(probe(remaining_probe_partners(peers_.rank(), peers_.size(), partners), links));
  }
  GOSSAMER_TRY(wait_.for_delivery());
  data_.reset_traffic();  // statistics cover only the traffic of training

  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(options_.exchange));
  const Layout& model = options_.exchange.emulated_model ? *options_.exchange.emulated_model : layout_;
  const double bytes_per_element =
      static_cast<double>(codec->capacity(model)) / static_cast<double>(model.size());
  return encode_plan(plan_from_links(open, data_.topology(), data_.traits().hops, std::move(links),
                                     bytes_per_element * model_size(), peers_.is_elastic()));
}

Result<> Planner::adopt(std::string_view proposal) {
  GOSSAMER_TRY_ASSIGN(RunPlan plan, decode_plan(proposal));
  if (plan.empty()) return {};
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  GOSSAMER_TRY(install(std::move(plan)));
  if (plan_.order.empty()) return {};
  const auto guard = data_.lock();
  data_.start_mixers();
  return data_.stream().finish();
}

// Collective. If the order or the fragments change, the mixers are new and have not been started.
Result<> Planner::install(RunPlan plan) {
  {
    const auto guard = data_.lock();
    GOSSAMER_TRY(apply(std::move(plan)));
  }
  return collectives_.barrier();  // no peer may start a round with one that still has the old settings
}

Result<> Planner::apply_order() {
  TopologySpec spec = options_.exchange.topology;
  const std::vector<PeerId>& order = plan_.order;
  if (!order.empty()) spec.schedule.front().options["order"].assign(order.begin(), order.end());
  GOSSAMER_TRY_ASSIGN(graph_, make_topology(spec));
  return topology_.set_initial(graph_);
}

// This peer's part of install(). Requires the engine's lock.
Result<> Planner::apply(RunPlan plan) {
  const bool moves_peers = plan.order != plan_.order;
  plan_ = std::move(plan);
  if (moves_peers) GOSSAMER_TRY(apply_order());
  step_began_ = world_.clock->now();
  waited_before_step_ = wait_.completed_waits();

  ExchangeOptions& exchange = options_.exchange;
  exchange.network.slow_link = plan_.is_slow();
  // A link may also be slow because of its receiver, so a peer's best one describes its uplink.
  std::vector<double>& uplinks = exchange.network.uplinks;
  uplinks.assign(peers_.size(), 0);
  for (const ProbedLink& link : plan_.links)
    if (link.from < uplinks.size()) uplinks[link.from] = std::max(uplinks[link.from], link.throughput);

  if (exchange.open.exact_steps) {
    schedule_.exact_steps = plan_.short_start ? kShortExactSteps : configured_exact_steps_;
    exchange.synchronization.exact_steps = schedule_.exact_steps;
  }
  if (exchange.open.exact_dtype) exchange.exact_dtype = plan_.short_start ? "bf16" : "";
  const bool changes_fragments = exchange.open.fragments && plan_.fragments != schedule_.fragments;
  if (changes_fragments) {
    schedule_.fragments = plan_.fragments;
    exchange.synchronization.fragments = plan_.fragments;
  }
  if (moves_peers || changes_fragments) return data_.rebuild_mixers();
  return {};
}

bool Planner::awaits_fragments() const {
  return plan_.is_slow() && options_.exchange.open.fragments && position_.step < schedule_.exact_steps;
}

bool Planner::transfers_may_be_slow() const {
  if (options_.exchange.network.slow_link) return true;
  if (options_.exchange.open.measures_links || model_size() < kSmallestPlannedModel) return false;
  return world_.may_have_slow_links || has_peer_on_other_host(peers_.roster());
}

bool Planner::times_steps() const {
  // The first steps of a peer that has joined are unusually slow, and it may have only one.
  return plan_.is_slow() && position_.step < schedule_.exact_steps && !peers_.roster().started;
}

double Planner::time_step() {
  const Time now = world_.clock->now();
  const Duration waited = wait_.completed_waits() - waited_before_step_;
  shortest_step_ = std::clamp(now - step_began_ - waited, Duration::zero(), shortest_step_);
  step_began_ = now;
  waited_before_step_ = wait_.completed_waits();
  return seconds(shortest_step_);
}

Result<> Planner::end_exact_start() {
  // A program that sets its step back repeats the exact start, but the fragments are fixed by then.
  if (!plan_.is_slow() || data_.stats().next_round > 0) return {};
  const CallChecker::Scope call(calls_, kPlanningCall);
  GOSSAMER_TRY_ASSIGN(const auto all, gather(encode_plan({.compute_seconds = own_compute_seconds_})));
  RunPlan plan = plan_;
  plan.compute_seconds = std::ranges::max(all, {}, &RunPlan::compute_seconds).compute_seconds;
  if (plan.compute_seconds && options_.exchange.open.fragments && schedule_.local_steps == 1) {
    const ExchangeTime exchange = estimate_exchange(plan, data_.topology(), data_.traits().hops);
    plan.fragments = choose_fragments(exchange, *plan.compute_seconds);
  }
  return install(std::move(plan));
}

Result<> Planner::receive(std::string_view bytes, std::uint64_t step) {
  GOSSAMER_TRY_ASSIGN(RunPlan plan, decode_plan(bytes));
  received_step_ = step;
  if (plan.empty() && plan_.empty()) return {};
  return apply(std::move(plan));
}

Result<> Planner::check_admission(std::uint64_t step) const {
  const bool missed_choice = received_step_ < schedule_.exact_steps && step >= schedule_.exact_steps;
  if (!missed_choice || !plan_.is_slow() || !options_.exchange.open.fragments) return {};
  return fail(Errc::evicted, "the members completed their plan while this peer was joining");
}

std::string Planner::encoded() const {
  if (plan_.empty()) return {};
  return encode_plan(plan_);
}

std::string Planner::describe(const std::function<std::string(PeerId)>& label) const {
  if (plan_.empty()) return {};
  return describe_plan(plan_, options_.exchange, data_.topology(), data_.traits().hops, label);
}

void Planner::save(Writer& to) const {
  if (plan_.empty()) return;
  RunPlan saved = plan_;
  saved.links.clear();
  to.text(kPlanFormat);
  to.text(encode_plan(saved));
}

Result<> Planner::restore(Reader& from) {
  std::string own;
  if (Reader ahead = from; ahead.text() == kPlanFormat) {
    own = ahead.text();
    from = ahead;
  }
  if (!is_enabled() || position_.mixers_used || peers_.roster().started) return {};
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  // Peers that have saved on their own may have done so before and after the plan was complete.
  GOSSAMER_TRY_ASSIGN(const auto all, gather(own));
  RunPlan plan = std::ranges::max(all, {}, [](const RunPlan& each) {
    return std::pair(each.compute_seconds.has_value(), !each.empty());
  });
  if (plan.empty() && plan_.empty()) return {};

  plan.links = plan_.links;
  plan.payload_bytes = plan_.payload_bytes;
  // The saved state belongs to the edges of the saved order. That order therefore also stays if the config
  // names the default graph, as a resolved config does. An elastic run saves no such state, and its machines
  // may have other ranks now.
  const bool has_other_peers = !plan.order.empty() && plan.order.size() != peers_.size();
  if (!can_reorder() || peers_.is_elastic() || has_other_peers) plan.order = plan_.order;
  return install(std::move(plan));
}

}  // namespace gossamer
