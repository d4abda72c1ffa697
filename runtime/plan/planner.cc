#include "runtime/plan/planner.h"

#include <algorithm>
#include <cmath>
#include <iterator>
#include <limits>
#include <numeric>
#include <set>
#include <thread>
#include <utility>

#include "gossip/view_schedule.h"
#include "kernels/device/stream.h"
#include "runtime/config/composition.h"
#include "runtime/config/defaults.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/group/link_probe.h"
#include "runtime/group/topology_updater.h"
#include "runtime/plan/agenda/agenda_driver.h"
#include "runtime/plan/fragment_tuner.h"
#include "runtime/plan/measuring.h"
#include "runtime/plan/plan_message.h"

namespace gossamer {
namespace {

constexpr const char* kPlanningCall = "the planning of the run";
// A checkpoint without this record is that of a job with ExchangeOptions::keeps_first_rule.
constexpr const char* kRuleRecord = "knows_second_rule";

// Whether the links form a path between any two of the `peers`. REQUIRES: `peers` is not empty.
bool connect_all(const std::vector<ProbedLink>& links, const std::set<PeerId>& peers) {
  std::set<PeerId> reached = {*peers.begin()};
  for (std::size_t before = 0; reached.size() > before;) {
    before = reached.size();
    for (const ProbedLink& link : links)
      if (reached.contains(link.from) || reached.contains(link.to)) reached.insert({link.from, link.to});
  }
  return std::ranges::includes(reached, peers);
}

bool has_peer_on_other_host(const Roster& roster) {
  return std::ranges::any_of(roster.peers, [&](const Roster::Entry& peer) {
    return peer.alive && peer.machine != roster.peers[roster.self].machine;
  });
}

// Above this many bytes per second, the largest probe takes less than 10 ms, so it mostly times the copies
// and wake-ups of the hosts. The nominal rate of the adapters is then the better estimate.
constexpr double kFastestProbedThroughput = 400e6;

// The times of an interrupted exact start do not continue in a new session, and the peers may differ in how
// many they have seen.
void forget_unfinished_timing(ExchangePlan& plan) {
  if (plan.is_final) return;
  plan.measured.steps.clear();
  if (!plan.choices.blocks) plan.measured.overlap.times = {};
  plan.choices.exact_steps.reset();
  plan.choices.exact_bf16 = false;
}

// For a run whose rounds begin at 0 again, or have other numbers than those of the changes.
void restart_ramp(ExchangePlan& plan) {
  plan.choices.fragments = plan.latest_fragments();
  plan.changes.clear();
}

}  // namespace

Planner::Planner(SessionOptions& options, const SessionEnv& env, const Layout& layout,
                 const SessionPosition& position, DataPlane& data, PeerTracker& peers, CallChecker& calls,
                 WaitLoop& wait, Collectives& collectives, TopologyUpdater& topology, AgendaDriver& agenda,
                 std::function<Result<>(bool)> rebuild)
    : settings_(options.exchange),
      options_(options),
      env_(env),
      layout_(layout),
      position_(position),
      data_(data),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives),
      topology_(topology),
      agenda_(agenda),
      rebuild_(std::move(rebuild)) {}

Planner::~Planner() = default;

double Planner::model_size() const {
  return static_cast<double>(std::max(options_.model_size, layout_.size())) * env_.size_multiplier;
}

bool Planner::adapts_to_slow_links() const {
  if (settings_.replays_fragments()) return true;
  return options_.exchange.open.measures_links && model_size() >= kSmallestPlannedModel;
}

void Planner::attach(PlannedLoop loop) {
  loop_ = std::move(loop);
  restart_timer();
}

bool Planner::needs_proposal() const {
  const bool has_choice = adapts_to_slow_links() || settings_.open.overlap || settings_.open.hops;
  return has_choice && !peers_.roster().started && !options_.former_run;
}

