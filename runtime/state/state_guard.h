// Rejects buffers and optimizer state that are non-finite or implausibly large. UpdateGuard does the same for
// the weights.
//
// Gossip does not spread this state to other peers, and a fault stays in it for many steps. It is therefore
// checked only every kInterval steps, and whenever it is about to leave the peer.
//
// The "scale" of a tensor is its largest magnitude so far. It counts as at least 1, because gradients and
// their moments may stay tiny for any time. Statistics vary far more than weights, and some are squares, so a
// buffer may grow to max_growth^3 times its scale, and optimizer state to max_growth^6 times.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>

#include "base/result.h"

namespace gossamer {

// The largest magnitude in a buffer, or in one kind of optimizer state, such as all second moments.
struct StateMagnitude {
  std::string name;  // unique, and suitable for messages
  double value = 0;  // NaN if any element is
  bool is_buffer = false;
};

class StateGuard {
 public:
  static constexpr std::uint64_t kInterval = 16;  // steps

  // With a `max_growth` of 0, all state is accepted.
  explicit StateGuard(double max_growth) : max_growth_(max_growth) {}

  // Lets the kInterval steps after `step` set the scales, because the state was replaced.
  void calibrate(std::uint64_t step) { calibration_end_ = step + kInterval; }
  // Exempts the buffers that were initialized or loaded with non-finite values, such as masks.
  void accept(std::span<const StateMagnitude> state);
  // State that has always been absent or zero may take any finite value. Errors: diverged.
  Result<> check(std::span<const StateMagnitude> state, std::uint64_t step);

 private:
  const double max_growth_;
  std::uint64_t calibration_end_ = kInterval;
  std::map<std::string, double> scales_;  // infinite if exempt
};

}  // namespace gossamer
