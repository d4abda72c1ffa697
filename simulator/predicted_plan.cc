#include "simulator/predicted_plan.h"

#include <algorithm>
#include <memory>
#include <utility>

#include "runtime/plan/measuring.h"
#include "simulator/emulation.h"
#include "simulator/routing.h"
#include "simulator/step_times.h"
#include "topologies/topology_spec.h"
#include "trainer/task_factory.h"

namespace gossamer::sim {
namespace {

// Appends what the peers measure with their `partners` in each turn. All pairs of a turn probe at the same
// time, first from their lower ranks.
void predict_probes(Router& router, const std::vector<std::vector<PeerId>>& partners,
                    std::vector<ProbedLink>& links) {
  for (std::size_t turn = 0; turn < partners.front().size(); ++turn) {
    std::vector<std::size_t> upward(router.shared_bandwidths().size());
    std::vector<std::size_t> downward(upward.size());
    std::vector<std::pair<PeerId, Route>> senders;
    for (PeerId from = 0; from < partners.size(); ++from) {
      const PeerId to = partners[from][turn];
      if (to == from) continue;
      senders.emplace_back(from, router.route(from, to).value());
      for (const std::size_t link : senders.back().second.shared) ++(from < to ? upward : downward)[link];
    }
    for (const auto& [from, route] : senders) {
      const PeerId to = partners[from][turn];
      const Duration round_trip = route.mean_latency() + router.route(to, from).value().mean_latency();
      links.push_back(
          {from, to, seconds(round_trip) / 2, router.throughput(route, from < to ? upward : downward)});
    }
  }
}

// Draws the times that the peers report in successive steps of the exact start.
class ExactStepTimer {
 public:
  struct Times {
    double slowest = 0;
    double slowest_mean = 0;  // see Planner::mean_step_seconds()
  };

  ExactStepTimer(const NetworkOptions& network, const RunConfig& run, std::uint64_t seed)
      : sums_(run.topology.peers) {
    for (PeerId peer = 0; peer < sums_.size(); ++peer) peers_.emplace_back(network, run.trainer, peer, seed);
  }

  Times next() {
    constexpr std::uint64_t kUnusualSteps = gossamer::StepTimes::kUnusualSteps;
    const bool is_usual = ++steps_ > kUnusualSteps;
    Times times;
    for (PeerId peer = 0; peer < peers_.size(); ++peer) {
      const double own = seconds(peers_[peer].draw(Duration::zero()));
      times.slowest = std::max(times.slowest, own);
      if (is_usual) sums_[peer] += own;
    }
    if (is_usual) times.slowest_mean = std::ranges::max(sums_) / static_cast<double>(steps_ - kUnusualSteps);
    return times;
  }

