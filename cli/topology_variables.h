// Decides which environment variables a topology may give its peers.
//
// Variables such as PYTHONPATH, LD_PRELOAD or NCCL_DEBUG_FILE make a process run code or write files. A
// topology file may come from anybody, so it may set only a few known ones unless the user allows others.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "cli/command_line.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// Whether a topology may set this variable without --allow-env.
bool is_harmless_variable(std::string_view name, std::string_view value);

// Fails with invalid_argument if a peer has a variable that is neither harmless nor named in `allowed`.
// Call it before starting any process of the topology.
Result<> check_topology_variables(const TopologySpec& topology, const std::vector<std::string>& allowed);

// The flag --allow-env, which stores into `allowed`.
Argument allow_env_argument(std::vector<std::string>* allowed);

}  // namespace gossamer
