// Designs a graph for a run on a modelled network.
//
// The search (topologies/analysis/design.h) knows no algorithms. This file gives each of its candidates to
// the config loader, the validator, the plan for slow links and the buffer plan, as the start of a real run
// would.
#pragma once

#include <cstddef>
#include <vector>

#include "base/result.h"
#include "runtime/config/run_config.h"
#include "simulator/network_options.h"
#include "topologies/analysis/design.h"

namespace gossamer::sim {

// Returns the graphs on which `run` keeps the algorithm that it would use without a graph, with the best one
// first. See design_topology() for the order and for `eta`.
//
// Errors: invalid_argument if the algorithm uses no graph, or if no graph supports the settings.
// REQUIRES: `run` was loaded from a file or from text, and validate() accepts `network` for its peers.
Result<std::vector<Candidate>> design_for_run(const RunConfig& run, const NetworkOptions& network,
                                              std::size_t parameters, double eta);

}  // namespace gossamer::sim