 private:
  std::vector<StepTimes> peers_;
  std::vector<double> sums_;
  std::uint64_t steps_ = 0;
};

// The model whose size the links see.
Result<Layout> model_on_links(const SimulationSetup& setup) {
  Layout trained;
  if (setup.torch) {
    trained = setup.torch->layout;
  } else {
    GOSSAMER_TRY_ASSIGN(const TaskFactory tasks,
                        TaskFactory::create(setup.run, setup.run.topology.peers, {.data = setup.data}));
    GOSSAMER_TRY_ASSIGN(const std::unique_ptr<Task> task, tasks.make(0));
    trained = task->layout();
  }
  return setup.network.parameters > 0 ? emulated_layout(trained, setup.network.parameters) : trained;
}

}  // namespace

PlanPredictor::PlanPredictor(const NetworkOptions& network, std::size_t peers) : network_(network) {
  if (!network.describes_hosts()) return;
  Router router(network, peers);
  const std::unique_ptr<Topology> graph = first_probe_graph(peers).value();
  std::vector<std::vector<PeerId>> partners;
  for (PeerId peer = 0; peer < peers; ++peer) partners.push_back(first_probe_partners(peer, *graph));
  predict_probes(router, partners, first_links_);
  all_links_ = first_links_;
  if (peers > kMaxFullyProbedPeers) return;
  for (PeerId peer = 0; peer < peers; ++peer)
    partners[peer] = remaining_probe_partners(peer, peers, partners[peer]);
  predict_probes(router, partners, all_links_);
}

void PlanPredictor::correct(ProbedLink& link) const {
  const auto found = std::ranges::find(all_links_, std::pair(link.from, link.to),
                                       [](const ProbedLink& each) { return std::pair(each.from, each.to); });
  if (found != all_links_.end()) link = *found;
}

Result<Measurements> PlanPredictor::measure_links(const RunConfig& run, const Layout& model) const {
  Measurements measured{.overlap = {.links = links_before_probes(run, network_.describes_hosts())}};
  const auto elements = static_cast<double>(model.size());
  if (run.open.measures_links && elements >= kSmallestPlannedModel) {
    GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(run.topology));
    GOSSAMER_TRY_ASSIGN(measured.network,
                        estimate_costs(run, *graph, /*can_reorder=*/false, first_links_, model, elements));
    if (!measured.network.links.empty()) {
      GOSSAMER_TRY_ASSIGN(measured.network,
                          estimate_costs(run, *graph, run.open.peer_order, all_links_, model, elements));
    }
  }
  if (measured.overlap.links != OverlapFacts::Links::probed) return measured;
  const std::vector<ProbedLink>& links = measured.network.links.empty() ? first_links_ : all_links_;
  GOSSAMER_TRY_ASSIGN(measured.overlap,
                      estimate_hops(run, measured.network.best_order, links, model, elements));
  return measured;
}

Result<ExchangePlan> PlanPredictor::predict(const RunConfig& run, const Layout& model,
                                            std::uint64_t seed) const {
  GOSSAMER_TRY_ASSIGN(Measurements measured, measure_links(run, model));
  OverlapFacts& facts = measured.overlap;
  ExactStepTimer timer(network_, run, seed);
  std::uint64_t exact_steps = run.synchronization.exact_steps;
  for (std::uint64_t step = 0; step < exact_steps; ++step) {
    const bool times_links = needs_timed_step(run, measured);
    const bool times_overlap =
        facts.links == OverlapFacts::Links::probed && step < gossamer::StepTimes::kEnoughSteps;
    if (!times_links && !times_overlap) break;
    const auto [slowest, slowest_mean] = timer.next();
    if (times_overlap) facts.times.add(slowest, slowest_mean);
    if (!times_links) continue;
    measured.steps.push_back({step, slowest, /*can_gossip=*/run.overlap != Overlap::layerwise});
    exact_steps = resolve(run, measured).exact_steps.value_or(exact_steps);
  }
  if (lacks_step_times(run, measured)) facts.links = OverlapFacts::Links::unknown;
  return ExchangePlan{.measured = measured, .choices = resolve(run, measured), .is_final = true};
}

bool has_predictable_probes(const SimulationSetup& setup) {
  const NetworkOptions& network = setup.network;
  return setup.faults.empty() && !network.has_lossy_link() && network.changes.empty() &&
         network.parameters == 0 && network.per_message == Duration::zero();
}

Result<RunConfig> planned_run(const SimulationSetup& setup) {
  RunConfig run = setup.run;
  if (!run.open.measures_links && !run.open.hops) return run;
  const std::size_t peers = run.topology.peers;
  GOSSAMER_TRY(validate(setup.network, setup.faults, peers));
  Layout model;  // on one host, its size decides nothing
  if (setup.network.describes_hosts()) {
    GOSSAMER_TRY_ASSIGN(model, model_on_links(setup));
  }
  GOSSAMER_TRY_ASSIGN(const ExchangePlan plan,
                      PlanPredictor(setup.network, peers).predict(run, model, setup.seed));
  if (plan.choices.max_fragments) return run;

  LinkFacts links = link_facts(run, plan.measured, peers);
  static_cast<ExchangeOptions&>(run) = apply_choices(run, plan.choices);
  run.open = {};
  run.network.slow_link = links.has_slow_link;
  run.network.uplinks = std::move(links.uplinks);
  return run;
}

}  // namespace gossamer::sim
