// Measures a run's links and computation, lets the peers agree on the results, and installs what resolve()
// (runtime/plan/plan.h) makes of them. It holds the session's only plan.
//
// A choice is installed at a moment that all members share:
// - Before the first step, a provisional order of the peers, and the hops if they need no measurement.
// - Before the first transfer of each timed step, the length and the type of the exact start.
// - When the exact start ends, the hops, the order and the fragments, which need new mixers.
// - At later rounds, other numbers of fragments (fragment_tuner.h). Synchronous members take them from
//   their agenda, unless the settings replay those of an earlier run.
//
// The sessions of a node must have the same plan too, so the Worker passes values between its processes:
//
//   planner.attach(loop);                // after ExchangeSession::start()
//   if (planner.needs_proposal()) planner.adopt(leader's planner.propose());
//   ...                                  // after each step:
//   if (planner.follows_agenda()) planner.follow_node(every process's planner.report_to_node());
//
// Without these calls, the session runs as configured. A joining peer receives the plan with the training
// state.
//
// Obtain it from ExchangeSession::planner(). Not thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/layout.h"
#include "base/state_archive.h"
#include "gossip/fragment_schedule.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/plan/plan_table.h"

namespace gossamer {

class AgendaDriver;
class AsyncFragmentTuner;
class CallChecker;
class Collectives;
class DataPlane;
class FragmentTuner;
class PeerTracker;
class Stability;
class TopologyUpdater;
class WaitLoop;
struct SessionEnv;

// What the planner needs from the training loop in the middle of a step.
struct PlannedLoop {
  // Reads a clock that runs only while this process computes its steps.
  std::function<Time()> compute_clock;
  // Collective in the node. Takes this process's seconds of computation, and returns those of the peer.
  std::function<Result<double>(double)> share_time;
  // Returns the session's vector of the model. If this is null, gossip begins only between steps.
  std::function<Vector()> model;
};

// What a process tells the others of its node about its slice of the model.
struct SliceReport {
  double distance = 0;                // as in BlockReport, but the current one
  std::uint32_t first_fragments = 1;  // their number until the first change
};

class Planner {
 public:
  // The references must outlive this object. It writes its choices to `options`, and then calls `rebuild`
  // with the argument of DataPlane::rebuild_mixers() if they need that.
  Planner(SessionOptions& options, const SessionEnv& env, const Layout& layout,
          const SessionPosition& position, DataPlane& data, PeerTracker& peers, CallChecker& calls,
          WaitLoop& wait, Collectives& collectives, TopologyUpdater& topology, AgendaDriver& agenda,
          std::function<Result<>(bool)> rebuild);
  ~Planner();
  Planner(const Planner&) = delete;
  Planner& operator=(const Planner&) = delete;

  void attach(PlannedLoop loop);
  // Whether this peer begins a job whose settings and model size allow a plan.
  bool needs_proposal() const;
  // Whether that plan covers more than the hops.
  bool adapts_to_slow_links() const;
  // Collective. Measures the links, unless all peers are on one host, and returns an encoded plan.
  Result<std::string> propose();
  // Makes the broadcast of ExchangeSession::start() follow a proposal that precedes it. Errors: corrupt.
  Result<> order_collectives(std::string_view proposal);
  // Collective, before the first step. Errors: corrupt.
  Result<> adopt(std::string_view proposal);

  // Whether the fragments change as the agenda says. The processes of a node apply one update rule, which
  // depends on the fragments, so they must then exchange their reports after each step.
  bool follows_agenda() const;
  SliceReport report_to_node() const { return {own_distance_, plan_.choices.fragments}; }
  // Takes these reports before the next round, and after the leader's agenda has reached this process.
  // Errors: corrupt; invalid_argument if the processes have different plans.
  Result<> follow_node(std::span<const SliceReport> reports);
  // Waits for the outcome of an agreement in progress, and refuses all further changes.
  Result<> stop_changes();

  // The session's options without any choices.
  const ExchangeOptions& settings() const { return settings_; }
  // The measurements and choices so far.
  const ExchangePlan& plan() const { return plan_; }
  // The fragments that the rounds exchange.
  FragmentSchedule fragments() const;
  // A number of fragments that is equal on all peers. Asynchronous peers choose their own, so it is their
  // limit.
  std::uint32_t common_fragments() const;
  // Whether the plan is waiting for the time of the computation.
  bool times_steps() const;
  // Whether the rest of the exact start may still change the choices.
  bool is_pending() const;
  // Whether sending the model may take long. Only tuned presets measure their links. For the others, that
  // applies whenever a peer is on another host.
  bool transfers_may_be_slow() const;
  // The predicted time of one exact average of the whole model. 0 unless knows_slowest_link().
  double exact_average_seconds() const;
  // The graph on which the members mix: in the plan's order, and without absent ranks and broken links. Null
  // if none of these applies. Each new graph has a new owner, and may be used only while this object exists.
  std::shared_ptr<const Topology> graph();
  // Empty if the plan has neither measurements nor choices.
  std::string encoded() const;
  // Adds `shares`, which must outlive this object, to describe().
  void show_shares(const ShareHistory& shares) { shares_ = &shares; }
  // See plan_table().
  std::string describe(const LabelPeer& label) const;

