// Reads the switch hierarchy of a Slurm cluster from topology.conf, from topology.yaml, or from the output of
// `scontrol show topology` or `scontrol show topoconf`.
//
// A block, a ring or a torus counts as one leaf switch, and a flat topology as a single one.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer::sim {

struct SlurmSwitch {
  std::size_t level = 0;                // 0 for a leaf switch or a block
  std::vector<PeerId> peers;            // sorted ranks below this switch
  std::vector<std::string> hosts = {};  // of a leaf: the node of each of `peers`
};

// Returns the switches above `nodes`, sorted by level. `nodes` is a Slurm host list in rank order; if it is
// empty, all nodes are used in file order. Each node has `peers_per_node` consecutive ranks. Redundant
// switches are merged: leaves that connect the same peers, and higher switches of one level that share any.
//
// A topology.yaml may define several topologies. `topology` is the name of one, or empty for the cluster's
// default. `origin` is the path of the file, to which its Include lines are relative.
//
// Returns Errc::invalid_argument for malformed lines, unknown names, and hierarchies that are not one tree.
Result<std::vector<SlurmSwitch>> parse_slurm_topology(std::string_view text, const std::string& origin,
                                                      std::string_view nodes, std::size_t peers_per_node,
                                                      std::string_view topology = {});

// Whether `text` has the structure of a topology.yaml, which is a list of topologies.
bool is_slurm_yaml(std::string_view text);

}  // namespace gossamer::sim
