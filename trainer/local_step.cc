#include "trainer/local_step.h"

namespace gossamer {

LocalStep::LocalStep(UpdateHost& host, UpdateStatistics& statistics, const Layout& layout, Trainer& trainer,
                     Optimizer& optimizer, Stream& stream)
    : options_(host.config().trainer.optimizer),
      trainer_(trainer),
      optimizer_(optimizer),
      stream_(stream),
      update_(host, statistics, layout, ClippingOptions{.clips_sent_gradients_locally = true}) {}

Result<> LocalStep::measure_gradient() {
  if (options_.clip <= 0) return {};
  clips_after_reduction_ = update_.rule().batch().clips_after_reduction();
  if (clips_after_reduction_) return {};
  GOSSAMER_TRY_ASSIGN(sketch_, update_.sketch(stream_, trainer_.gradient()));
  return {};
}

Result<> LocalStep::clip_own_gradient() {
  if (options_.clip <= 0 || clips_after_reduction_) return {};
  GOSSAMER_TRY(update_.clip(stream_, trainer_.gradient(), sketch_, options_.clip));
  return {};
}

void LocalStep::scale_optimizer() {
  if (options_.name != "adamw") return;
  const Multipliers used =
      update_.scale({.second_moment = options_.beta2, .epsilon = options_.epsilon, .adam = true});
  optimizer_.set_lr_scale(used.lr_scale, used.second_moment);
}

ParameterGroup LocalStep::describe_optimizer() const {
  const double lr = trainer_.learning_rate();
  if (options_.name != "adamw")
    return {.momentum = static_cast<float>(options_.momentum), .nesterov = options_.nesterov, .lr = lr};
  return {.momentum = static_cast<float>(options_.beta1),
          .decay = static_cast<float>(lr * options_.weight_decay),
          .lr = lr};
}

Result<> LocalStep::update(bool defers) {
  if (clips_after_reduction_) GOSSAMER_TRY(update_.clip(stream_, trainer_.gradient(), options_.clip));
  scale_optimizer();
  const ParameterGroup group = describe_optimizer();
  optimizer_.set_momentum_split(update_.momentum_split(group.momentum));
  GOSSAMER_TRY(update_.begin(group, options_.decay_vectors));
  if (defers)
    trainer_.defer_update();
  else
    trainer_.apply_gradient();
  return {};
}

Result<> LocalStep::end() {
  GOSSAMER_TRY(update_.observe(stream_, trainer_.gradient()));
  GOSSAMER_TRY(update_.share_moments(stream_, optimizer_.second_moments()));
  return update_.end();
}

}  // namespace gossamer