Result<> Planner::connected() {
  const Roster& roster = peers_.roster();
  spans_hosts_ = has_peer_on_other_host(roster);
  if (!options_.former_run || roster.started || options_.former_plan.empty()) return {};
  GOSSAMER_TRY_ASSIGN(ExchangePlan plan, decode_plan(options_.former_plan));
  forget_unfinished_timing(plan);
  restart_ramp(plan);
  const auto guard = data_.lock();
  return apply(std::move(plan));
}

// Returns the plans of all ranks. Those of absent peers are empty.
Result<std::vector<ExchangePlan>> Planner::gather(std::string_view own) {
  GOSSAMER_TRY_ASSIGN(const auto all, collectives_.all_gather(own));
  std::vector<ExchangePlan> plans;
  for (const std::string& bytes : all) {
    GOSSAMER_TRY_ASSIGN(ExchangePlan plan, decode_plan(bytes));
    plans.push_back(std::move(plan));
  }
  return plans;
}

// Measures the links to `partners` in turn, and appends the results of all peers to `links`.
Result<> Planner::probe(const std::vector<PeerId>& partners, std::vector<ProbedLink>& links) {
  ExchangePlan own;
  for (const PeerId partner : partners) {
    GOSSAMER_TRY(collectives_.barrier());
    GOSSAMER_TRY_ASSIGN(auto link, probe_partner(env_, data_, peers_, collectives_, partner));
    if (!link) continue;
    if (env_.correct_probe) env_.correct_probe(*link);
    if (spans_hosts_ && link->throughput > kFastestProbedThroughput)
      link->throughput = std::max(link->throughput, peers_.roster().bandwidth);
    own.measured.network.links.push_back(*link);
  }
  GOSSAMER_TRY_ASSIGN(const auto all, gather(encode_plan(own)));
  for (const ExchangePlan& each : all)
    std::ranges::copy(each.measured.network.links, std::back_inserter(links));
  return {};
}

// Collective. If ranks are absent or ports are closed, the first probes may miss the only slow link.
Result<bool> Planner::connect_members(const std::vector<ProbedLink>& links) {
  std::set<PeerId> members;
  for (PeerId peer = 0; peer < peers_.size(); ++peer) members.insert(peer);
  if (connect_all(links, members)) return true;
  // Unlike the views of the peers, the result of a collective is the same on all of them.
  GOSSAMER_TRY_ASSIGN(const auto answers, collectives_.all_gather("present"));
  std::erase_if(members, [&](PeerId peer) { return answers[peer].empty(); });
  return members.empty() || connect_all(links, members);
}

// The graph of peers that cannot all reach each other has already been adapted to that.
bool Planner::can_reorder() const {
  const bool has_default_graph =
      settings_.topology.schedule == family_spec("matchings", peers_.size()).schedule &&
      topology_.saved().empty();
  return has_default_graph && !settings_.outer.active() && data_.separated().empty();
}

Result<NetworkCosts> Planner::costs_of(std::vector<ProbedLink> links, bool reorders) const {
  if (data_.separated().empty())
    return estimate_costs(settings_, data_.topology(), reorders, std::move(links), sample(), model_size());
  // The members of the current view could differ between the peers, which must all get the same costs.
  View view{.incarnations = std::vector<Incarnation>(peers_.size()), .broken = data_.separated()};
  for (const ProbedLink& link : links)
    if (link.from < peers_.size()) view.incarnations[link.from] = 1;
  for (const auto& [first, second] : view.broken) view.incarnations[first] = view.incarnations[second] = 1;
  const EffectiveGraph graph(data_.topology(), data_.traits(), view);
  return estimate_costs(settings_, graph.get(), /*can_reorder=*/false, std::move(links), sample(),
                        model_size());
}

double Planner::exact_average_seconds() const {
  if (!knows_slowest_link(plan_.measured.network.links)) return 0;
  return estimate_all_reduce(plan_.measured.network.links, peers_.size(), model_size() * sizeof(float));
}

