// Decides which environment variables a topology may give its peers: only harmless ones, unless the user
// allows others. See runtime/config/peer_variables.h.
#pragma once

#include <string>
#include <vector>

#include "base/environment.h"
#include "base/result.h"
#include "cli/command_line.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// Fails with invalid_argument if a peer has a variable that is neither harmless nor named in `allowed`.
// Warns if a variable has a value neither in the topology nor in this process. Call it before starting any
// process of the topology.
Result<> check_topology_variables(const TopologySpec& topology, const std::vector<std::string>& allowed);

// Returns the variables of `peer` whose values the topology contains.
Environment given_variables(const PeerSpec& peer);

// The flag --allow-env, which stores into `allowed`.
Argument allow_env_argument(std::vector<std::string>* allowed);

}  // namespace gossamer
