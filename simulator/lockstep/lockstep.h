// Simulates a synchronous run without faults one step of all peers at a time.
//
// The peers' values do not depend on when their messages arrive, so nothing of the production protocol is
// needed. The peers (peer.h) and their mixers (rounds.h) compute bitwise the weights of simulate(), on all
// cores, and a StepClock (step_clock.h) derives the times from the sizes of their payloads. The start of the
// job and the final average take no time and send nothing. Nor are links probed: the plan is predicted
// (simulator/predicted_plan.h).
#pragma once

#include <string>

#include "base/result.h"
#include "simulator/simulation.h"

namespace gossamer::sim {

// Returns why the run needs the engine, as words that can follow "because", or an empty string.
std::string obstacle_to_lockstep(const SimulationSetup& setup);

// Like simulate(). The outcome has no events, counts of the network or peak memory.
// REQUIRES: there is no obstacle.
Result<SimulationOutcome> simulate_in_lockstep(const SimulationSetup& setup);

// Says which way the next function takes, and why.
std::string describe_fastest_way(const SimulationSetup& setup);
// Simulates the run in lockstep if that is possible, and otherwise on the engine.
Result<SimulationOutcome> simulate_fastest_way(const SimulationSetup& setup);

}  // namespace gossamer::sim