std::shared_ptr<const Topology> Planner::graph() {
  const auto turn = peers_.exclude_background();
  if (std::exchange(graph_view_, peers_.view()) == peers_.view()) return graph_;
  // With fixed membership, the data plane has already adapted its topology to the closed ports.
  const View view = peers_.elastic() ? peers_.elastic()->view() : View::first(peers_.size());
  const bool has_planned_graph =
      !plan_.choices.order.empty() || options_.exchange.topology != settings_.topology;
  if (view.number == 0 && !has_planned_graph && data_.separated().empty() && !graph_) return nullptr;
  const auto graph = std::make_shared<const EffectiveGraph>(data_.topology(), data_.traits(), view);
  graph_ = std::shared_ptr<const Topology>(graph, &graph->get());
  return graph_;
}

// What the rendezvous says about the links. It is `probed` if only probes can tell.
OverlapFacts::Links Planner::unprobed_links() const {
  using Links = OverlapFacts::Links;
  if (!data_.separated().empty()) return Links::closed_ports;
  const Links links = links_before_probes(settings_, spans_hosts_ || env_.simulates_hosts);
  if (links != Links::one_host) return links;
  const auto regular = std::span(peers_.roster().peers).first(settings_.topology.regular_peers());
  return std::ranges::all_of(regular, &Roster::Entry::alive) ? links : Links::absent_peers;
}

Result<std::string> Planner::propose() {
  GOSSAMER_TRY_ASSIGN(const Measurements measured, measure());
  return encode_plan({.measured = measured, .choices = resolve(settings_, measured)});
}

Result<Measurements> Planner::measure() {
  Measurements measured{.overlap = {.links = unprobed_links()}};
  const bool probes_for_hops = measured.overlap.links == OverlapFacts::Links::probed;
  const bool probes_for_rest = adapts_to_slow_links() && (spans_hosts_ || env_.may_have_slow_links);
  if (!probes_for_hops && !probes_for_rest) return measured;
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  std::vector<ProbedLink> links;
  GOSSAMER_TRY_ASSIGN(const auto graph, first_probe_graph(peers_.size()));
  const std::vector<PeerId> partners = first_probe_partners(peers_.rank(), *graph);
  GOSSAMER_TRY(probe(partners, links));
  const std::vector<PeerId> remaining = remaining_probe_partners(peers_.rank(), peers_.size(), partners);
  GOSSAMER_TRY_ASSIGN(const bool are_connected, connect_members(links));
  if (!are_connected) GOSSAMER_TRY(probe(remaining, links));
  std::set<PeerId> senders;
  for (const ProbedLink& link : links) senders.insert(link.from);
  if (probes_for_rest) {
    GOSSAMER_TRY_ASSIGN(measured.network, costs_of(links, /*reorders=*/false));
  }
  if (!measured.network.links.empty()) {
    // The rendezvous does not notice if only some peers have named the default graph, so they have to agree.
    GOSSAMER_TRY_ASSIGN(const bool any_objects,
                        collectives_.any(!settings_.open.peer_order || !can_reorder()));
    if (are_connected && peers_.size() <= kMaxFullyProbedPeers) GOSSAMER_TRY(probe(remaining, links));
    GOSSAMER_TRY_ASSIGN(measured.network, costs_of(links, !any_objects));
  }
  GOSSAMER_TRY(wait_.for_delivery());
  data_.reset_traffic();  // statistics cover only the traffic of training

  // Only the links that all peers have gathered give them the same answer.
  const bool lacks_peers = peers_.is_elastic() && senders.size() < peers_.size();
  measured.lacks_peers = probes_for_rest && lacks_peers;
  if (probes_for_hops && lacks_peers) {
    measured.overlap.links = OverlapFacts::Links::absent_peers;
  } else if (probes_for_hops) {
    GOSSAMER_TRY_ASSIGN(measured.overlap,
                        estimate_hops(settings_, measured.network.best_order, links, sample(), model_size()));
  }
  return measured;
}

Result<> Planner::order_collectives(std::string_view proposal) {
  GOSSAMER_TRY_ASSIGN(const ExchangePlan plan, decode_plan(proposal));
  order_collectives(plan.measured.network);
  return {};
}

void Planner::order_collectives(const NetworkCosts& network) {
  // Another order might lack a ring that avoids the closed ports.
  if (data_.separated().empty()) collectives_.set_order(best_ring_order(network.links, peers_.size()));
}

