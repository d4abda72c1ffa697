// Decides when a run with `balance: auto` divides its micro-batches anew.
//
// The policy assumes a speed for each peer, and keeps that assumption until the peer's recent steps clearly
// contradict it. The more peers there are, the more evidence that takes, so jitter rarely changes anything.
// The shares change if the members do, or if other counts would be noticeably faster at the assumed speeds.
// The more wrong the assumed speeds are, the fewer steps it takes to contradict them.
//
// Nothing here does I/O or is thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "runtime/plan/shares.h"

namespace gossamer {

// The times of a peer's computation in successive steps with the same count.
struct SpeedReport {
  static constexpr std::size_t kFewestSteps = 2;
  static constexpr std::size_t kSteps = 8;

  std::uint32_t count = 0;
  std::vector<double> seconds = {};  // per step; positive and finite

  // The length of a peer's next report, if it has reported `reported_steps` with its count. The first reports
  // are short, because a large difference in speed shows at once.
  static std::size_t next_length(std::size_t reported_steps);
};

class SharePolicy {
 public:
  explicit SharePolicy(std::size_t ranks) : recent_(ranks), speeds_(ranks) {}

  // REQUIRES: `peer` is a valid rank, and the report has a positive count and at least kFewestSteps times.
  void add(PeerId peer, const SpeedReport& report);
  // Returns a change without a step, unless `latest` still suits the `members`. `current` has the counts that
  // the peers are timing, and differs from `latest` until that takes effect.
  // REQUIRES: both have a count for each rank, and `members` are distinct ranks, at least one.
  std::optional<ShareChange> decide(const ShareChange& current, const ShareChange& latest,
                                    std::span<const PeerId> members);

 private:
  // In micro-batches per second.
  struct MeasuredSpeed {
    PeerId peer = 0;
    double low = 0;
    double median = 0;
    double high = 0;
  };

  MeasuredSpeed measure_speed(PeerId peer, std::size_t members) const;
  void assume_unknown_speeds(const ShareChange& latest, std::span<const PeerId> members);
  std::vector<MeasuredSpeed> measure_speeds(const ShareChange& current,
                                            std::span<const PeerId> members) const;
  bool times_suffice(std::span<const MeasuredSpeed> measured) const;
  void revise_speeds(std::span<const MeasuredSpeed> measured);

  std::vector<SpeedReport> recent_;  // by rank; joins the last few reports
  std::vector<double> speeds_;       // by rank, in a common unit; 0 if unknown
};

}  // namespace gossamer
