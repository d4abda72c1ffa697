#include "runtime/plan/measuring.h"

#include <algorithm>

#include "topologies/topology_spec.h"

namespace gossamer {

OverlapFacts::Links links_before_probes(const ExchangeOptions& settings, bool spans_hosts) {
  using Links = OverlapFacts::Links;
  if (!settings.open.overlap) return Links::unknown;
  if (!spans_hosts) return Links::one_host;
  return settings.synchronization.exact_steps > 0 ? Links::probed : Links::unknown;
}

Result<std::unique_ptr<Topology>> first_probe_graph(std::size_t peers) {
  return make_topology(family_spec("matchings", peers));
}

std::vector<PeerId> first_probe_partners(PeerId self, const Topology& graph) {
  std::vector<PeerId> partners;
  for (Round round = 0; round < graph.period(); ++round) {
    const std::vector<Edge> edges = graph.at(round, self).out;
    partners.push_back(edges.empty() ? self : edges.front().peer);
  }
  return partners;
}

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

// Inflated times would make blocking hops look cheap.
bool lacks_step_times(const ExchangeOptions& settings, const Measurements& measured) {
  const OverlapFacts& facts = measured.overlap;
  return facts.links == OverlapFacts::Links::probed && facts.times.steps < StepTimes::kUnusualSteps &&
         choose_blocking(settings, measured) != false;
}

}  // namespace gossamer
