// The schedule that remains when some peers are absent: their neighbours exchange with each other instead.
//
// Each round is repaired by itself. Absent peers that are connected through absent peers form a gap. The
// weights between a gap and the present peers around it are replaced by edges among these peers:
//
//  - Undirected edges (the gap has the same senders as receivers): the peers around the gap form a chain in
//    ascending order. Each peer splits its weight with the gap between its neighbours in the chain, and the
//    smaller of two offers counts. So a ring stays a ring with its weights, a tree stays a tree, and a star
//    without its hub becomes a path. If only columns (rows) of W sum to 1, the sender's (receiver's) offer
//    counts.
//  - Directed edges, if `base` is known to be doubly stochastic: senders are joined to receivers, both in
//    ascending order. Each new edge carries the weight that its two ends have left (the north-west corner
//    rule of transport plans), so that i -> absent -> k becomes i -> k. If the new edges would form separate
//    parts, two edges of different parts exchange a third of their weight.
//  - Otherwise: every sender sends to every receiver, in proportion to the weights of both (as in the
//    stochastic complement of a Markov chain).
//
// A peer keeps the weight that it cannot pass on. If two peers are neighbours already, the new weight is
// added to the old one. If W was symmetric, doubly, column or row stochastic, it stays so. A connected static
// graph stays connected (strongly, if edges are directed). A schedule may fall apart, because two peers may
// have been connected only through an absent peer in different rounds.
#pragma once

#include <memory>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

// If absent[r] is true, the peer of rank r is absent: it has no edges and self weight 1. All peers keep their
// ranks, and period() is that of `base`. If no peer is absent, every Neighbourhood equals that of `base` bit
// for bit. Otherwise, facts() says only whether matrices are symmetric or doubly stochastic.
//
// at() asks `base` for the peer itself and for every absent peer of the gaps beside it.
//
// REQUIRES: absent.size() == base.peer_count(); `base` outlives the result.
std::unique_ptr<Topology> repair_topology(const Topology& base, std::vector<bool> absent);

}  // namespace gossamer
