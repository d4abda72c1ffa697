// Optimizers and learning-rate schedules.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "base/state_archive.h"
#include "gossip/update/fragment_rule.h"
#include "runtime/config/trainer_options.h"

namespace gossamer {

class Optimizer {
 public:
  virtual ~Optimizer() = default;

  // Starts a step with the given learning rate.
  virtual void begin(double learning_rate) = 0;
  // Updates the parameter range that starts at `offset`; `gradient` and `model` cover only that range. Each
  // parameter must be updated exactly once per step, in any order.
  virtual void apply(Stream& stream, std::size_t offset, std::span<const float> gradient,
                     std::span<float> model) = 0;

  // Sets the learning-rate multiplier and beta2 (shadow_optimizer.h) for the next steps. SGD has neither.
  virtual void set_lr_scale(double /*scale*/, double /*beta2*/) {}
  // Replaces the momentum or beta1 in the next steps, or restores it if `split` is empty.
  virtual void set_momentum_split(const std::optional<MomentumSplit>& /*split*/) {}
  // The momentum buffers, which the caller may average across peers between steps.
  virtual std::vector<std::span<float>> moments() = 0;
  // Adam's average of squared gradients, which is one of moments(). Empty for SGD.
  virtual std::span<float> second_moments() { return {}; }

  // Serialize and restore the optimizer state (momentum buffers and step count).
  // Unless `with_moments`, the caller transfers moments() itself.
  virtual void save(const StateWriter& writer, bool with_moments = true) const = 0;
  virtual Result<> load(const StateReader& reader, bool with_moments = true) = 0;
};

// Creates an optimizer whose state is on the device of `stream` (CPU if null). The stream must outlive it.
Result<std::unique_ptr<Optimizer>> make_optimizer(const OptimizerOptions& options, const Layout& model,
                                                  Stream* stream = nullptr);
// The same for a model that is one vector.
inline Result<std::unique_ptr<Optimizer>> make_optimizer(const OptimizerOptions& options, std::size_t size,
                                                         Stream* stream = nullptr) {
  return make_optimizer(options, Layout::flat(size), stream);
}

// Returns the learning rate at the fractional `epoch` (step / steps_per_epoch) of a run with `epochs` epochs.
// A warm-up counts the current step, which lasts `epochs_per_step`, so that the first rate is not 0.
double learning_rate_at(const ScheduleOptions& schedule, double peak, double epoch, double epochs,
                        double epochs_per_step = 0);

}  // namespace gossamer
