// What a run measures for its plan. The Planner follows these rules, and so does the simulator's prediction.
//
// All functions are pure. `settings` are those of the config, as in plan.h.
#pragma once

#include <cstddef>
#include <memory>
#include <vector>

#include "runtime/plan/plan.h"
#include "topologies/topology.h"

namespace gossamer {

// What is known about the links of a complete run. It is `probed` if only probes can tell.
OverlapFacts::Links links_before_probes(const ExchangeOptions& settings, bool spans_hosts);

// The graph whose links are probed first. It is the default one, so a fast network needs no additional
// connections.
Result<std::unique_ptr<Topology>> first_probe_graph(std::size_t peers);

// The partners of `self` in each of that graph's at most four turns. A peer that rests is its own partner.
std::vector<PeerId> first_probe_partners(PeerId self, const Topology& graph);

// The turns of a round-robin tournament, in which `self` rests instead of measuring a `probed` peer again.
std::vector<PeerId> remaining_probe_partners(PeerId self, std::size_t peers,
                                             const std::vector<PeerId>& probed);

// Whether an exact start that ends now has timed too few steps for the choice of the hops.
bool lacks_step_times(const ExchangeOptions& settings, const Measurements& measured);

}  // namespace gossamer
