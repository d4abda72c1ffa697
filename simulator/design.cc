#include "simulator/design.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <utility>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/exchange_profile.h"
#include "runtime/config/presets.h"
#include "runtime/plan/plan.h"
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

// Returns what the Planner's probes would measure. The pairs of each matching probe at the same time.
std::vector<ProbedLink> predict_probes(Router& router, std::size_t peers) {
  std::vector<ProbedLink> links;
  std::set<std::pair<PeerId, PeerId>> probed;
  const auto probe = [&](PeerId from, PeerId to, std::span<const std::size_t> users) {
    if (from == to || !probed.emplace(from, to).second) return;
    const Route route = router.route(from, to).value();
    links.push_back({from, to, seconds(route.mean_latency()), router.throughput(route, users)});
  };
  for (const MixingMatrix& turn : read_schedule(**make_topology(family_spec("matchings", peers)))) {
    std::vector<std::size_t> users(router.shared_bandwidths().size());
    for (PeerId to = 0; to < peers; ++to)
      for (const Edge& sender : turn.row(to)) {
        const Route route = router.route(sender.peer, to).value();
        for (const std::size_t link : route.shared) ++users[link];
      }
    for (PeerId to = 0; to < peers; ++to)
      for (const Edge& sender : turn.row(to)) probe(sender.peer, to, users);
  }
  if (peers > kMaxFullyProbedPeers) return links;
  for (PeerId from = 0; from < peers; ++from)
    for (PeerId to = 0; to < peers; ++to) probe(from, to, {});
  return links;
}

// Makes the choices that a run makes at its start, for one network and model.
class RunStart {
 public:
  RunStart(const NetworkOptions& network, std::size_t peers, std::size_t parameters)
      : model_(typical_layout(parameters)), compute_seconds_(seconds(network.compute.mean())) {
    Router router(network, peers);
    const Route longest = router.longest_route();
    round_trip_ = 2 * longest.mean_latency();
    bandwidth_ = router.throughput(longest);
    links_ = predict_probes(router, peers);
    for (const StragglerOptions& straggler : network.stragglers)
      compute_seconds_ = std::max(compute_seconds_, straggler.factor * seconds(network.compute.mean()));
  }

  // Fails if the validator rejects `run`.
  Result<GraphInUse> predict(RunConfig run) const {
    if (const auto conflict = find_conflict(run)) return fail(conflict->code, conflict->reason);
    run.network.bandwidth_delay = bandwidth_delay(run, round_trip_, bandwidth_);
    if (run.open.measures_links && static_cast<double>(model_.size()) >= kSmallestPlannedModel)
      GOSSAMER_TRY(apply_plan(run));
    GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(run.topology));
    GOSSAMER_TRY_ASSIGN(const ExchangeProfile profile, profile_exchange(run, *graph, model_));
    return GraphInUse{std::move(run.topology), profile};
  }

 private:
  Result<> apply_plan(RunConfig& run) const {
    GOSSAMER_TRY_ASSIGN(const auto configured, make_topology(run.topology));
    Measurements measured;
    GOSSAMER_TRY_ASSIGN(measured.network, estimate_costs(run, *configured, run.open.peer_order, links_,
                                                         model_, static_cast<double>(model_.size())));
    // Only an exact start times the computation.
    if (run.synchronization.exact_steps > 0) measured.steps.push_back({.seconds = compute_seconds_});
    static_cast<ExchangeOptions&>(run) = apply_choices(run, resolve(run, measured));
    return {};
  }

  Layout model_;
  double compute_seconds_;  // of the slowest peer
  Duration round_trip_{};
  double bandwidth_ = 0;  // bytes per second
  std::vector<ProbedLink> links_;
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
