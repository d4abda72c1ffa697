// A topology for other programs.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"

namespace gossamer {

// The mixing matrices as a file that numpy.load() reads: float64, shape (rounds, peers, peers), and
// W[round, i, j] is the weight that peer i gives to the model of peer j. Errors: invalid_argument if it would
// be larger than 1 GiB.
Result<std::string> to_npy(const Topology& topology, std::size_t rounds);

// The edges as JSON that networkx.node_link_graph() reads. An edge leads from the sender to the receiver. If
// there are several rounds, it is a multigraph, and the key of an edge is its round. `names` of the peers may
// be empty.
std::string to_node_link(const Topology& topology, std::size_t rounds, const std::vector<std::string>& names);

}  // namespace gossamer
