// Repairs a topology when peers are absent, by connecting their neighbours to each other.
//
// Each round is repaired independently. A "gap" is a connected component of absent peers. The edges between a
// gap and the live peers around it are replaced as follows:
//
// - Undirected edges: the surrounding peers form a chain in rank order. Each offers its former weight to the
//   gap in equal shares to its chain neighbours, and an edge gets the smaller of its two offers. A ring thus
//   remains a ring with the same weights, a tree remains a tree, and a star without its centre becomes a
//   path. If W is only column (row) stochastic, the sender's (receiver's) offer is used.
// - Directed edges, if `base` is known to be doubly stochastic: senders are matched to receivers in rank
//   order by the north-west corner rule for transportation problems, so i -> absent -> k becomes i -> k. If
//   that leaves separate components, a third of the weight of two edges is redirected to connect them.
// - Otherwise: every sender sends to every receiver in proportion to both weights, as in the stochastic
//   complement of a Markov chain.
//
// Leftover weight is added to the self weight, and parallel edges are merged. Symmetry, row stochasticity and
// column stochasticity are preserved, as is the (strong) connectivity of a static graph. A time-varying
// schedule can become disconnected if two peers were linked only through an absent peer in different rounds.
//
// A schedule of matchings, which is a graph that supports Topology::resized(), is repaired as a whole. A new
// edge mixes only after a warm-up, so the first of these graphs is used that mixes well enough:
//
// 1. The same matchings, in which the partners of absent peers rest.
// 2. Those, with further pairs of peers that would rest in the same round.
// 3. The graph built anew for the live peers. Only this one drops edges between live peers.
//
// The result is connected, and no peer has more than one partner per round. If the schedule has
// TopologyProperties::reaches_all, then mixing well enough means that one period nearly averages.
//
// While all spare ranks are absent, the graph without them is repaired instead of the whole one.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

// Returns a view of `base` in which each peer r with absent[r] has no edges and self weight 1. Ranks are
// unchanged, and so is period() unless all spare ranks are absent. If no peer is absent, the result is
// bitwise identical to `base`. Otherwise properties() reports only symmetry and double stochasticity.
//
// at() queries `base` for the peer itself and for every member of the adjacent gaps.
//
// REQUIRES: absent.size() == base.peer_count(), and `base` outlives the result.
std::unique_ptr<Topology> repair_topology(const Topology& base, std::vector<bool> absent);

// Returns how many of an exchange's `hops` use a graph of `repaired`. An exchange that passes once through
// the schedule of `base` also passes only once through a shorter one, and rests in its other hops.
std::uint32_t used_hops(const Topology& base, const Topology& repaired, std::uint32_t hops);

// Returns a view of `base` in which every edge has both directions, and all edges have the same weight. It is
// for algorithms that use only the edges. REQUIRES: `base` outlives the result.
std::unique_ptr<Topology> without_directions(const Topology& base);

}  // namespace gossamer
