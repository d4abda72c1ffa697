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

// Returns the first edge that has an endpoint out of range, is a duplicate, or has a missing or non-positive
// weight. A self-loop sets a self weight, so it must have a weight, which may be zero.
std::optional<EdgeError> check_edges(const GraphSpec& graph, std::size_t peers, WeightRule weights,
                                     std::span<const PeerSpec> members);

// Formats an edge as "[1, 2]" or "[east, west, 0.25]".
std::string describe(const EdgeSpec& edge, std::span<const PeerSpec> members);

Result<std::unique_ptr<Topology>> make_explicit(std::string name, const GraphSpec& graph, std::size_t peers,
                                                WeightRule weights, std::span<const PeerSpec> members = {});

}  // namespace gossamer
