// Removes the edges between pairs of peers that cannot reach each other.
//
// In each round, the weight of a removed edge returns to the self weights of its endpoints. Two cases need a
// third peer:
//
// - In a doubly stochastic W, the part of i -> j that j -> i does not cancel takes the detour i -> k -> j, at
//   the expense of k's self weight. If the other peers have too little of it, (W + W^T) / 2 replaces W, and
//   needs no detours.
// - If the endpoints are no longer connected, an undirected edge from a peer near one of them to the other
//   replaces the removed one. A tree thus remains a tree.
//
// Symmetry, row stochasticity, column stochasticity and connectivity are preserved.
#pragma once

#include <memory>
#include <utility>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

// Returns a view of `base` without edges, in either direction, between the pairs in `broken`. New edges avoid
// the peers with absent[rank]. Returns null if a needed third peer does not exist. At most 64 rounds of a
// schedule are examined for that.
//
// REQUIRES: absent.size() == base.peer_count(), and `base` outlives the result.
std::unique_ptr<Topology> remove_links(const Topology& base, std::vector<bool> absent,
                                       const std::vector<std::pair<PeerId, PeerId>>& broken);

}  // namespace gossamer
