// Measures the learning-rate multiplier for optimizers that normalize their updates, such as Adam or Muon.
//
// Such an optimizer takes steps of the same size for any batch size. Mixing cancels the noise in the peers'
// updates, so the model moves up to sqrt(peers) times less than it would with averaged gradients.
//
// A peer can observe this without communicating. Over a window of steps, let u be the sum of its own updates
// without weight decay, and c the sum of the corrections from mixing. The retained fraction
// r = <u, u + c> / <u, u> estimates |mean of u over the peers|^2 / |u|^2. It is 1 if the peers agree, and
// 1 / peers if their updates are independent. The multiplier is 1 / sqrt(r), for a moving average of r that
// starts at 1.
//
// Adam normalizes by the power of single gradients. Over a window, a persistent signal adds up faster than
// noise, so the share of r that persists from the previous window is scaled down accordingly.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "base/serial.h"

namespace gossamer {

class LrScaleEstimator {
 public:
  static constexpr std::size_t kSampleSize = 4096;  // recommended number of parameters to observe

  // Records a fixed sample of the parameters, taken directly before and after an optimizer step. A different
  // sample size discards the current window. REQUIRES: both spans have the same size.
  //
  // The step's decoupled weight decay multiplied the parameters by `decay_factor`. `momentum` is that of an
  // optimizer that divides by the size of single gradients, such as Adam or RMSprop, and nullopt for one that
  // normalizes its momentum, such as Lion or Muon.
  void observe_update(std::span<const float> before, std::span<const float> after, float decay_factor = 1,
                      std::optional<double> momentum = 0);
  // Records the same sample after any mixing that followed the last update. Changes between this call and the
  // next update are ignored, and so are the parameters that they zero and a sample of a different size.
  void observe_mixing(std::span<const float> mixed);

  // The multiplier for the next step, between 1 and `limit`.
  double scale(double limit) const;
  // The number of completed windows. The estimate changes only when this does.
  std::uint64_t windows() const { return windows_; }

  void save(Writer& to) const;
  // The result is valid only if from.ok() afterwards.
  static LrScaleEstimator load(Reader& from);

 private:
  double retained_per_step(double retained, double power, double momentum) const;
  void end_window(std::optional<double> momentum);

  double retained_ = 1;
  double shared_power_ = 0;  // <u, u + c> of the previous window
  std::uint64_t windows_ = 0;
  std::uint32_t steps_ = 0;              // in the current window
  std::vector<float> last_;              // the most recent sample
  std::vector<float> unmixed_;           // the sum of the updates since the model was last mixed
  std::vector<float> updates_;           // u, which excludes `unmixed_`
  std::vector<float> corrections_;       // c
  std::vector<float> previous_updates_;  // u of the previous window
};

}  // namespace gossamer
