// Which peers exchange the statistics of the update rule, and when they use the results.
//
// These choices decide the rounding and the age of the statistics, and so the weights. The protocols of this
// directory follow them, and so does the simulator's lockstep. Members are counted in the order of their
// ranks.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "runtime/config/options.h"

namespace gossamer {

// Whether peers compare values of the same step, and wait for them if necessary.
inline bool has_aligned_samples(const SynchronizationOptions& schedule) {
  return schedule.mode == Synchronization::sync && schedule.backup_workers == 0;
}

inline constexpr std::size_t kStepsPerStage = 2;  // that the message of a stage may take

// In one stage of an AsyncAllReduce, each member sends its sum so far `distance` places ahead.
struct StageRoute {
  std::size_t distance = 0;
  bool includes_own = false;  // it first adds its own values
};

inline std::vector<StageRoute> reduction_stages(std::size_t members) {
  std::vector<StageRoute> stages;
  for (auto digit = std::bit_width(members - 1); digit-- > 0;) {
    const std::size_t covered = (members - 1) >> digit;
    stages.push_back({.distance = (covered + 1) / 2, .includes_own = covered % 2 == 1});
  }
  return stages;
}

// The number of steps after which a run with fixed membership uses the sum of `step`. It starts short,
// because there is nothing else to estimate from.
inline std::uint64_t reduction_lag(const SynchronizationOptions& schedule, std::size_t stages,
                                   std::uint64_t step) {
  return std::min<std::uint64_t>(schedule.exchanges_in(step) / 3, kStepsPerStage * stages);
}

// The members that `self` asks for their gradients if it has a spike.
inline std::vector<std::size_t> norm_partners(std::size_t self, std::size_t members) {
  constexpr std::size_t kSampleSize = 16;  // including the one that asks
  const std::size_t count = std::min(members, kSampleSize);
  std::vector<std::size_t> partners;
  for (std::size_t i = 1; i < count; ++i) partners.push_back((self + i * members / count) % members);
  return partners;
}

}  // namespace gossamer