Result<> Planner::adopt(std::string_view proposal) {
  GOSSAMER_TRY_ASSIGN(ExchangePlan plan, decode_plan(proposal));
  if (plan.empty() && !plan.has_probes() && plan_.empty()) return {};
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  const bool rebuilds = needs_new_mixers(plan.choices);
  GOSSAMER_TRY(install(std::move(plan)));
  if (!rebuilds) return {};
  const auto guard = data_.lock();
  data_.start_mixers();
  return data_.stream().finish();
}

// Collective. If the order or the fragments change, the mixers are new and have not been started.
Result<> Planner::install(ExchangePlan plan) {
  {
    const auto guard = data_.lock();
    GOSSAMER_TRY(apply(std::move(plan)));
  }
  GOSSAMER_TRY(collectives_.barrier());  // no peer may start a round with one that still has the old settings
  restart_timer();
  return {};
}

bool Planner::changes_hops(const PlanChoices& choices) const {
  const bool blocks = choices.blocks.value_or(false);
  if (blocks != plan_.choices.blocks.value_or(false) && (settings_.open.overlap || settings_.open.hops))
    return true;
  return choices.keeps_first_rule != plan_.choices.keeps_first_rule &&
         damps_updates(apply_choices(settings_, choices)) != damps_updates(options_.exchange);
}

bool Planner::needs_new_mixers(const PlanChoices& choices) const {
  return changes_hops(choices) || choices.order != plan_.choices.order ||
         choices.max_fragments != plan_.choices.max_fragments ||
         (settings_.open.fragments && choices.fragments != plan_.choices.fragments);
}

// This peer's part of install(). Requires the engine's lock.
Result<> Planner::apply(ExchangePlan plan) {
  if (settings_.replays_fragments()) {  // whatever an earlier job has chosen
    const PlanChoices replayed = resolve(settings_, {});
    plan.choices.fragments = replayed.fragments;
    plan.choices.max_fragments = replayed.max_fragments;
  }
  GOSSAMER_TRY(check_plan(settings_, plan));
  const bool rebuilds = needs_new_mixers(plan.choices);
  const bool has_other_hops = changes_hops(plan.choices);
  const ExchangeOptions planned = apply_choices(settings_, plan.choices);
  const TopologySpec unordered = with_chosen_hops(settings_, plan.choices.blocks.value_or(false)).topology;
  const bool has_other_graph = unordered != options_.exchange.topology && topology_.saved().empty();
  if (plan.choices.order != plan_.choices.order || has_other_graph) {
    GOSSAMER_TRY_ASSIGN(std::shared_ptr<const Topology> graph, make_topology(planned.topology));
    GOSSAMER_TRY(topology_.set_initial(std::move(graph)));
    graph_view_.reset();
  }
  plan_ = std::move(plan);

  LinkFacts links = link_facts(settings_, plan_.measured, peers_.size());
  order_collectives(plan_.measured.network);
  ExchangeOptions& exchange = options_.exchange;
  exchange.network.slow_link = links.has_slow_link || settings_.network.slow_link;
  exchange.network.uplinks = std::move(links.uplinks);
  exchange.topology = unordered;
  exchange.overlap = planned.overlap;
  exchange.mixing = planned.mixing;
  exchange.open = planned.open;
  exchange.keeps_first_rule = planned.keeps_first_rule;
  exchange.exact_dtype = planned.exact_dtype;
  exchange.synchronization = planned.synchronization;
  if (plan_.choices.max_fragments) {
    if (!history_) history_ = std::make_shared<FragmentHistory>();
    start_following();
    use_fragments();
  } else {
    history_.reset();
    tuner_.reset();
    async_tuner_.reset();
    decided_.clear();
  }
  exchange.fragment_history = history_;
  if (plan_.choices.blocks) data_.hold_memory(0);
  if (rebuilds) return rebuild_(has_other_hops);
  return {};
}

