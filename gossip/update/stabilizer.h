// Notices that the peers' models drift apart, and chooses a remedy. damping.h explains why they may.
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
// Neither class is thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <vector>

#include "base/serial.h"

namespace gossamer {

// Counts how often the corrections of successive rounds have doubled without falling back. A jump counts only
// once, whatever its size, and a rise or fall that follows the learning rate does not count.
class DistanceWatch {
 public:
  // `norm` is that of one round's correction, which is what mixing has added to the model. `lr` is NaN if it
  // is unknown.
  void observe(double norm, double lr);
  std::size_t doublings() const { return doubled_marks_.size(); }
  // Forgets the doublings that began below `norm`.
  void forget_below(double norm);

  void save(Writer& to) const;
  void load(Reader& from);

 private:
  double peak_ = 0;     // the largest recent norm
  double peak_lr_ = 0;  // the largest recent learning rate
  double mark_ = 0;     // these peaks when the count last changed
  double mark_lr_ = 0;
  std::vector<double> doubled_marks_;  // the mark from which each counted doubling began
};

class Stabilizer {
 public:
  enum class Remedy : std::uint8_t { none, waiting, midpoints, waiting_again };

  struct ModelSize {
    double norm = 0;           // the 2-norm of the weights that this process exchanges, without outliers
    double unit_roundoff = 0;  // of their coarsest type
  };
  // Waits for the device, so it is called only if the distances have grown.
  using MeasureModel = std::function<ModelSize()>;

  // Records a round that has closed. See DistanceWatch::observe() for `norm` and `lr`. `heard_stage` is the
  // highest stage() in the round's payloads.
  void observe(double norm, double lr, std::uint8_t heard_stage);
  // Acts on the last observed round, unless it already has. A checkpoint may observe a round early, so this
  // is separate: the result depends on the model, and must not depend on when the run saves.
  // `can_wait` is false if the run has no remedies, as with asynchronous peers.
  void decide(bool can_wait, const MeasureModel& measure);

  // It never falls. In a run without remedies, it stays 0.
  std::uint8_t stage() const { return stage_; }
  // The remedy for the next round. It is `none` while the last learning rate is below stable_lr().
  Remedy remedy() const;
  // The remedy for learning rates from stable_lr() on.
  Remedy chosen_remedy() const { return static_cast<Remedy>(stage_ % kRemedies); }
  // 0 if the remedy is never suspended, because the rate is unknown or tiny. REQUIRES: stage() > 0.
  double stable_lr() const;
  // Whether the models are far apart after a lasting growth, so that they may all be ruined.
  bool has_drifted_apart() const { return has_drifted_apart_; }
  // Whether the distances have kept growing in a run without remedies.
  bool grows_unchecked() const { return grows_unchecked_; }
  bool has_diverged() const { return has_diverged_; }

  // The whole state, for a run that continues exactly.
  void save(Writer& to) const;
  void load(Reader& from);
  // Only the stage, for a run that restarts from averaged models.
  void save_remedy(Writer& to) const;
  void load_remedy(Reader& from);

 private:
  static constexpr int kRemedies = 4;

  bool check_distances(const MeasureModel& measure);
  void choose_remedy();
  void judge_without_remedies();
  void enter(int stage);

  DistanceWatch distances_;
  std::uint8_t stage_ = 0;
  std::uint64_t rounds_in_stage_ = 0;  // without those in which the remedy was suspended
  std::uint64_t doublings_in_stage_ = 0;
  std::uint64_t unremedied_doublings_ = 0;  // since the last round with a remedy
  bool has_drifted_apart_ = false;
  bool grows_unchecked_ = false;
  bool has_diverged_ = false;

  // The last observed round.
  double norm_ = 0;
  double lr_ = std::numeric_limits<double>::quiet_NaN();
  std::uint8_t heard_stage_ = 0;
  bool is_check_due_ = false;
  bool is_undecided_ = false;
};

}  // namespace gossamer
