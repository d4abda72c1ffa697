#include "simulator/design.h"

#include <fmt/format.h>

#include <utility>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/exchange_profile.h"
#include "runtime/config/presets.h"
#include "simulator/predicted_plan.h"
#include "simulator/routing.h"
#include "simulator/step_prediction.h"

namespace gossamer::sim {
namespace {

// Returns the config that the user would get with the same algorithm and preset, but without naming a graph.
Result<RunConfig> without_graph(const RunConfig& run) {
  const Remedy changes = {{"topology", std::nullopt}, {"topology.peers", std::to_string(run.topology.peers)}};
  GOSSAMER_TRY_ASSIGN(ChangedConfig changed, reload_with_changes(run, changes));
  return std::move(changed.run);
}

// One-bit gossip keeps half a model per neighbour. A designed graph should not need more than the default
// one.
bool needs_more_references(const TopologySpec& spec) {
  constexpr std::size_t kMaxNeighbours = 4;
  const auto graph = make_topology(spec);
  if (!graph) return false;  // the validator rejects it
  for (PeerId peer = 0; peer < spec.peers; ++peer)
    if (potential_neighbours(**graph, peer).size() > kMaxNeighbours) return true;
  return false;
}

// Makes the choices that a run makes at its start, for one network and model.
class RunStart {
 public:
  RunStart(const NetworkOptions& network, std::size_t peers, std::size_t parameters)
      : model_(typical_layout(parameters)), planner_(network, peers) {
    Router router(network, peers);
    const Route longest = router.longest_route();
    round_trip_ = 2 * longest.mean_latency();
    bandwidth_ = router.throughput(longest);
  }

  // Fails if the validator rejects `run`.
  Result<GraphInUse> predict(RunConfig run) const {
    if (const auto conflict = find_conflict(run)) return fail(conflict->code, conflict->reason);
    run.network.bandwidth_delay = bandwidth_delay(run, round_trip_, bandwidth_);
    GOSSAMER_TRY_ASSIGN(const ExchangePlan plan, planner_.predict(run, model_, run.seeds.network));
    static_cast<ExchangeOptions&>(run) = apply_choices(run, plan.choices);
    GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(run.topology));
    GOSSAMER_TRY_ASSIGN(const ExchangeProfile profile, profile_exchange(run, *graph, model_));
    return GraphInUse{std::move(run.topology), profile};
  }

 private:
  Layout model_;
  PlanPredictor planner_;
  Duration round_trip_{};
  double bandwidth_ = 0;  // bytes per second
};

}  // namespace

Result<std::vector<Candidate>> design_for_run(const RunConfig& run, const NetworkOptions& network,
                                              std::size_t parameters, double eta) {
  if (!find_algorithm(run.algorithm)->uses_graph)
    return fail(Errc::invalid_argument,
                fmt::format("{} averages over all peers without a graph; design one for a gossip algorithm",
                            run.algorithm));
  const std::size_t peers = run.topology.peers;
  const RunStart start(network, peers, parameters);
  GOSSAMER_TRY_ASSIGN(const RunConfig plain, without_graph(run));

  DesignTarget target{.predict_step = predict_step};
  if (auto baseline = start.predict(plain)) target.baseline = *std::move(baseline);
  target.use = [&](const TopologySpec& graph) -> std::optional<GraphInUse> {
    auto changed = reload_with_graph(run, graph);
    if (!changed || !changed->ineffective_keys.empty() || changed->run.algorithm != plain.algorithm)
      return std::nullopt;
    if (plain.algorithm == kDefaultAlgorithm && needs_more_references(graph)) return std::nullopt;
    auto used = start.predict(std::move(changed->run));
    if (!used) return std::nullopt;
    return *std::move(used);
  };
  // The search measures the distances between peers with this payload.
  double payload_bytes = static_cast<double>(parameters * sizeof(float));
  if (target.baseline) payload_bytes = target.baseline->profile.payload_bytes;
  return design_topology(network_times(network, peers, payload_bytes), eta, target);
}

}  // namespace gossamer::sim
