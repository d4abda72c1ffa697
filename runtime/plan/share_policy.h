// Decides when a run with `balance: auto` divides its micro-batches anew.
//
// The policy assumes a speed for each peer, and keeps that assumption until the peer's recent steps clearly
// contradict it. Jitter therefore changes nothing, however many peers there are. The shares change if the
// members do, or if other counts would be noticeably faster at the assumed speeds.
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

  // Whether the times determine the speed well enough for a decision. kSteps always do, and fewer do if they
  // vary little.
  bool suffices() const;
};

class SharePolicy {
 public:
  explicit SharePolicy(std::size_t ranks) : recent_(ranks), speeds_(ranks) {}

  // REQUIRES: `peer` is a valid rank, and the report has a positive count and at least kFewestSteps times.
  void add(PeerId peer, const SpeedReport& report);
  // Returns a change without a step, unless `latest` still suits the `members`.
  // REQUIRES: `latest` has a count for each rank, and `members` are distinct ranks, at least one.
  std::optional<ShareChange> decide(const ShareChange& latest, std::span<const PeerId> members);

 private:
  void assume_unknown_speeds(const ShareChange& latest, std::span<const PeerId> members);
  void revise_speeds(std::span<const PeerId> members);

  std::vector<SpeedReport> recent_;  // by rank; joins the last few reports
  std::vector<double> speeds_;       // by rank, in a common unit; 0 if unknown
};

}  // namespace gossamer