// Prepares the source of further changes.
void Planner::start_following() {
  const ExchangeOptions& exchange = options_.exchange;
  decided_ = plan_.changes;
  if (settings_.replays_fragments()) {
    decided_ = replayed_changes(settings_);
  } else if (is_asynchronous()) {
    if (!async_tuner_)
      async_tuner_ = std::make_unique<AsyncFragmentTuner>(exchange, *env_.clock, data_, wait_);
  } else {
    if (!tuner_ && options_.leads_node)
      tuner_ = std::make_unique<FragmentTuner>(exchange, *env_.clock, data_, peers_, wait_, agenda_);
    // An elastic run starts without changes, and the donor of a joining peer may know one that gets lost.
    if (!peers_.is_elastic()) restored_ = plan_.changes;
  }
}

// On the leader of a node: makes `decided_` final up to and including `round`.
Result<> Planner::await_agenda(Round round) {
  if (!tuner_) return {};
  GOSSAMER_TRY(agenda_.await_round(round));
  read_agenda();
  return {};
}

void Planner::read_agenda() {
  decided_ = restored_;
  for (const FragmentChange& change : entries_of<FragmentChange>(agenda_.entries()))
    if (decided_.empty() || decided_.back().round < change.round) decided_.push_back(change);
}

// Passes the plan's changes on to the engine and the update rule. Requires the engine's lock.
void Planner::use_fragments() {
  *history_ = {plan_.choices.fragments, *plan_.choices.max_fragments, plan_.changes};
  options_.exchange.synchronization.fragments = plan_.latest_fragments();
}

// A job that resumes on one host keeps the saved number, so that its result does not depend on timing.
bool Planner::keeps_measuring() const {
  return history_ && schedule().local_steps == 1 &&
         (env_.may_have_slow_links || has_peer_on_other_host(peers_.roster()));
}

void Planner::end_computation(void* stream) {
  constexpr std::chrono::microseconds kPollInterval(100);
  if (data_.stream().kind() == MemoryKind::host || !tuner_ || !tuner_->times_step()) return;
  while (static_cast<DeviceStream&>(data_.stream()).is_busy(stream))
    std::this_thread::sleep_for(kPollInterval);
}

Result<> Planner::end_gossip_step(const Stability& stability) {
  if (data_.holds_memory()) {  // the job has had no exact step in which to choose its hops
    const auto guard = data_.lock();
    data_.hold_memory(0);
  }
  if (keeps_measuring()) {
    double latency = plan_.measured.network.exchange.latency;
    if (!plan_.has_links()) latency = data_.traits().hops * seconds(peers_.roster().round_trip) / 2;
    own_distance_ = stability.monitor().relative_distance();
    // Fragments would end the remedies of an unstable run.
    if (stability.remedy() != Stabilizer::Remedy::none || std::isnan(own_distance_)) own_distance_ = HUGE_VAL;
    if (tuner_) tuner_->end_step(latency, std::max(own_distance_, node_distance_));
    if (async_tuner_) {
      if (const std::optional<FragmentChange> change = async_tuner_->end_step(latency, own_distance_)) {
        decided_ = plan_.changes;  // a program that has gone back to a checkpoint repeats its rounds
        decided_.push_back(*change);
      }
    }
  }
  return prepare_round();
}

Result<> Planner::prepare_round() {
  if (!history_) return {};
  const Round round = data_.lock()->next_round();
  GOSSAMER_TRY(await_agenda(round));
  // Later changes have not reached all members yet, so they do not belong in a checkpoint.
  const std::span due(decided_.begin(),
                      std::ranges::upper_bound(decided_, round, {}, &FragmentChange::round));
  if (std::ranges::equal(due, plan_.changes)) return {};
  for (const FragmentChange& change : due)
    if (change.count > history_->limit)
      return fail(Errc::corrupt, "a peer has chosen more fragments than the plan allows");
  {
    const auto guard = data_.lock();
    plan_.changes.assign(due.begin(), due.end());
    use_fragments();
  }
  if (options_.log && options_.leads_node && !due.empty() && due.back().round == round)
    options_.log->info("step {}: the number of fragments is now {}, because {}", position_.job_step(),
                       due.back().count, explain_change(due.back()));
  return {};
}

