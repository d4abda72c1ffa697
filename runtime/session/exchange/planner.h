// Measures a run's links and computation, and applies the resulting plan (run_plan.h) to the session.
//
// All members must have the same plan, as must the sessions of a node. The Worker therefore passes values
// between the processes of its node:
//
//   if (planner.needs_proposal())        // after ExchangeSession::start()
//     planner.adopt(leader's planner.propose());
//   if (planner.times_steps())           // before each ExchangeSession::exchange()
//     planner.set_compute_seconds(the node's smallest planner.time_step());
//
// The session completes the plan at the end of the exact start. A joining peer receives it with the training
// state. Without these calls, the session runs as configured.
//
// Obtain it from ExchangeSession::planner(). Not thread-safe.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "runtime/session/data_plane/position.h"
#include "runtime/session/exchange/run_plan.h"

namespace gossamer {

class CallChecker;
class Collectives;
class DataPlane;
class PeerTracker;
class TopologyUpdater;
class WaitLoop;
struct SessionWorld;

class Planner {
 public:
  // The references must outlive this object. It writes its choices to `options` and `schedule`.
  Planner(SessionOptions& options, SynchronizationOptions& schedule, const SessionWorld& world,
          const Layout& layout, const SessionPosition& position, DataPlane& data, PeerTracker& peers,
          CallChecker& calls, WaitLoop& wait, Collectives& collectives, TopologyUpdater& topology);
  Planner(const Planner&) = delete;
  Planner& operator=(const Planner&) = delete;

  // Whether this peer begins a job whose settings and model size allow a plan.
  bool needs_proposal() const;
  // Collective. Measures the links, unless all peers are on one host, and returns an encoded plan.
  Result<std::string> propose();
  // Collective, before the first step. Errors: corrupt.
  Result<> adopt(std::string_view proposal);

  // Whether the plan is waiting for the time of the computation.
  bool times_steps() const;
  // Call once per step. Returns the seconds of the shortest step so far, without its waits for other peers.
  double time_step();
  // Sets this peer's contribution to RunPlan::compute_seconds.
  void set_compute_seconds(double seconds) { own_compute_seconds_ = seconds; }

  // The measurements and choices so far.
  const RunPlan& plan() const { return plan_; }
  // Whether the end of the exact start has yet to complete the plan.
  bool awaits_fragments() const;
  // Whether sending the model may take long. Only the default algorithm measures its links. For the others,
  // that applies whenever a peer is on another host.
  bool transfers_may_be_slow() const;
  // The graph with the peers in the plan's order, or null if the plan has never moved them.
  const std::shared_ptr<const Topology>& graph() const { return graph_; }
  // These are empty if the run has no plan.
  std::string encoded() const;
  std::string describe(const std::function<std::string(PeerId)>& label) const;  // see describe_plan()

  // Writes the plan for a checkpoint, or nothing if there is none.
  void save(Writer& to) const;
  // Collective. Replaces this job's choices with the saved ones, unless training has begun. The caller must
  // then load or reset the algorithm state. Errors: corrupt.
  Result<> restore(Reader& from);

  // For the session and its components only.

  // Call once the data plane is open.
  Result<> connected();
  // Collective, after the last exact step. Chooses the fragments. The caller then starts the mixers.
  Result<> end_exact_start();
  // On a joining peer: adopts the plan that accompanies the state of `step`. Requires the engine's lock.
  Result<> receive(std::string_view plan, std::uint64_t step);
  // Errors: evicted if the members have chosen their fragments between that state and this peer's admission
  // at `step`. The peer must then join again.
  Result<> check_admission(std::uint64_t step) const;

 private:
  double model_size() const;
  bool is_enabled() const;
  bool can_reorder() const;
  Result<std::vector<RunPlan>> gather(std::string_view own);
  Result<> probe(const std::vector<PeerId>& partners, std::vector<ProbedLink>& links);
  Result<> install(RunPlan plan);
  Result<> apply(RunPlan plan);
  Result<> apply_order();

  SessionOptions& options_;
  SynchronizationOptions& schedule_;
  const SessionWorld& world_;
  const Layout& layout_;
  const SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  CallChecker& calls_;
  WaitLoop& wait_;
  Collectives& collectives_;
  TopologyUpdater& topology_;
  const std::uint64_t configured_exact_steps_;

  RunPlan plan_;
  std::shared_ptr<const Topology> graph_;
  bool spans_hosts_ = false;         // at the rendezvous
  std::uint64_t received_step_ = 0;  // see receive()
  Time step_began_;
  Duration waited_before_step_{};
  Duration shortest_step_ = Duration::max();
  std::optional<double> own_compute_seconds_;
};

}  // namespace gossamer
