// Exports topologies to NumPy and networkx.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"

namespace gossamer {

// Returns the mixing matrices in .npy format, as float64 with shape (rounds, peers, peers). W[round, i, j] is
// the weight that peer i gives to peer j. Returns Errc::invalid_argument above 1 GiB.
Result<std::string> to_npy(const Topology& topology, std::size_t rounds);

// Returns JSON for networkx.node_link_graph(). Edges point from sender to receiver. Several rounds produce a
// multigraph whose edge keys are the rounds. If `names` is empty, nodes are identified by rank.
std::string to_node_link(const Topology& topology, std::size_t rounds, const std::vector<std::string>& names);

}  // namespace gossamer
