#include "runtime/plan/overlap_policy.h"

#include <algorithm>
#include <cmath>

namespace gossamer {
namespace {

constexpr std::uint64_t kFewestStepsForMeans = StepTimes::kUnusualSteps + 8;

}  // namespace

// A job's first time lacks a part of its step, so it counts only until there is a second one.
void StepTimes::add(double slowest, double slowest_mean) {
  shortest = steps < 2 ? slowest : std::min(shortest, slowest);
  if (++steps <= kUnusualSteps) return;
  sum_of_slowest += slowest;
  slowest_of_means = slowest_mean;
}

StepTimes StepTimes::after_resume() const {
  if (steps < kFewestStepsForMeans) return {};
  StepTimes complete = *this;
  complete.steps = kEnoughSteps;
  complete.sum_of_slowest *=
      static_cast<double>(kEnoughSteps - kUnusualSteps) / static_cast<double>(steps - kUnusualSteps);
  return complete;
}

double StepTimes::typical() const {
  constexpr double kLargestRatio = 2;  // a late compilation could inflate the mean by any factor
  return steps < kFewestStepsForMeans ? shortest : std::min(slowest_of_means, kLargestRatio * shortest);
}

// A peer that is always slow sets the pace of delayed rounds too, so only the rest of the wait counts. The
// largest of many means is somewhat too large, by about as much as delayed rounds fail to absorb.
double StepTimes::spread() const {
  constexpr double kShortestSeconds = 0.03;  // shorter steps vary with the load of the host
  if (steps < kFewestStepsForMeans || shortest < kShortestSeconds) return 0;
  return std::max((sum_of_slowest / static_cast<double>(steps - kUnusualSteps)) - slowest_of_means, 0.);
}

// Fitted to the GPT of docs/concepts/benchmark.md.
double steps_lost_to_delay(std::size_t peers) {
  constexpr double kPerRootOfPeers = 0.05;
  return kPerRootOfPeers * std::sqrt(static_cast<double>(peers));
}

double blocking_step_seconds(const OverlapFacts& facts) {
  return facts.times.typical() + facts.times.spread() + facts.blocking.transfer + facts.blocking.latency;
}

bool blocking_is_faster(const OverlapFacts& facts, double delayed_seconds, std::size_t peers) {
  constexpr double kNoiseSeconds = 1e-3;  // of the probes; it should not decide a run's result
  return blocking_step_seconds(facts) <= (delayed_seconds * (1 + steps_lost_to_delay(peers))) + kNoiseSeconds;
}

}  // namespace gossamer
