#include "simulator/lockstep/model_checks.h"

#include <cmath>
#include <vector>

#include "trainer/loop_rules.h"

namespace gossamer::sim {

ModelChecks::ModelChecks(const Setup& setup)
    : setup_(setup), weights_(setup.layout, setup.stream, setup.max_growth), state_(setup.max_growth) {
  if (setup.exchanges_gradients) weights_.share_gradients();
}

Result<> ModelChecks::start() { return weights_.accept(setup_.model, /*trained=*/false); }

Result<> ModelChecks::check_update() {
  weights_.measure(setup_.model);
  return weights_.check(setup_.exchanges_gradients ? 0 : setup_.corrections.largest());
}

DivergenceMonitor::ModelSize ModelChecks::measure_model() const {
  const std::span<const float> magnitudes = weights_.magnitudes();
  DivergenceMonitor::ModelSize size{.norm = model_norm_,
                                    .magnitudes = {magnitudes.begin(), magnitudes.end()}};
  if (setup_.max_growth > 0) size.scales = weights_.scales();
  return size;
}

// Like Stability::begin_round(), it judges the previous round.
Result<> ModelChecks::begin_round(std::uint64_t step) {
  if (unjudged_step_) {
    const DivergenceMonitor::Round round{.step = *unjudged_step_,
                                         .distance = std::sqrt(setup_.corrections.squared_norm())};
    monitor_.observe(round, /*has_remedies=*/false, [this] { return measure_model(); });
  }
  if (monitor_.has_diverged()) return setup_.messages.error(monitor_);
  unjudged_step_ = step;
  if (step < next_sample_step_) return {};
  std::vector<float> sample(weight_sample_size(setup_.model.size()));
  sample_weights(setup_.stream, setup_.model, sample);
  model_norm_ = estimate_model_norm(sample, setup_.model.size());
  next_sample_step_ = next_weight_sample_step(step);
  return {};
}

Result<> ModelChecks::check_optimizer(std::uint64_t step) {
  GOSSAMER_TRY_ASSIGN(const auto moments, measure_moments(setup_.stream, setup_.optimizer));
  return weights_.name_cause(state_.check(moments, step));
}

Result<> ModelChecks::end_step(std::uint64_t step) {
  return step % StateGuard::kInterval == 0 ? check_optimizer(step) : Result<>();
}

Result<> ModelChecks::finish(std::uint64_t step) {
  GOSSAMER_TRY(check_update());
  GOSSAMER_TRY(check_optimizer(step));
  monitor_.finish([this] { return measure_model(); });
  if (monitor_.has_diverged()) return setup_.messages.error(monitor_);
  return {};
}

}  // namespace gossamer::sim
