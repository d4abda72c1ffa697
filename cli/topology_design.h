// `gossamer topology design`, and what other topology commands show of a network.
#pragma once

#include <cstddef>

#include "cli/command_line.h"
#include "simulator/network_options.h"
#include "topologies/analysis/draw.h"

namespace gossamer {

Command topology_design_command();

// Draws the racks of the network behind the graph. Without racks, peers lie by the latency between them.
void draw_on(const sim::NetworkOptions& network, std::size_t peers, DrawOptions* options);

}  // namespace gossamer
