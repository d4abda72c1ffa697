// Decides which runs can advance in lockstep.
#include <fmt/format.h>

#include <algorithm>
#include <string_view>

#include "gossip/algorithms.h"
#include "runtime/config/composition.h"
#include "simulator/lockstep/connections.h"
#include "simulator/lockstep/lockstep.h"
#include "simulator/predicted_plan.h"
#include "topologies/topology_spec.h"

namespace gossamer::sim {
namespace {

bool has_test_hooks(const SimulationSetup& setup) {
  return setup.verify_replicas || !setup.disks.empty() || !setup.export_faults.empty() || setup.wrap ||
         setup.observer != nullptr;
}

// A step must consist of a computation, and of at most one exchange, which all peers complete.
std::string_view obstacle_in_exchange(const RunConfig& run) {
  const SynchronizationOptions& schedule = run.synchronization;
  if (schedule.mode != Synchronization::sync) return "is not synchronous";
  if (run.membership.mode != MembershipMode::fixed) return "is elastic";
  if (run.topology.peers < 2) return "has only one peer";
  if (schedule.backup_workers > 0) return "has backup workers";
  if (schedule.fragments > 1 || !run.replayed_fragments.empty()) return "exchanges fragments";
  if (run.overlap != Overlap::none && run.overlap != Overlap::delayed)
    return "overlaps its exchanges with its backward pass";
  return {};
}

// Nothing but the rounds and the update rule's statistics may pass between the peers.
std::string_view obstacle_in_training(const RunConfig& run) {
  const TrainerOptions& training = run.trainer;
  if (run.balance.enabled()) return "balances its batches";
  if (run.mixing.optimizer_state_every > 0) return "averages the optimizer's state";
  if (training.adapt_every > 0) return "adapts its local steps";
  if (training.time > Duration::zero()) return "has a time limit";
  if (!training.start_from.empty()) return "starts from a checkpoint";
  return {};
}

// What a StepClock does not model.
std::string_view obstacle_in_network(const NetworkOptions& network) {
  if (network.has_lossy_link()) return "lossy links";
  if (!network.in_order) return "links that reorder messages";
  if (network.puts_in_flight_max < NetworkOptions().puts_in_flight_max) return "few puts in flight";
  if (network.clock_drift > 0) return "drifting clocks";
  if (!network.changes.empty()) return "speeds that change";
  if (network.parameters > 0) return "an emulated model";
  if (network.per_message > Duration::zero()) return "a cost per message";
  return {};
}

bool draws_directed_graphs(const RunConfig& run) {
  const auto topology = make_topology(run.topology);
  return topology && (*topology)->period() == 0 && !(*topology)->properties().symmetric.value_or(false);
}

// The clock's times for these runs can be more than 5 % off the engine's.
std::string_view obstacle_in_timing(const RunConfig& run, const NetworkOptions& network) {
  constexpr int kLatenciesPerStep = 10;
  if (run.buffer_mib > 0) return "sets buffer_mib";
  const Duration control = network.control.value_or(network.latency).mean();
  if (control > network.latency.mean() && kLatenciesPerStep * control > network.compute.mean())
    return "has a control plane that is slower than its links";
  const bool is_limited = has_bandwidth_limit(network);
  const bool is_slow = is_limited || kLatenciesPerStep * network.latency.mean() > network.compute.mean();
  if (is_slow && draws_directed_graphs(run)) return "draws a directed graph in each round, on a slow network";
  return {};
}

}  // namespace

std::string obstacle_to_lockstep(const SimulationSetup& setup) {
  if (!setup.faults.empty()) return "the run has faults";
  if (has_test_hooks(setup)) return "a test observes the engine";
  if (find_algorithm(setup.run.algorithm) == nullptr || is_custom(setup.run))
    return "the algorithm is not built in";
  for (const std::string_view obstacle : {obstacle_in_exchange(setup.run), obstacle_in_training(setup.run),
                                          obstacle_in_timing(setup.run, setup.network)})
    if (!obstacle.empty()) return fmt::format("the run {}", obstacle);
  if (const std::string_view obstacle = obstacle_in_network(setup.network); !obstacle.empty())
    return fmt::format("the network has {}", obstacle);
  if (!setup.run.open.fragments) return {};
  const Result<RunConfig> planned = planned_run(setup);  // the simulation reports its error
  if (planned && planned->open.fragments) return "the link is so slow that the plan may add fragments";
  return {};
}

std::string describe_fastest_way(const SimulationSetup& setup) {
  const std::string obstacle = obstacle_to_lockstep(setup);
  return obstacle.empty() ? "simulating in lockstep" : "simulating on the engine, because " + obstacle;
}

Result<SimulationOutcome> simulate_fastest_way(const SimulationSetup& setup) {
  return obstacle_to_lockstep(setup).empty() ? simulate_in_lockstep(setup) : simulate(setup);
}

}  // namespace gossamer::sim
