#include "runtime/metrics/drift.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "gossip/algorithms.h"

namespace gossamer {
namespace {

std::string_view drift_remedy(const ExchangeOptions& options) {
  if (const Algorithm* algorithm = find_algorithm(options.algorithm); algorithm && algorithm->step_size)
    return options.mixing.step_size != 0 ? "set mixing.step_size to auto, or compress less"
                                         : "compress less, or lower the learning rate";
  if (options.synchronization.local_steps > 1)
    return "lower synchronization.local_steps or the learning rate";
  return "lower the learning rate, or use a topology that mixes faster";
}

// Returns a number of steps after which the pattern of exchanges repeats.
std::uint64_t exchange_period(const SynchronizationOptions& options) {
  const std::uint64_t cycle = options.local_steps / options.fragments - 1 + options.mixing_steps;
  return cycle * options.fragments * std::max(options.average_every, 1u);
}

}  // namespace

bool DriftDetector::is_drifting(const Sample& sample) const {
  // Fractions of the model's norm. Rounding to 16 bits alone stays below the smaller one.
  constexpr double kLarge = 0.2, kNegligible = 0.01;
  // Even peers that never mix only double their distance when the step count doubles.
  constexpr double kUnstableGrowth = 5;
  if (sample.distance > kLarge * sample.model_norm) return sample.distance > earlier_distance_;
  // With periodic exchanges, the distance depends on where in the period a sample was taken.
  if (!earlier_phases_.contains(sample.step % exchange_period(options_.synchronization))) return false;
  const double lr_growth = earlier_lr_ > 0 ? peak_lr_ / earlier_lr_ : 1;
  return sample.distance > kNegligible * sample.model_norm &&
         sample.distance > kUnstableGrowth * lr_growth * earlier_distance_;
}

std::optional<std::string> DriftDetector::observe(const Sample& sample) {
  constexpr std::uint64_t kGraceSteps = 50;  // peers start equal, so the distance always grows at first
  constexpr int kRequiredEvidence = 3;       // distances are noisy estimates
  if (!std::isfinite(sample.distance)) return std::nullopt;
  // The distance also grows when local steps begin, so the comparison restarts there.
  const SynchronizationOptions& synchronization = options_.synchronization;
  const std::uint64_t local_start =
      synchronization.local_steps > 1 ? synchronization.local_sgd_start_step : 0;
  if (!first_step_ || (*first_step_ <= local_start && sample.step > local_start)) {
    first_step_ = sample.step;
    recent_.clear();
    earlier_phases_.clear();
  }
  peak_lr_ = std::fmax(peak_lr_, sample.learning_rate);
  for (; !recent_.empty() && 2 * recent_.front().step <= *first_step_ + sample.step; recent_.pop_front()) {
    earlier_distance_ = std::max(earlier_distance_, recent_.front().distance);
    earlier_lr_ = std::fmax(earlier_lr_, recent_.front().learning_rate);
    earlier_phases_.insert(recent_.front().step % exchange_period(synchronization));
  }
  recent_.push_back(sample);
  if (sample.step < *first_step_ + kGraceSteps) return std::nullopt;

  evidence_ = std::clamp(evidence_ + (is_drifting(sample) ? 1 : -1), 0, kRequiredEvidence);
  if (evidence_ < kRequiredEvidence || sample.distance < 2 * reported_distance_) return std::nullopt;
  // Beyond the model's norm, training has diverged and further warnings add nothing.
  reported_distance_ = sample.distance > sample.model_norm ? HUGE_VAL : sample.distance;
  return fmt::format(
      "the local models are drifting apart: by step {}, the consensus distance has grown to {:.3g}, which is "
      "{:.0f} % of the model's norm; {}",
      sample.step, sample.distance, 100 * sample.distance / sample.model_norm, drift_remedy(options_));
}

}  // namespace gossamer