bool Planner::follows_agenda() const {
  return history_ && !is_asynchronous() && !settings_.replays_fragments();
}

Result<> Planner::follow_node(std::span<const SliceReport> reports) {
  // The processes of a node that has formed the run again continue from their own last plans.
  for (const SliceReport& report : reports)
    if (report.first_fragments != plan_.choices.fragments)
      return fail(Errc::invalid_argument,
                  "the run failed while it was changing its fragments; start it again");
  node_distance_ = std::ranges::max(reports, {}, &SliceReport::distance).distance;
  if (options_.leads_node) return {};
  const auto turn = peers_.exclude_background();
  read_agenda();
  return prepare_round();
}

Result<> Planner::stop_changes() {
  if (!tuner_) return {};
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(await_agenda(std::numeric_limits<Round>::max()));
  agenda_.refuse_fragments();
  return {};
}

Result<bool> Planner::keep_whole_exchanges() {
  if (has_gossip_fragments(options_.exchange)) return false;
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(await_agenda(std::numeric_limits<Round>::max()));
  if (decided_ != plan_.changes) return false;
  GOSSAMER_TRY(stop_changes());
  return true;
}

FragmentSchedule Planner::fragments() const { return fragment_schedule(options_.exchange); }

std::uint32_t Planner::common_fragments() const {
  if (history_ && is_asynchronous()) return history_->limit;
  return schedule().fragments;
}

// Those on which end_exact_start() would choose the hops.
Measurements Planner::final_measurements() const {
  using Links = OverlapFacts::Links;
  Measurements measured = plan_.measured;
  OverlapFacts& facts = measured.overlap;
  if (!awaits_overlap()) return measured;
  if (lacks_step_times(settings_, measured)) facts.links = Links::unknown;
  if (!topology_.saved().empty() || schedule().local_steps > 1) facts.links = Links::other_rounds;
  return measured;
}

// What end_exact_start() would install. The script's own changes during the exact start take precedence.
PlanChoices Planner::final_choices() const {
  const std::optional<bool> blocks =
      awaits_overlap() ? choose_blocking(settings_, final_measurements()) : plan_.choices.blocks;
  // Without the links, the other choices stay as they are.
  if (!plan_.has_links()) return with_overlap(plan_.choices, blocks);
  PlanChoices choices = with_overlap(resolve_for_slow_links(settings_, plan_.measured), blocks);
  choices.keeps_first_rule = plan_.choices.keeps_first_rule;
  if (!topology_.saved().empty()) choices.order = plan_.choices.order;
  if (schedule().local_steps > 1) {
    choices.fragments = 1;
    choices.max_fragments.reset();
  }
  return choices;
}

bool Planner::is_pending_at(std::uint64_t step) const {
  if (plan_.is_final || step >= schedule().exact_steps) return false;
  if (awaits_overlap()) return true;
  return plan_.has_links() &&
         (needs_timed_step(settings_, plan_.measured) || needs_new_mixers(final_choices()));
}

bool Planner::is_pending() const { return is_pending_at(position_.step); }

bool Planner::transfers_may_be_slow() const {
  if (options_.exchange.network.slow_link || plan_.has_links()) return true;
  if (settings_.open.measures_links || model_size() < kSmallestPlannedModel) return false;
  return env_.may_have_slow_links || has_peer_on_other_host(peers_.roster());
}

bool Planner::awaits_overlap() const { return settings_.open.overlap && !plan_.choices.blocks; }

bool Planner::times_links() const { return is_pending() && needs_timed_step(settings_, plan_.measured); }

bool Planner::times_overlap() const {
  const OverlapFacts& facts = plan_.measured.overlap;
  return awaits_overlap() && facts.links == OverlapFacts::Links::probed &&
         facts.times.steps < StepTimes::kEnoughSteps;
}

bool Planner::times_steps() const { return times_links() || (is_pending() && times_overlap()); }

bool Planner::can_gossip_within_step() const {
  // A peer that has joined needs the end of an exact step, at which it copies a member's model.
  return loop_.model && !peers_.roster().started && settings_.overlap != Overlap::layerwise;
}

