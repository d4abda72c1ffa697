// Gives a StepClock the limits that DataPlane::open() gives the channels and the engine of the same run.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "gossip/edge_opener.h"
#include "gossip/engine.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/group/data_plane/data_plane.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

// The result lacks `on_step`.
inline StepClockSetup plan_clock(const RunConfig& run, const Topology& topology, const BufferPlan& buffers,
                                 std::size_t payload_capacity, std::uint64_t seed) {
  const BufferLimits limits = buffers.limits(std::max(Engine::kPayloadSizeMin, payload_capacity));
  StepClockSetup clock{.peers = topology.peer_count(),
                       .seed = seed,
                       .window = limits.window,
                       .active_chunks = limits.active_chunks,
                       .on_step = {}};
  if (!follows_schedule(run) || topology.period() == 1) return clock;
  clock.edge_changes = topology.period() == 0 ? EdgeChanges::endless : EdgeChanges::periodic;
  const bool shares_mailboxes = limits.mailboxes < clock.peers - 1;
  const Round rounds_ahead = shares_mailboxes ? 1 : EdgeOpener::kRoundsAhead - 1;
  clock.steps_opened_ahead = rounds_ahead * run.synchronization.local_steps;
  return clock;
}

}  // namespace gossamer::sim
