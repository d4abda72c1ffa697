// Fills in the parts of a SimulationOutcome that repeat a RunSummary.
#pragma once

#include <cstddef>
#include <vector>

#include "simulator/simulation.h"

namespace gossamer::sim {

// Copies the steps, the rounds and the times.
void copy_totals(const PeerSummary& from, PeerOutcome& to);

// `outcome` has the error and the evaluation of the run. `peers` are the final members, if any.
RunSummary summarize_run(const RunConfig& run, const Topology& topology, std::size_t parameters,
                         const SimulationOutcome& outcome, std::vector<PeerSummary> peers);

}  // namespace gossamer::sim
