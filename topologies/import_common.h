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

// The keys that accompany a file.
struct ImportRequest {
  RequestedRule rule;
  bool directed = false;  // only for edge lists, because all other formats have their own direction
};

// Of an edge list, or of the matrices in a file. A self weight counts as an edge.
inline constexpr std::size_t kImportedEdgesMax = 5'000'000;

// The importers. `text` is the result of decode_text(), and `origin` names the file in errors.
Result<TopologySpec> read_node_link(std::string_view text, const std::string& origin, ImportRequest request);
Result<TopologySpec> read_edge_list(std::string_view text, const std::string& origin, ImportRequest request);
// A table is an edge list if its header says so, and otherwise a matrix.
Result<TopologySpec> read_table(std::string_view text, const std::string& origin, ImportRequest request);
Result<TopologySpec> read_matrix_table(std::string_view text, const std::string& origin, RequestedRule rule);
// These require Python at run time. A .npy file holds one mixing matrix, or one for each round.
Result<TopologySpec> read_gml(std::string_view text, const std::string& origin, ImportRequest request);
Result<TopologySpec> read_graphml(std::string_view text, const std::string& origin, ImportRequest request);
Result<TopologySpec> read_npy(std::string_view bytes, const std::string& origin, ImportRequest request);

// Errors for a file with more than kImportedEdgesMax edges, and for `directed` next to another format.
Failure too_many_edges(const std::string& origin);
Failure direction_is_fixed(const std::string& origin);

// Returns the graph of a matrix, given its entries W[to][from] in any order. It is undirected if the matrix
// is symmetric, apart from values that `rule` replaces. Entries that are left out are zero, also on the
// diagonal, and so is rounding noise.
//
// Errors: invalid_argument for an entry that is not finite, or that could be either noise or an edge.
Result<GraphSpec> graph_of_matrix(std::vector<EdgeSpec> entries, std::size_t peers, RequestedRule rule);

// Returns the topology whose rounds are such graphs. `members` may be empty.
Result<TopologySpec> finish_matrices(std::vector<GraphSpec> rounds, std::size_t peers,
                                     std::vector<PeerSpec> members, const std::string& origin,
                                     RequestedRule rule);

// Returns the peer for a node's label, or for a plain entry of a list of peers.
PeerSpec labelled_peer(std::string_view label);

// Removes the edges whose weight is rounding noise in place of a zero, and returns them. If there are any,
// self weights that are noise become zero.
//
// Errors: invalid_argument for a weight that could be either noise or an edge.
Result<std::vector<EdgeSpec>> remove_noise(std::vector<EdgeSpec>* edges, RequestedRule rule);

// Decides what the numbers of an imported graph or matrix mean, and removes them unless they are mixing
// weights. Without a declaration (see declares_weights()), zeros and ones only say where the edges are.
// Rounding noise is no edge.
//
// Errors: those of remove_noise(), and invalid_argument if there is no rule, and the zeros and ones also form
// a stochastic matrix.
Result<> interpret_weights(GraphSpec* graph, std::size_t peers, RequestedRule rule);

// Removes the weights of an edge list, and the self loops, which only carry a weight.
void remove_edge_weights(GraphSpec* graph);

// Formats a byte offset into `text` as "origin:line:column". Lines and columns start at 1.
std::string position(const std::string& origin, std::string_view text, std::size_t offset);

// Returns a rank for each node id. Ids that are a permutation of 0 .. n-1 are used as ranks. Otherwise ranks
// follow the list order, and the ids are stored in `members` as names.
Result<std::vector<PeerId>> assign_ranks(const std::vector<std::string>& ids, std::vector<PeerSpec>* members);

// Merges repeated edges that have no mixing weight, and validates the edges and the resulting topology.
// `edge_offsets` locates each edge in `text` for error messages. Without a requested rule, selects explicit
// weights if every edge has one.
Result<TopologySpec> finish_import(TopologySpec spec, std::vector<std::size_t> edge_offsets,
                                   std::string_view text, const std::string& origin, RequestedRule rule);

}  // namespace gossamer
