#include "simulator/lockstep/peer.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/random.h"
#include "kernels/vector.h"
#include "runtime/coordination/statistics/routes.h"
#include "runtime/group/data_plane/data_plane.h"
#include "trainer/loop_rules.h"

namespace gossamer::sim {

LockstepPeer::LockstepPeer(const Cohort& cohort, PeerId rank, std::unique_ptr<Task> task,
                           std::unique_ptr<Optimizer> optimizer, std::span<const float> model, Stream& stream)
    : cohort_(cohort),
      rounds_(cohort.rounds),
      rank_(rank),
      stream_(stream),
      task_(std::move(task)),
      optimizer_(std::move(optimizer)),
      model_(&stream, model.size()),
      trainer_(*task_, *optimizer_, cohort.run.trainer.optimizer, cohort.run.trainer.schedule,
               cohort.length.epochs, stream, model_.span(), cohort.length.steps_per_epoch),
      step_(*this, statistics_, task_->layout(), trainer_, *optimizer_, stream),
      update_(cohort.run, task_->layout(), stream),
      weights_(task_->layout(), stream, static_cast<double>(cohort.run.max_weight_growth)),
      state_(static_cast<double>(cohort.run.max_weight_growth)),
      stability_(cohort.run, cohort.recommend, position_, *this, cohort.warn) {
  copy(stream, model, model_.span());
  stability_.reserve(stream, model_.size());
  if (!exchanges_gradients()) return;
  weights_.share_gradients();
  if (cohort.run.overlap != Overlap::delayed) return;
  delayed_gradient_ = Buffer<float>(&stream, model_.size());
  swap_ = VectorSwap(stream, model_.size());
}

Result<> LockstepPeer::start() { return weights_.accept(model(), /*trained=*/false); }

Result<> LockstepPeer::add_batch(std::uint32_t index) {
  const std::uint32_t batches = cohort_.run.trainer.gradient_accumulation_steps;
  loss_ += trainer_.add_batch(position_.step * batches, index);
  if (index + 1 < batches) return {};
  trainer_.divide_gradient(batches);
  const double loss = std::exchange(loss_, 0.) / batches;
  interval_loss_.add(loss);
  recent_loss_.add(loss);
  if (!std::isfinite(loss)) return diverged_loss(position_.step, loss);
  return step_.measure_gradient();
}

Result<> LockstepPeer::prepare_gradient() {
  GOSSAMER_TRY(step_.clip_own_gradient());
  if (in_exact_start()) return {};
  rounds_.correct_gradient(rank_, trainer_.gradient(), trainer_.learning_rate());
  if (delayed_gradient_.size() == 0) return {};
  // The optimizer gets the previous average, and the round this gradient.
  rounds_.apply(rank_, delayed_gradient_.span());
  swap_(delayed_gradient_.span(), trainer_.gradient());
  return {};
}

std::span<float> LockstepPeer::published() {
  if (delayed_gradient_.size() > 0) return delayed_gradient_.span();
  if (exchanges_gradients() || in_exact_start()) return trainer_.gradient();
  return model();
}

Result<> LockstepPeer::update() {
  if (exchanges_gradients() && !delays_round()) rounds_.apply(rank_, trainer_.gradient());
  const double lr = trainer_.learning_rate();
  GOSSAMER_TRY(step_.update());
  GOSSAMER_TRY(step_.end());
  GOSSAMER_TRY(check_weights());
  ++position_.step;
  if (!exchanges_gradients() && cohort_.run.synchronization.exchanges_after(position_.step))
    GOSSAMER_TRY(begin_round(lr));
  return position_.step % StateGuard::kInterval == 0 ? check_optimizer() : Result<>();
}

Result<> LockstepPeer::begin_round(double lr) {
  GOSSAMER_TRY(stability_.begin_round(lr));
  is_at_midpoint_ = update_.mixes_midpoint(stability_.remedy());
  if (is_at_midpoint_) update_.move_to_midpoint(model());
  rounds_.apply(rank_, model());
  update_.forget();
  return {};
}

bool LockstepPeer::delays_round() const {
  if (exchanges_gradients()) return delayed_gradient_.size() > 0;
  return applies_late(cohort_.run) && stability_.remedy() == Stabilizer::Remedy::none;
}

void LockstepPeer::end_step() {
  if (!exchanges_gradients() && !delays_round()) rounds_.apply(rank_, model());
  if (std::exchange(is_at_midpoint_, false)) update_.return_from_midpoint(model());
  step_.report();
}

// A delayed gradient is dropped.
Result<> LockstepPeer::drain() {
  GOSSAMER_TRY(check_weights());
  if (!exchanges_gradients()) rounds_.apply(rank_, model());
  return {};
}

Result<> LockstepPeer::finish() {
  GOSSAMER_TRY(check_optimizer());
  if (const auto healthy_step = stability_.judge_final_model()) return stability_.give_up(*healthy_step);
  return {};
}

void LockstepPeer::end_interval(IntervalRecord& record) {
  record.loss = interval_loss_.sum / interval_loss_.count;
  interval_loss_ = {};
  for (const auto& [name, mean] : std::exchange(metrics_, {})) record.scalars[name] = mean.sum / mean.count;
}

// With lookahead, the same pass computes the model that the round mixes.
Result<> LockstepPeer::check_weights() {
  SnapshotStore& snapshots = rounds_.snapshots(rank_);
  if (snapshots.can_predict()) {
    weights_.measure_with(
        [&](const Layout& layout, std::uint32_t* max_bits) { snapshots.predict(model(), layout, max_bits); });
  } else {
    weights_.measure(model());
  }
  return weights_.check(exchanges_gradients() ? 0 : rounds_.norms(rank_).largest());
}

Result<> LockstepPeer::check_optimizer() {
  GOSSAMER_TRY_ASSIGN(const auto moments, measure_moments(stream_, *optimizer_));
  return weights_.name_cause(state_.check(moments, position_.step));
}

bool LockstepPeer::sees_update() const {
  return update_.is_needed() && cohort_.run.synchronization.local_steps == 1 && !in_exact_start();
}

Result<> LockstepPeer::begin_update(std::span<const MomentumRange> momentum) {
  if (!cohort_.run.mixing.lookahead) {
    update_.begin(model());
    return {};
  }
  stability_.judge_round();
  const std::vector<MomentumRange> lookahead = lookahead_with(stability_.remedy(), momentum, model_.size());
  update_.begin_with(rounds_.prepare_lookahead(rank_, model(), lookahead));
  return {};
}

Result<> LockstepPeer::end_update(std::span<const TensorUpdate> updates) {
  update_.adjust(updates, model(), mix_seed(position_.step, rank_));
  return {};
}

// All peers have measured their gradients by now, and a sketch stays until the next step.
Result<double> LockstepPeer::measure_mean_gradient(double estimate) {
  const auto summary_of = [this](std::size_t rank) {
    const std::span<const float> sketch = cohort_.peers[rank]->step_.sketch();
    return BatchStatistics::summarize(sketch.front(), sketch.subspan(1));
  };
  const std::string own = summary_of(rank_);
  if (own.empty()) return estimate;
  std::vector<std::size_t> partners = norm_partners(rank_, member_count());
  std::ranges::sort(partners);
  std::vector<std::string> others;
  for (const std::size_t partner : partners) {
    constexpr std::size_t kRequestAndHeaderBytes = 30;
    spike_bytes_ += others.emplace_back(summary_of(partner)).size() + kRequestAndHeaderBytes;
  }
  return BatchStatistics::combine(own, others, member_count(), member_count()).value_or(estimate);
}

MonitoredPeer::Rounds LockstepPeer::rounds() const {
  return {.next = rounds_.completed(),
          .closed = rounds_.completed(),
          .correction_norm = std::sqrt(rounds_.norms(rank_).squared_norm()),
          .heard_stage = rounds_.heard_stage(rank_)};
}

std::vector<float> LockstepPeer::checked_magnitudes() const {
  const std::span<const float> magnitudes = weights_.magnitudes();
  return {magnitudes.begin(), magnitudes.end()};
}

Round LockstepPeer::sample_model(std::span<float> sample) {
  sample_weights(stream_, model(), sample);
  return rounds_.completed();
}

}  // namespace gossamer::sim
