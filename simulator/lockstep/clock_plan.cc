#include "simulator/lockstep/clock_plan.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>

#include "base/input_limits.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/collectives/slice_plan.h"
#include "gossip/edge_opener.h"
#include "gossip/engine.h"
#include "runtime/config/composition.h"
#include "runtime/group/data_plane/data_plane.h"
#include "simulator/event_loop.h"
#include "topologies/topology_spec.h"

namespace gossamer::sim {
namespace {

// The gradient of a PipelinedAllReduce.
struct AveragedGradient {
  std::size_t peers = 0;
  std::size_t size = 0;       // elements
  std::size_t slice_max = 0;  // elements
  std::size_t element_bytes = 0;
};

// Each stripe is a chunk.
WarmUpSetup plan_ring_all_reduce(const AveragedGradient& gradient, std::size_t window) {
  const std::size_t peers = gradient.peers;
  const RingSlices ring =
      RingSlices::plan(gradient.size, peers, PipelinedAllReduce::count_blocks(gradient.size, peers),
                       gradient.slice_max, window);
  WarmUpSetup warm_up{.active_chunks = ring.depth};
  for (std::uint32_t stripe = 0; stripe < ring.stripes; ++stripe)
    for (std::uint32_t phase = 0; phase < 2 * (peers - 1); ++phase)
      for (PeerId from = 0; from < peers; ++from) {
        const auto [begin, end] = ring.slice(stripe, from, phase);
        warm_up.payloads.push_back({.from = from,
                                    .to = static_cast<PeerId>((from + 1) % peers),
                                    .chunk = stripe,
                                    .sent_in = phase,
                                    .used_in = phase,
                                    .bytes = (end - begin) * gradient.element_bytes});
      }
  return warm_up;
}

// Each slice is a chunk. A peer awaits its children in phase 0, and its parent in phase 1.
WarmUpSetup plan_tree_all_reduce(const AveragedGradient& gradient) {
  std::vector<PeerId> ranks(gradient.peers);
  std::iota(ranks.begin(), ranks.end(), PeerId{0});
  const std::vector<std::size_t> parents = spanning_tree({}, ranks, /*fanout=*/2).value();
  const std::size_t largest = largest_tree_slice(gradient.size, 1, gradient.slice_max);
  const std::size_t slices = (gradient.size + largest - 1) / largest;
  WarmUpSetup warm_up;
  for (std::uint32_t slice = 0; slice < slices; ++slice) {
    const std::size_t count = gradient.size * (slice + 1) / slices - gradient.size * slice / slices;
    const std::size_t bytes = count * gradient.element_bytes;
    for (PeerId child = 1; child < gradient.peers; ++child) {
      const auto parent = static_cast<PeerId>(parents[child]);
      warm_up.payloads.push_back(
          {.from = child, .to = parent, .chunk = slice, .sent_in = 1, .used_in = 0, .bytes = bytes});
      warm_up.payloads.push_back(
          {.from = parent, .to = child, .chunk = slice, .sent_in = 2, .used_in = 1, .bytes = bytes});
    }
  }
  return warm_up;
}

WarmUpSetup plan_warm_up(const RunConfig& run, const RunConfig& opening, std::size_t peers, std::size_t size,
                         const BufferLimits& limits) {
  if (run.synchronization.exact_steps == 0) return {};
  const AveragedGradient gradient{.peers = peers,
                                  .size = size,
                                  .slice_max = std::min(limits.payload_size, kSliceBytesMax) / sizeof(float),
                                  .element_bytes = run.exact_dtype == "bf16" ? 2 : sizeof(float)};
  WarmUpSetup warm_up = reduces_on_ring(peers, run.network.shares_hosts)
                            ? plan_ring_all_reduce(gradient, limits.window)
                            : plan_tree_all_reduce(gradient);
  warm_up.steps = run.synchronization.exact_steps;
  constexpr std::size_t kSmallGradient = std::size_t{1} << 20;  // as in ExactSteps
  warm_up.speculates = opening.overlap != Overlap::none && size <= kSmallGradient;
  return warm_up;
}

// Returns the limits that DataPlane::open() gives the channels and the engine.
Result<BufferLimits> limits_of(const RunConfig& run, const Topology& topology, const BufferPlan& buffers,
                               const Layout& model, std::size_t payload_capacity) {
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(run));
  BufferLimits limits = buffers.limits(
      std::max({Engine::kPayloadSizeMin, payload_capacity, buffers.largest_fragment_payload(model, *codec)}),
      min_window_bytes(run, topology, model, /*enlarged=*/1));
  if (run.open.fragments || run.open.overlap || run.open.hops || waits_for_tuned_hops(run))
    limits.active_chunks = std::min<std::size_t>(limits.active_chunks, limits.window);
  return limits;
}

// The channels are those of `opening`, widened for the `planned` hops.
Result<BufferLimits> limits_of_opening(const RunConfig& opening, const Layout& model,
                                       const BufferLimits& planned) {
  if (!opening.open.fragments && !opening.open.overlap && !opening.open.hops) return planned;
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(opening.topology));
  const BufferPlan buffers(opening, *topology, model);
  GOSSAMER_TRY_ASSIGN(const std::size_t capacity, buffers.largest_payload());
  GOSSAMER_TRY_ASSIGN(BufferLimits limits, limits_of(opening, *topology, buffers, model, capacity));
  limits.mailboxes = std::max(limits.mailboxes, planned.mailboxes);
  return limits;
}

}  // namespace

Result<> check_edge_memory(std::size_t peers, std::size_t degree) {
  constexpr double kBytesPerEdgeMin = 400;  // its connection, its payload's times, and both ends' records
  return check_memory_need(kBytesPerEdgeMin * static_cast<double>(peers * degree),
                           fmt::format("simulating {} peers with {} neighbours each", peers, degree),
                           "use fewer peers or a sparser graph");
}

Result<StepClockSetup> plan_clock(const RunConfig& run, const RunConfig& opening, const Topology& topology,
                                  const BufferPlan& buffers, const Layout& model,
                                  std::size_t payload_capacity, std::uint64_t seed) {
  GOSSAMER_TRY_ASSIGN(const BufferLimits planned, limits_of(run, topology, buffers, model, payload_capacity));
  GOSSAMER_TRY_ASSIGN(const BufferLimits limits, limits_of_opening(opening, model, planned));
  StepClockSetup clock{
      .peers = topology.peer_count(),
      .seed = seed,
      .window = limits.window,
      .active_chunks = limits.active_chunks,
      .has_background_thread =
          opening.overlap != Overlap::none || (waits_for_tuned_hops(run) && traffic(run, topology).hops > 1),
      .blocking_hops = run.mixing.blocking_hops,
      .looks_ahead = run.mixing.lookahead,
      .warm_up = plan_warm_up(run, opening, topology.peer_count(), model.size(), limits),
      .on_step = {}};
  if (!follows_schedule(run)) return clock;
  // A RoundPacer has no effect while the receivers stay the same.
  clock.paces_rounds =
      buffers.in_place() && (topology.period() != 1 || run.synchronization.average_every > 0);
  if (topology.period() == 1) return clock;
  clock.edge_changes = topology.period() == 0 ? EdgeChanges::endless : EdgeChanges::periodic;
  const bool shares_mailboxes = limits.mailboxes < clock.peers - 1;
  const Round rounds_ahead = shares_mailboxes ? 1 : EdgeOpener::kRoundsAhead - 1;
  clock.steps_opened_ahead = rounds_ahead * run.synchronization.local_steps;
  return clock;
}

}  // namespace gossamer::sim
