// Reads the switch hierarchy from Slurm's topology.conf, or from the output of `scontrol show topology`.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer::sim {

struct SlurmSwitch {
  std::size_t level = 0;      // 0 for a leaf switch or a block
  std::vector<PeerId> peers;  // sorted ranks below this switch
};

// Returns the switches above `nodes`, sorted by level. `nodes` is a Slurm host list in rank order; if it is
// empty, all nodes are used in file order. Each node has `peers_per_node` consecutive ranks. Redundant
// switches, which connect the same peers on the same level, are merged.
//
// Returns Errc::invalid_argument for malformed lines, unknown names, and hierarchies that are not one tree.
Result<std::vector<SlurmSwitch>> parse_slurm_topology(std::string_view text, const std::string& origin,
                                                      std::string_view nodes, std::size_t peers_per_node);

}  // namespace gossamer::sim
