#include "runtime/monitoring/metrics/drift.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "gossip/algorithms.h"

namespace gossamer {
namespace {

std::string_view drift_remedy(const ExchangeOptions& options, const SynchronizationOptions& schedule) {
  const Algorithm* const algorithm = find_algorithm(options.algorithm);
  if (algorithm && algorithm->lossy_codecs && algorithm->find_option("step_size")) {
    if (options.mixing.options.contains("step_size")) return "set mixing.step_size to auto, or compress less";
    return "compress less, or lower the learning rate";
  }
  if (schedule.local_steps > 1) return "lower synchronization.local_steps or the learning rate";
  return "lower the learning rate, or use a topology that mixes faster";
}

// Returns the position of `step` in the repeating pattern of local steps, exchanges and exact averages.
std::uint64_t phase(std::uint64_t step, const SynchronizationOptions& schedule) {
  return step % (schedule.cycle() * schedule.fragments * std::max(schedule.average_every, 1u));
}

// Returns the number of steps for which the distance may grow after the start or a change of the training.
std::uint64_t settling_steps(const SynchronizationOptions& schedule) {
  return std::max<std::uint64_t>(50, std::uint64_t{2} * schedule.local_steps);
}

}  // namespace

bool DriftDetector::is_large_and_growing(const Sample& sample) const {
  constexpr double kLarge = 0.2;  // fraction of the model's norm
  return sample.distance > kLarge * sample.model_norm && sample.distance > earlier_distance_;
}

bool DriftDetector::track_instability(const Sample& sample, const SynchronizationOptions& schedule) {
  constexpr double kNegligible = 0.01;  // fraction of the model's norm; rounding to 16 bits stays below it
  // Even peers that never mix only double their distance when the step count doubles.
  constexpr double kSurge = 5;
  // A surge that levels off is harmless. Unfreezing layers causes one.
  constexpr double kFurtherGrowth = 3;
  // With periodic exchanges, the distance depends on where in the period a sample was taken.
  if (!earlier_phases_.contains(phase(sample.step, schedule))) return false;
  const double lr_growth = earlier_lr_ > 0 ? peak_lr_ / earlier_lr_ : 1;
  if (surge_ && earlier_distance_ >= surge_->distance) surge_.reset();  // it has become the baseline
  if (!(sample.distance > std::max(kNegligible * sample.model_norm, kSurge * lr_growth * earlier_distance_)))
    return false;
  if (!surge_) surge_ = sample;
  if (sample.step <= surge_->step + settling_steps(schedule))
    surge_->distance = std::max(surge_->distance, sample.distance);
  return sample.distance > kFurtherGrowth * surge_->distance;
}

std::optional<std::string> DriftDetector::observe(const Sample& sample,
                                                  const SynchronizationOptions& schedule) {
  constexpr int kRequiredEvidence = 3;  // distances are noisy estimates
  if (!std::isfinite(sample.distance)) return std::nullopt;
  // The distance also grows when gossip starts or the number of local steps changes, so the comparison
  // restarts there.
  const std::uint64_t change = std::max(schedule.exact_steps, schedule.local_sgd_start_step);
  if (!first_step_ || (*first_step_ <= change && sample.step > change)) {
    first_step_ = sample.step;
    recent_.clear();
    earlier_phases_.clear();
    surge_.reset();
  }
  peak_lr_ = std::fmax(peak_lr_, sample.learning_rate);
  for (; !recent_.empty() && 2 * recent_.front().step <= *first_step_ + sample.step; recent_.pop_front()) {
    earlier_distance_ = std::max(earlier_distance_, recent_.front().distance);
    earlier_lr_ = std::fmax(earlier_lr_, recent_.front().learning_rate);
    earlier_phases_.insert(phase(recent_.front().step, schedule));
  }
  recent_.push_back(sample);
  if (sample.step < *first_step_ + settling_steps(schedule)) return std::nullopt;

  const bool drifting = track_instability(sample, schedule) || is_large_and_growing(sample);
  if (drifting)
    evidence_ = std::min(evidence_ + 1, kRequiredEvidence);
  else
    evidence_ = std::max(evidence_ - 1, 0);
  if (evidence_ < kRequiredEvidence || sample.distance < 2 * reported_distance_) return std::nullopt;
  // Beyond the model's norm, training has diverged and further warnings add nothing.
  reported_distance_ = sample.distance > sample.model_norm ? HUGE_VAL : sample.distance;
  return fmt::format(
      "the local models are drifting apart: by step {}, the consensus distance has grown to {:.3g}, which is "
      "{:.0f} % of the model's norm; {}",
      sample.step, sample.distance, 100 * sample.distance / sample.model_norm,
      drift_remedy(options_, schedule));
}

}  // namespace gossamer
