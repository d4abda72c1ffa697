// Applies the update rule (docs/update-rule.md) in a C++ loop, where one optimizer updates all tensors.
//
//   rule.multipliers(...)   only with an adaptive optimizer
//   rule.observe(...)       likewise, once the gradient is final
//   rule.begin(...)
//   ...                     the optimizer
//   rule.end()
//
// Not thread-safe.
#pragma once

#include <vector>

#include "gossip/update/lr_scale.h"
#include "kernels/buffer.h"
#include "runtime/worker/worker.h"

namespace gossamer {

class UpdateRule {
 public:
  // The references must outlive this object. `layout` is that of the whole model. `fixed_scale` is the
  // setting `lr_scale`, or 0 for `auto`.
  UpdateRule(Worker& worker, LrScaleEstimator& estimator, Layout layout, const LocalGroup& group,
             double fixed_scale, Log& log);

  // Returns the optimizer's settings for this step. See ShadowOptimizer::multipliers() for `spike_share`.
  const Multipliers& multipliers(const Normalization& normalization, double spike_share = 0);
  // Passes a sample of the step's gradient to the shadow, if the multipliers are measured. It waits for
  // `stream`, which must outlive this object. REQUIRES: multipliers() was called in this step.
  void observe(Stream& stream, VectorView gradient);

  // `all` describes the optimizer, by its momentum, nesterov and decay.
  Result<> begin(const TensorUpdate& all);
  // Does nothing without begin().
  Result<> end();
  // Adds the multiplier and the agreement to the metrics, once the step is counted.
  void log();

 private:
  bool measures() const { return fixed_scale_ == 0 && worker_.max_lr_scale() > 1; }

  Worker& worker_;
  LrScaleEstimator& estimator_;
  const Layout layout_;
  const double fixed_scale_;
  const bool is_leader_;
  Log& log_;
  std::vector<std::uint32_t> keys_;
  std::vector<std::size_t> columns_;  // see damped_columns()
  std::vector<SamplePositions> positions_;
  Buffer<float> sample_;

  // The current step.
  Normalization normalization_;
  std::optional<Multipliers> multipliers_;
  std::optional<TensorUpdate> update_;
};

}  // namespace gossamer
