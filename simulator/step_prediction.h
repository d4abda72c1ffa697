// Predicts the step of any gossip algorithm without training, for tools that compare many graphs.
//
// Synchronous rounds have a formula (topologies/analysis/step_time.h). Asynchronous ones do not: the time of
// an exchange depends on which others it meets, and decides whether its peer skips rounds, waits or turns to
// another neighbour. They are therefore simulated, with the engine's own AsyncRounds, but without models or
// channels. An exchange takes only a few events, however many chunks it has.
#pragma once

#include "topologies/analysis/step_time.h"
#include "topologies/topology.h"

namespace gossamer::sim {

// Returns the means over a long run. Asynchronous peers share the work, so one step of their job consists of
// as many local steps as there are peers, whoever takes them. The function is pure.
StepTime predict_step(const NetworkTimes& times, const Topology& topology, const ExchangeProfile& profile);

}  // namespace gossamer::sim
