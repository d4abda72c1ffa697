// Measures the learning-rate multiplier for optimizers that normalize their updates, such as Adam or Muon.
//
// Such an optimizer takes steps of the same size for any batch size. Mixing cancels the noise in the peers'
// updates, so the model moves up to sqrt(peers) times less than it would with averaged gradients.
//
// A peer can observe this without communicating. Over a window of steps, let u be the sum of its own updates
// and d the displacement of its model, which includes mixing. The retained fraction r = <u, d> / <u, u>
// estimates |mean update|^2 / |local update|^2. It is 1 if the peers agree or do not mix, and 1 / peers if
// their updates are independent. The multiplier is 1 / sqrt(r), for a moving average of r that starts at 1.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "base/serial.h"

namespace gossamer {

class LrScaleEstimator {
 public:
  static constexpr std::size_t kSampleSize = 4096;  // recommended number of parameters to observe

  // Records a fixed sample of the parameters, taken directly before and after an optimizer step. A different
  // sample size discards the current window. REQUIRES: both spans have the same size.
  void observe(std::span<const float> before, std::span<const float> after);

  // The multiplier for the next step, between 1 and `limit`.
  double scale(double limit) const;
  // The number of completed windows. The estimate changes only when this does.
  std::uint64_t windows() const { return windows_; }

  void save(Writer& to) const;
  // The result is valid only if from.ok() afterwards.
  static LrScaleEstimator load(Reader& from);

 private:
  void end_window(std::span<const float> parameters);

  double retained_ = 1;
  std::uint64_t windows_ = 0;
  std::uint32_t steps_ = 0;     // in the current window
  std::vector<float> start_;    // the sample at the start of the window
  std::vector<float> updates_;  // the sum of the local updates since then
};

}  // namespace gossamer
