#include "runtime/config/exchange_profile.h"

#include <algorithm>
#include <cmath>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/composition.h"

namespace gossamer {
namespace {

void set_hidden_share(const ExchangeOptions& options, ExchangeProfile& profile) {
  constexpr double kBackwardShare = 2.0 / 3;  // of a step
  const bool is_delayed = options.overlap == Overlap::delayed || max_open_rounds(options) > 1;
  if (is_delayed) {
    profile.blocking_share = static_cast<double>(options.mixing.blocking_hops) / profile.hops;
    profile.overlapped_steps = profile.steps_per_round;
  } else if (options.overlap != Overlap::none) {
    profile.blocking_share = 0;
    profile.overlapped_steps = options.priority_scheduling ? 1 : kBackwardShare;
  }
}

Result<std::optional<PeerId>> find_server(const ExchangeOptions& options, const Topology& topology) {
  const Layout smallest_model = Layout::flat(1);
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(options));
  GOSSAMER_TRY_ASSIGN(const auto mixer,
                      compose_mixer(options, mixer_setup(options, 0, topology, *codec, smallest_model)));
  return mixer->traits().server;
}

}  // namespace

Layout typical_layout(std::size_t parameters) {
  constexpr std::size_t kMatrices = 16;
  constexpr std::size_t kSmallestSide = 32;  // smaller matrices are compressed like biases; see Tensor::small
  const auto side = static_cast<std::size_t>(std::sqrt(parameters / kMatrices));
  if (side < kSmallestSide) return Layout::flat(parameters);
  Layout layout;
  for (std::size_t i = 0; i < kMatrices; ++i) layout.add("", {side, side});
  if (layout.size() < parameters) layout.add("", {parameters - layout.size()});
  return layout;
}

Result<ExchangeProfile> profile_exchange(const ExchangeOptions& options, const Topology& topology,
                                         const Layout& model) {
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  const SynchronizationOptions& schedule = options.synchronization;
  const TrafficPlan flow = traffic(options, topology);
  const BufferPlan plan(options, topology, model);
  GOSSAMER_TRY_ASSIGN(const BufferLimits limits, plan.expected_limits());
  GOSSAMER_TRY_ASSIGN(const std::size_t encoded_bytes, plan.encoded_bytes());

  const std::size_t chunks = (plan.chunk_count() + schedule.fragments - 1) / schedule.fragments;
  ExchangeProfile profile{.hops = flow.hops,
                          .fragments = schedule.fragments,
                          .steps_per_round = static_cast<double>(schedule.cycle()) / schedule.mixing_steps,
                          .payload_bytes = static_cast<double>(encoded_bytes) / schedule.fragments,
                          .chunks = chunks,
                          .window = limits.window,
                          .active_chunks = std::min(limits.active_chunks, chunks),
                          .asynchronous = algorithm.asynchronous,
                          .max_skips = schedule.max_skips};
  if (algorithm.asynchronous && !algorithm.only_pushes) {
    profile.hops = 2;
    GOSSAMER_TRY_ASSIGN(profile.server, find_server(options, topology));
  }
  if (flow.pattern != TrafficPlan::Pattern::graph && flow.pattern != TrafficPlan::Pattern::all_gather) {
    profile.hops = 2;
    profile.payload_bytes /= static_cast<double>(topology.peer_count());
  }
  set_hidden_share(options, profile);
  return profile;
}

}  // namespace gossamer
