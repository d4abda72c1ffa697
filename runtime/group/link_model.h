// Predicts how long transfers take on measured links, and places the peers in a graph to shorten them.
//
// Links that were not measured are estimated from their senders' uplinks. Ranks without any link are absent.
// `payload_bytes` is the size of the whole model for one neighbour, and a round takes `hops` of the rounds of
// `graph`. All functions are pure.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "runtime/group/links.h"
#include "topologies/topology.h"

namespace gossamer {

// The seconds that it takes to exchange the whole model through all hops of a round.
struct ExchangeTime {
  double transfer = 0;  // fragments divide this part
  double latency = 0;
};

ExchangeTime estimate_exchange(std::span<const ProbedLink> links, const Topology& graph, std::uint32_t hops,
                               double payload_bytes);

// Returns the seconds for which a ring all-reduce of `bytes` among `peers` ranks occupies its slowest link.
double estimate_all_reduce(std::span<const ProbedLink> links, std::size_t peers, double bytes);

// Whether the rate of the slowest link is known, and not only a lower bound on it. A lower bound suffices to
// choose settings, but not to tell the user how long something would take.
bool knows_slowest_link(std::span<const ProbedLink> links);

// Returns the rank for each place of `graph`, or nothing unless that is clearly better than ascending ranks.
// The order for an `elastic` run also leaves room for the absent ranks to join.
std::vector<PeerId> best_peer_order(std::span<const ProbedLink> links, const Topology& graph,
                                    std::uint32_t hops, bool elastic);

// Returns all ranks in the order in which averages and broadcasts should pass them, or nothing unless that is
// clearly better than ascending ranks. The peers of a site are then adjacent, so a ring leaves each site
// once. The places of a graph would not do: a hypercube is just as fast if its sites alternate.
std::vector<PeerId> best_ring_order(std::span<const ProbedLink> links, std::size_t peers);

// Whether an order that another peer has sent lists each rank below its length once.
bool is_valid_order(const std::vector<PeerId>& order);

}  // namespace gossamer