void Planner::restart_timer() {
  if (loop_.compute_clock) timer_started_ = loop_.compute_clock();
}

Result<std::optional<double>> Planner::time_step() {
  // The first steps of a peer that has joined are unusually slow.
  if (!times_steps() || !loop_.share_time || peers_.roster().started || last_timed_step_ == position_.step)
    return std::optional<double>();
  last_timed_step_ = position_.step;
  {
    const auto guard = data_.lock();
    GOSSAMER_TRY(data_.stream().finish());  // the rest of a GPU's backward pass is computation too
  }
  const Duration computed = std::max(loop_.compute_clock() - timer_started_, Duration::zero());
  GOSSAMER_TRY_ASSIGN(const double shared, loop_.share_time(seconds(computed)));
  restart_timer();
  const StepTimes& times = plan_.measured.overlap.times;
  // New shares may make another peer the slowest, which is no sign of random times.
  if (shares_ != nullptr && shares_->at(position_.step).step == position_.step)
    std::ranges::fill(own_seconds_, times.slowest_of_means);
  if (times.steps >= StepTimes::kUnusualSteps) own_seconds_.push_back(shared);
  return std::optional(shared);
}

double Planner::mean_step_seconds() const {
  if (own_seconds_.empty()) return 0;
  return std::reduce(own_seconds_.begin(), own_seconds_.end()) / static_cast<double>(own_seconds_.size());
}

Result<bool> Planner::add_step(double seconds, double mean_seconds, bool can_gossip) {
  if (!times_steps()) return false;
  const bool adds_to_links = times_links();
  if (times_overlap()) {
    const auto guard = data_.lock();
    plan_.measured.overlap.times.add(seconds, mean_seconds);
  }
  if (!adds_to_links) return false;
  ExchangePlan plan = plan_;
  plan.measured.steps.push_back({position_.step, seconds, can_gossip});
  const PlanChoices choices = resolve(settings_, plan.measured);
  const bool has_new_type = choices.exact_bf16 != plan.choices.exact_bf16;
  plan.choices.exact_steps = choices.exact_steps;
  plan.choices.exact_bf16 = choices.exact_bf16;
  const auto guard = data_.lock();
  GOSSAMER_TRY(apply(std::move(plan)));
  return has_new_type;
}

Result<> Planner::end_exact_start() {
  // A program that sets its step back repeats the exact start, but the fragments are fixed by then.
  if (!(plan_.has_links() || awaits_overlap()) || plan_.is_final || data_.stats().next_round > 0) return {};
  ExchangePlan plan = plan_;
  plan.measured = final_measurements();
  plan.choices = final_choices();
  plan.is_final = true;
  if (!needs_new_mixers(plan.choices)) {
    const auto guard = data_.lock();
    return apply(std::move(plan));
  }
  const CallChecker::Scope call(calls_, kPlanningCall);
  return install(std::move(plan));
}

Result<> Planner::receive(std::string_view bytes, std::uint64_t step) {
  GOSSAMER_TRY_ASSIGN(ExchangePlan plan, decode_plan(bytes));
  received_step_ = step;
  if (is_asynchronous()) restart_ramp(plan);
  if (plan.empty() && !plan.has_probes() && plan_.empty()) return {};
  return apply(std::move(plan));
}

Result<> Planner::admitted(std::uint64_t step) {
  if (!is_pending_at(received_step_)) {
    const bool missed_end = received_step_ < schedule().exact_steps && step >= schedule().exact_steps;
    if (missed_end && plan_.has_links()) plan_.is_final = true;
    return {};
  }
  const bool missed_time =
      step > received_step_ && (needs_timed_step(settings_, plan_.measured) || times_overlap());
  if (!missed_time && step < schedule().exact_steps) return {};
  return fail(Errc::evicted, "the members completed their plan while this peer was joining");
}

std::string Planner::encoded() const { return encode_plan(plan_); }

std::string Planner::describe(const LabelPeer& label) const {
  return plan_table(settings_, plan_, data_.topology(), label, shares_);
}

