#include "simulator/design.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <utility>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/exchange_profile.h"
#include "runtime/session/exchange/run_plan.h"
#include "simulator/routing.h"
#include "simulator/step_prediction.h"

namespace gossamer::sim {
namespace {

// Returns the config that the user would get with the same algorithm and preset, but without naming a graph.
Result<RunConfig> without_graph(const RunConfig& run) {
  Remedy changes = {{"topology", std::nullopt}, {"topology.peers", std::to_string(run.topology.peers)}};
  if (!run.tuned) changes.push_back({"algorithm", run.algorithm});  // the graph may have implied it
  GOSSAMER_TRY_ASSIGN(ChangedConfig changed, reload_with_changes(run, changes));
  return std::move(changed.run);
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
  if (peers > kMaxFullyProbedPeers || !any_link_is_slow(links)) return links;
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
    if (run.open.measures_links && static_cast<double>(model_.size()) >= kSmallestPlannedModel &&
        any_link_is_slow(links_))
      GOSSAMER_TRY(apply_plan(run));
    GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(run.topology));
    GOSSAMER_TRY_ASSIGN(const ExchangeProfile profile, profile_exchange(run, *graph, model_));
    return GraphInUse{std::move(run.topology), profile};
  }

 private:
  Result<> apply_plan(RunConfig& run) const {
    GOSSAMER_TRY_ASSIGN(const auto configured, make_topology(run.topology));
    GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(run));
    const std::uint32_t hops = traffic(run, *configured).hops;
    const RunPlan plan =
        plan_from_links(run.open, *configured, hops, links_, static_cast<double>(codec->capacity(model_)),
                        run.membership.mode == MembershipMode::elastic);
    if (!plan.order.empty())
      run.topology.schedule.front().options["order"].assign(plan.order.begin(), plan.order.end());
    // Only an exact start times the computation.
    if (!run.open.fragments || run.synchronization.exact_steps == 0) return {};
    GOSSAMER_TRY_ASSIGN(const auto placed, make_topology(run.topology));
    run.synchronization.fragments =
        choose_fragments(estimate_exchange(plan, *placed, hops), compute_seconds_);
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