  // Writes the plan for a checkpoint.
  void save(const StateWriter& to) const;
  // Collective. Replaces this job's choices with the saved ones, unless training has begun. The caller must
  // then load or reset the algorithm state. `state_blocks` is given if that state suits only one kind of
  // hops. Errors: corrupt.
  Result<> restore(const StateReader& from, std::optional<bool> state_blocks);
  // Collective, after restore(), if no saved state is going to be loaded. Orders the peers for their new
  // links, and begins a new ramp to the last number of fragments.
  Result<> start_anew();

  // For the session and its components only.

  // Call once the data plane is open.
  Result<> connected();
  // Call before each transfer of an exact step. If times_steps(), the first call of a step is collective in
  // the node, and returns this peer's TimedStep::seconds.
  Result<std::optional<double>> time_step();
  // The mean of those results, apart from StepTimes::kUnusualSteps, or 0 if there are no others.
  double mean_step_seconds() const;
  // Takes the largest results of all peers for the current step, which may shorten the exact start. Returns
  // whether it has chosen another type for the gradients.
  Result<bool> add_step(double seconds, double mean_seconds, bool can_gossip);
  bool may_end_exact_start() const { return settings_.open.exact_steps && times_links(); }
  // Whether this peer could begin to gossip between a backward pass and its update.
  bool can_gossip_within_step() const;
  // REQUIRES: can_gossip_within_step().
  Vector current_model() const { return loop_.model(); }
  // Collective, after the last exact step. Chooses the hops and the fragments. The caller then starts the
  // mixers.
  Result<> end_exact_start();
  // On a joining peer: adopts the plan that accompanies the state of `step`. Requires the engine's lock.
  Result<> receive(std::string_view plan, std::uint64_t step);
  // Call on a joining peer once it is a member.
  // Errors: evicted if the members may have changed their plan between that state and this peer's admission
  // at `step`. The peer must then join again.
  Result<> admitted(std::uint64_t step);
  // Call before a step waits for its exchange, with the stream of the caller's vector. If the step is being
  // timed, waits for that stream, so that a GPU's computation does not count as time on the network.
  void end_computation(void* stream);
  // Call after the round of a step has begun. Includes prepare_round().
  Result<> end_gossip_step(const Stability& stability);
  // Installs the fragments of the next round. Call it before anything depends on them. It waits only if the
  // members are still agreeing on a change, or if this peer has just joined.
  Result<> prepare_round();
  // Keeps the number of fragments at 1 for good, and returns true, unless the run has chosen more. Peers that
  // call this at the same step get the same result.
  Result<bool> keep_whole_exchanges();

 private:
  double model_size() const;
  OverlapFacts::Links unprobed_links() const;
  Result<Measurements> measure();
  const Layout& sample() const { return settings_.emulated_model ? *settings_.emulated_model : layout_; }
  bool awaits_overlap() const;
  bool times_links() const;
  bool times_overlap() const;
  bool changes_hops(const PlanChoices& choices) const;
  Result<bool> connect_members(const std::vector<ProbedLink>& links);
  bool can_reorder() const;
  Result<std::vector<ExchangePlan>> gather(std::string_view own);
  Result<> probe(const std::vector<PeerId>& partners, std::vector<ProbedLink>& links);
  Result<> install(ExchangePlan plan);
  Result<> apply(ExchangePlan plan);
  void order_collectives(const NetworkCosts& network);
  Result<NetworkCosts> costs_of(std::vector<ProbedLink> links, bool reorders) const;
  Measurements final_measurements() const;
  PlanChoices final_choices() const;
  bool needs_new_mixers(const PlanChoices& choices) const;
  bool is_pending_at(std::uint64_t step) const;
  void restart_timer();
  SynchronizationOptions schedule() const { return position_.schedule(options_.exchange.synchronization); }
  bool is_asynchronous() const { return settings_.synchronization.mode == Synchronization::async; }
  void start_following();
  Result<> await_agenda(Round round);
  void read_agenda();
  void use_fragments();
  bool keeps_measuring() const;

  const ExchangeOptions settings_;  // without the choices
  SessionOptions& options_;
  const SessionEnv& env_;
  const Layout& layout_;
  const SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  CallChecker& calls_;
  WaitLoop& wait_;
  Collectives& collectives_;
  TopologyUpdater& topology_;
  AgendaDriver& agenda_;
  const std::function<Result<>(bool)> rebuild_;
  PlannedLoop loop_;

  ExchangePlan plan_;
  const ShareHistory* shares_ = nullptr;
  // It exists if the fragments may change. The engine and the mixers read it.
  std::shared_ptr<FragmentHistory> history_;
  // At most one of these exists. A replay has neither, and nor has a session that follows its node's leader.
  std::unique_ptr<FragmentTuner> tuner_;
  std::unique_ptr<AsyncFragmentTuner> async_tuner_;
  std::vector<FragmentChange> decided_;   // including future changes
  std::vector<FragmentChange> restored_;  // the first of those, which precede the agenda of this session
  // As in BlockReport: that of this process's slice, and the largest in its node after the previous step.
  double own_distance_ = 0;
  double node_distance_ = 0;
  std::shared_ptr<const Topology> graph_;    // see graph()
  std::optional<std::uint32_t> graph_view_;  // the number of the view to which it belongs
  bool spans_hosts_ = false;                 // at the rendezvous
  std::uint64_t received_step_ = 0;          // see receive()
  Time timer_started_;                       // by PlannedLoop::compute_clock
  std::optional<std::uint64_t> last_timed_step_;
  std::vector<double> own_seconds_;  // see mean_step_seconds()
};

}  // namespace gossamer
