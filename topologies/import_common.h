// Helpers shared by the graph importers.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// The `weights` key that accompanies a file, if any. An importer applies it before validating the graph,
// because the file's own weights may mean something else, such as distances.
using RequestedRule = std::optional<WeightRule>;

// The importers of topology_file.h with such a request, and that of NumPy's .npy files, which hold one mixing
// matrix or one for each round. The last three require Python at run time.
Result<TopologySpec> read_node_link(std::string_view text, const std::string& origin, RequestedRule rule);
Result<TopologySpec> read_edge_list(std::string_view text, const std::string& origin, RequestedRule rule);
Result<TopologySpec> read_gml(std::string_view text, const std::string& origin, RequestedRule rule);
Result<TopologySpec> read_graphml(std::string_view text, const std::string& origin, RequestedRule rule);
Result<TopologySpec> read_matrices(std::string_view data, const std::string& origin, RequestedRule rule);

// Decides what the numbers of an imported graph or matrix mean, and removes them unless they are mixing
// weights. Without a declaration (see declares_weights()), zeros and ones only say where the edges are.
//
// Errors: invalid_argument if there is no rule, and the zeros and ones also form a stochastic matrix.
Result<> interpret_weights(GraphSpec* graph, std::size_t peers, RequestedRule rule);

// Removes the weights of an edge list, and the self loops, which only carry a weight.
void remove_edge_weights(GraphSpec* graph);

// Formats a byte offset into `text` as "origin:line:column". Lines and columns start at 1.
std::string position(const std::string& origin, std::string_view text, std::size_t offset);

// Returns a rank for each node id. Ids that are a permutation of 0 .. n-1 are used as ranks. Otherwise ranks
// follow the list order, and the ids are stored in `members` as names.
Result<std::vector<PeerId>> assign_ranks(const std::vector<std::string>& ids, std::vector<PeerSpec>* members);

// Validates the edges and the resulting topology. `edge_offsets` locates each edge in `text` for error
// messages. Without a requested rule, selects explicit weights if every edge has one.
Result<TopologySpec> finish_import(TopologySpec spec, std::vector<std::size_t> edge_offsets,
                                   std::string_view text, const std::string& origin, RequestedRule rule);

}  // namespace gossamer