void Planner::save(const StateWriter& to) const {
  ExchangePlan saved = plan_;
  saved.measured.network = {};
  // A later job may leave the overlap to its plan even if this one has not.
  const ExchangeOptions& used = options_.exchange;
  const bool has_hops = used.tuned && find_algorithm(used.algorithm)->tuned->adapts_to_peers;
  if (has_hops && !(awaits_overlap() && is_pending()))
    saved.choices.blocks = used.overlap == Overlap::none && !saved.choices.max_fragments;
  to.text("plan", encode_plan(saved));
  to.text(kRuleRecord, "");
}

Result<> Planner::restore(const StateReader& from, std::optional<bool> state_blocks) {
  GOSSAMER_TRY_ASSIGN(const std::string bytes, from.text("plan"));
  if (!settings_.tuned || position_.mixers_used || peers_.roster().started) return {};
  GOSSAMER_TRY_ASSIGN(ExchangePlan own, decode_plan(bytes));
  if (!from.contains(kRuleRecord)) own.choices.keeps_first_rule = true;
  const auto turn = peers_.exclude_background();
  const CallChecker::Scope call(calls_, kPlanningCall);
  // Peers that have saved on their own may have done so before and after the plan was complete.
  GOSSAMER_TRY_ASSIGN(const auto all, gather(encode_plan(own)));
  ExchangePlan plan = std::ranges::max(
      all, {}, [](const ExchangePlan& each) { return std::pair(each.is_final, !each.empty()); });
  const StepTimes times = plan.choices.blocks ? StepTimes() : plan.measured.overlap.times.after_resume();
  if (plan.empty() && plan_.empty() && times.steps == 0) return {};

  if (!adapts_to_slow_links())
    plan = {.choices = {.blocks = plan.choices.blocks, .keeps_first_rule = plan.choices.keeps_first_rule}};
  std::optional<bool> blocks = settings_.open.overlap ? plan.choices.blocks : plan_.choices.blocks;
  const bool keeps_hops = plan.choices.keeps_first_rule || !data_.separated().empty();
  if (keeps_hops && (settings_.open.overlap || settings_.open.hops)) blocks = false;
  if (state_blocks && *state_blocks != blocks.value_or(false)) blocks = state_blocks;
  plan.choices.blocks = blocks;
  forget_unfinished_timing(plan);
  plan.measured.overlap = plan_.measured.overlap;
  plan.measured.overlap.times = times;
  plan.measured.network = plan_.measured.network;
  plan.measured.lacks_peers = plan_.measured.lacks_peers;
  if (peers_.is_elastic() || is_asynchronous() || !settings_.open.fragments) restart_ramp(plan);
  if (!settings_.open.fragments) plan.choices.max_fragments.reset();
  // No saved state of an elastic run depends on the chunks.
  if (peers_.is_elastic() && plan_.choices.max_fragments)
    plan.choices.max_fragments = std::max(*plan_.choices.max_fragments, plan.choices.fragments);
  // The saved state belongs to the edges of the saved order. That order therefore also stays if the config
  // names the default graph, as a resolved config does. An elastic run saves no such state, and its machines
  // may have other ranks now.
  std::vector<PeerId>& order = plan.choices.order;
  const bool has_other_peers = !order.empty() && order.size() != peers_.size();
  if (!can_reorder())
    order = plan_.choices.order;
  else if (peers_.is_elastic() || has_other_peers)
    order = resolve(settings_, plan.measured).order;
  plan.choices = with_overlap(std::move(plan.choices), blocks);
  return install(std::move(plan));
}

Result<> Planner::start_anew() {
  if (position_.mixers_used || peers_.roster().started) return {};
  ExchangePlan plan = plan_;
  if (awaits_overlap()) plan.choices = with_overlap(plan.choices, choose_blocking(settings_, plan.measured));
  if (plan_.has_links()) plan.choices.order = final_choices().order;
  restart_ramp(plan);
  if (!needs_new_mixers(plan.choices) && plan_.changes.empty()) return {};
  return adopt(encode_plan(plan));
}

}  // namespace gossamer
