// Judges whether the peers' models diverge, from the sizes that one peer measures.
//
// The *distance* is the 2-norm of what mixing has last added to each part of the model. It is at most about
// the distance from the neighbours' mean, and the engine computes it anyway. The size of the model is needed
// only every 32 steps. Learning rates play no part: they may be unknown, and differ between parameter groups.
//
// The monitor raises an *alarm* if
//
//   - the distance has doubled five times at a steady pace, and is no longer negligible. During a warm-up, or
//     after a jump of the gradients, each doubling takes longer than the one before;
//   - the distance has outgrown the whole model, as that was while the peers were still close; or
//   - the weights have exploded.
//
// During an alarm, it compares the weights with those from before it. A distance that falls again is no proof
// of health: an explosion may leave a network without gradients, whose copies then agree perfectly.
//
// The monitor only judges; stabilizer.h has the remedies. Nothing here does I/O or is thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <vector>

#include "base/state_archive.h"

namespace gossamer {

namespace stored {
class DoublingsState;
}

// Records when a series has doubled without falling back. A jump counts only once, whatever its size.
class Doublings {
 public:
  // Returns whether `value` is another doubling. Zeros are ignored.
  bool observe(double value, std::uint64_t step);
  // Whether there are five, and they have not slowed down, as with exponential growth.
  bool are_steady() const;
  // The step of the first of the last five that has exceeded `value`.
  std::optional<std::uint64_t> first_above(double value) const;
  // The steps of those that are later than `after`, or can still become a part of five steady ones although
  // no further one has come until `now`. A single doubling has no pace, so it does not count as such a part.
  std::vector<std::uint64_t> unsettled(std::uint64_t after, std::uint64_t now) const;

  void save(stored::DoublingsState& to) const;
  // Returns nullopt if the state is invalid.
  static std::optional<Doublings> load(const stored::DoublingsState& from);

 private:
  struct Doubling {
    std::uint64_t step;
    double value;
  };

  double peak_ = 0;  // the largest recent value
  double mark_ = 0;  // that peak at the last doubling or fall
  std::vector<Doubling> recent_;
};

class DivergenceMonitor {
 public:
  // A round that has closed.
  struct Round {
    std::uint64_t step = 0;  // of the job, when the round began
    double distance = 0;
    std::uint32_t fragments = 1;  // the number of rounds that exchange the whole model once
  };
  // Describes the weights that this process exchanges.
  struct ModelSize {
    double norm = 0;                     // their 2-norm, without outliers
    std::vector<float> magnitudes = {};  // the largest in each tensor
    // For each tensor, a magnitude that has been usual so far. Without these, weights may grow freely.
    std::vector<double> scales = {};
  };
  using MeasureModel = std::function<ModelSize()>;

  // `has_remedies` says that the caller acts on is_growing(), and decides when to give_up().
  void observe(const Round& round, bool has_remedies, const MeasureModel& measure);
  // Takes the root mean square distance of the models from their mean, if the caller knows it. That shows a
  // drift which slow mixing keeps out of the rounds. It may arrive late, and affects only is_drifting().
  void observe_consensus(double distance) { consensus_distance_ = distance; }
  // Call after the last step. A model that is ruined now has no time to recover, so the run has diverged.
  void finish(const MeasureModel& measure);
  // Declares that the run has diverged after `healthy_step`, or after healthy_step() if that is earlier.
  void give_up(std::uint64_t healthy_step);

  // The largest distance of the last few rounds.
  double distance() const { return distance_; }
  // That distance as a share of the model's norm, or 0 until the model has been measured. Each peer has its
  // own value. In a synchronous run, it does not depend on timing.
  double relative_distance() const;
  // Whether the relative distance has been so large for so long that it costs quality, even without growth.
  bool is_drifting() const;

  // Set during an alarm: the last step at which the model is taken to have been intact.
  std::optional<std::uint64_t> healthy_step() const { return healthy_step_; }
  // An alarm dates the damage back to one of the doublings that have led to it. Returns the values that
  // healthy_step() may take if the recent doublings continue. Empty during an alarm, and in the first 16
  // steps, in which the distance builds up from zero.
  std::set<std::uint64_t> possible_healthy_steps() const;
  // A fragment shows a growth only at its next turn. Returns the healthy_step() of a growth that begins to
  // show in the next round. Empty without fragments, and at the same times as possible_healthy_steps().
  std::optional<std::uint64_t> judged_step() const;
  // Whether the last round has doubled the distance in one of the ways that raise an alarm.
  bool is_growing() const { return is_growing_; }
  // Whether the distance is comparable to the model during an alarm, so that all models may be damaged.
  bool is_far_apart() const;
  // Whether the weights are far larger than before the alarm. Only a convex problem recovers from that.
  bool is_ruined() const;
  // Whether the run must fail.
  bool has_diverged() const { return has_diverged_; }

  // A resumed run judges again whether it has diverged, because its settings may have changed.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

 private:
  // The sizes of the run while it was last known to be healthy.
  struct Reference {
    double norm = 0;
    double distance = 0;
    std::uint64_t step = 0;
    std::vector<double> scales = {};
  };
  // The rounds since the last periodic measurement.
  struct Window {
    std::uint64_t steps = 0;
    std::uint64_t rounds = 0;
    double sum = 0;  // of their distances
    double largest = 0;
  };

  void take_size(const ModelSize& model);
  void end_window(const ModelSize& model, bool has_fragments);
  bool has_outgrown_model() const;
  bool awaits_alarm() const { return !healthy_step_ && reference_.norm > 0; }
  std::uint64_t last_step_before(std::uint64_t doubling) const;
  void raise_alarm(std::uint64_t healthy_step, const ModelSize& model);
  void follow_alarm(std::uint64_t steps, bool has_remedies);

  // Of the last round.
  std::uint64_t step_ = 0;
  std::uint64_t round_steps_ = 1;  // since the round before
  std::uint32_t fragments_ = 1;

  double distance_ = 0;
  double consensus_distance_ = 0;
  double norm_ = 0;
  double weight_growth_ = 0;  // the largest ratio of a magnitude to its scale in `reference_`
  Doublings doublings_;
  Window window_;
  std::uint64_t drifting_windows_ = 0;  // in a row

  // A fragment shows a growth only at its next turn, so a measurement is a candidate until the next one.
  Reference candidate_;
  Reference reference_;

  std::optional<std::uint64_t> healthy_step_;
  std::uint64_t calm_steps_ = 0;    // in a row, during the alarm
  std::uint64_t ruined_steps_ = 0;  // likewise
  bool is_growing_ = false;
  bool has_diverged_ = false;
};

}  // namespace gossamer
