// Graphs defined by an edge list. Messages use the names in `members`, which may be empty.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// A validation error for one edge. File readers map the index to a line number.
struct EdgeError {
  std::size_t index = 0;
  std::string message;
};

// Whether a rule states that the numbers of a graph or matrix are mixing weights.
bool declares_weights(WeightRule rule);
// Whether a rule derives all weights, and so leaves no room for given ones. The other rules complete them.
bool replaces_weights(WeightRule rule);

// Returns a number that is equal for duplicate edges.
std::uint64_t edge_key(const EdgeSpec& edge, bool directed);

// Returns the first edge that has an endpoint out of range, is a duplicate, or has a missing or infinite
// weight. A self-loop sets a self weight, so it must have a weight. The weight zero stands for no edge.
std::optional<EdgeError> check_edges(const GraphSpec& graph, std::size_t peers, WeightRule weights,
                                     std::span<const PeerSpec> members);

// Formats an edge as "[1, 2]" or "[east, west, 0.25]".
std::string describe(const EdgeSpec& edge, std::span<const PeerSpec> members);

Result<std::unique_ptr<Topology>> make_explicit(std::string name, const GraphSpec& graph, std::size_t peers,
                                                WeightRule weights, std::span<const PeerSpec> members = {});

}  // namespace gossamer
