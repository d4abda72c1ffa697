// Chooses a remedy when the DivergenceMonitor finds that the peers' models move apart. damping.h explains why
// they may.
//
// A synchronous run tries these remedies in order, each for at least 50 rounds:
//
//   1. Each step waits for its round.
//   2. The peers also send the midpoint of their last update. Each peer keeps its own momentum, which
//      amplifies whatever a lossy codec or a sparse graph leaves of its distance d from the mean. The
//      midpoint lacks the part of d that changes its sign in every step: in a direction of curvature h, exact
//      averaging gives d[t+1] = (momentum - lr h / 2) d[t].
//   3. The peers only wait again. Midpoints can do harm, because h is then the curvature of a peer's own
//      batch.
//
// If the distances still keep growing, the run has diverged. Delayed gossip bears a quarter of any learning
// rate at which DDP is stable. A remedy is therefore suspended while the rate is below the "stable rate",
// which is a quarter of that of the alarm, and it returns with the next peak of a cyclic schedule.
//
// The peers need not switch in the same round, but all must follow the first. It slows the growth, so the
// others might never notice, and would keep the run at the edge of its stability. Their payloads therefore
// carry a "stage", which is a byte that encodes the stable rate and the remedy. A lower rate, or a later
// remedy for the same rate, gives a higher stage, and each peer adopts the highest that it hears.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <limits>

#include "base/state_archive.h"
#include "gossip/update/divergence_monitor.h"

namespace gossamer {

class Stabilizer {
 public:
  enum class Remedy : std::uint8_t { none, waiting, midpoints, waiting_again };

  // Acts on the round that `monitor` has just observed, and tells it to give up if no remedy is left. `lr` is
  // the round's learning rate, or NaN if that is unknown. `heard_stage` is the highest stage() in its
  // payloads.
  void react(DivergenceMonitor& monitor, double lr, std::uint8_t heard_stage);

  // It never falls.
  std::uint8_t stage() const { return stage_; }
  // The remedy for the next round. It is `none` while the last learning rate is below stable_lr().
  Remedy remedy() const;
  // The remedy for learning rates from stable_lr() on.
  Remedy chosen_remedy() const { return static_cast<Remedy>(stage_ % kRemedies); }
  // 0 if the remedy is never suspended, because the rate is unknown or tiny. REQUIRES: stage() > 0.
  double stable_lr() const;

  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

 private:
  static constexpr int kRemedies = 4;

  void enter(int stage, double distance);

  std::uint8_t stage_ = 0;
  std::uint64_t rounds_in_stage_ = 0;  // without those in which the remedy was suspended
  double first_distance_ = 0;          // in this stage
  double largest_distance_ = 0;        // in this stage
  double remedied_distance_ = 0;       // the smallest since the last round with a remedy
  double lr_ = std::numeric_limits<double>::quiet_NaN();
};

}  // namespace gossamer
