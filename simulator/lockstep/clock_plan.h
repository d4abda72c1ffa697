// Prepares the StepClock of a run, for built-in algorithms and for rules.
#pragma once

#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "base/input_limits.h"
#include "gossip/edge_opener.h"
#include "gossip/engine.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/group/data_plane/data_plane.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

// Fails if the clock and the records of that many edges cannot fit into memory.
inline Result<> check_edge_memory(std::size_t peers, std::size_t degree) {
  constexpr double kBytesPerEdgeMin = 400;  // its connection, its payload's times, and both ends' records
  return check_memory_need(kBytesPerEdgeMin * static_cast<double>(peers * degree),
                           fmt::format("simulating {} peers with {} neighbours each", peers, degree),
                           "use fewer peers or a sparser graph");
}

// Uses the limits that DataPlane::open() gives the channels and the engine. The result lacks `on_step`.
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
