// Helpers shared by the graph importers.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// Formats a byte offset into `text` as "origin:line:column". Lines and columns start at 1.
std::string position(const std::string& origin, std::string_view text, std::size_t offset);

// Returns a rank for each node id. Ids that are a permutation of 0 .. n-1 are used as ranks. Otherwise ranks
// follow the list order, and the ids are stored in `members` as names.
Result<std::vector<PeerId>> assign_ranks(const std::vector<std::string>& ids, std::vector<PeerSpec>* members);

// Validates the edges and the resulting topology. `edge_offsets` locates each edge in `text` for error
// messages. Selects explicit weights if every edge has one.
Result<TopologySpec> finish_import(TopologySpec spec, const std::vector<std::size_t>& edge_offsets,
                                   std::string_view text, const std::string& origin);

}  // namespace gossamer
