// Tells the harmless environment variables of a topology from the others, whose values no run records.
//
// Variables such as PYTHONPATH, LD_PRELOAD or NCCL_DEBUG_FILE make a process run code or write files, and
// others hold secrets. A topology file may come from anybody, and anybody may get a run's output.
#pragma once

#include <string_view>

#include "topologies/topology_spec.h"

namespace gossamer {

// Stands for a value that was left out. A peer then inherits the variable from its launcher.
inline constexpr std::string_view kUnrecordedValue = "<not recorded>";

// Whether a topology may set this variable without --allow-env.
bool is_harmless_variable(std::string_view name, std::string_view value);

// Replaces the value of each variable that is not harmless with kUnrecordedValue.
TopologySpec without_private_values(TopologySpec topology);

}  // namespace gossamer
