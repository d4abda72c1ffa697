// Detects local models that drift apart, from the consensus distances in the metrics.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <set>
#include <string>

#include "runtime/config/options.h"

namespace gossamer {

class DriftDetector {
 public:
  struct Sample {
    std::uint64_t step = 0;
    double distance = 0;    // consensus distance
    double model_norm = 0;  // 2-norm of the averaged model
    double learning_rate = 0;
  };

  // `options` must outlive the detector.
  explicit DriftDetector(const ExchangeOptions& options) : options_(options) {}

  // Takes samples in step order, with the current schedule. Returns a warning with a remedy if the distance
  // is large and still growing, or grows much faster than the learning rate explains. Warns again whenever
  // the distance has doubled, until it exceeds the model's norm.
  std::optional<std::string> observe(const Sample& sample, const SynchronizationOptions& schedule);

 private:
  bool is_large_and_growing(const Sample& sample) const;
  // Updates `surge_`, and returns whether the distance has kept growing since then.
  bool track_instability(const Sample& sample, const SynchronizationOptions& schedule);

  const ExchangeOptions& options_;
  std::optional<std::uint64_t> first_step_;
  std::deque<Sample> recent_;  // the second half of the observed steps
  // Maxima over the first half.
  double earlier_distance_ = 0;
  double earlier_lr_ = 0;
  std::set<std::uint64_t> earlier_phases_;  // their positions in the period of the exchanges
  std::optional<Sample> surge_;             // the start of a fast rise, and the distance that it settled at
  double peak_lr_ = 0;
  int evidence_ = 0;  // rises with each sample that indicates drift, and falls otherwise
  double reported_distance_ = 0;
};

}  // namespace gossamer
