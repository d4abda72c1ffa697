// Prepares the StepClock of a run, for built-in algorithms and for rules.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/result.h"
#include "runtime/config/buffer_plan.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

// Fails if the clock and the records of that many edges cannot fit into memory.
Result<> check_edge_memory(std::size_t peers, std::size_t degree);

// `payload_capacity` is that of the mixers. `opening` has the settings from before the run's plan: a real
// peer opens its channels with those, and keeps them. The result lacks `on_step`. Errors: those of
// compose_codec().
Result<StepClockSetup> plan_clock(const RunConfig& run, const RunConfig& opening, const Topology& topology,
                                  const BufferPlan& buffers, const Layout& model,
                                  std::size_t payload_capacity, std::uint64_t seed);

}  // namespace gossamer::sim
