#include "trainer/trainer.h"

#include <fmt/format.h>

#include "base/check.h"
#include "kernels/vector.h"
#include "trainer/trainer_state.pb.h"

namespace gossamer {

Trainer::Trainer(Task& task, Optimizer& optimizer, OptimizerOptions options, ScheduleOptions schedule,
                 double epochs, Stream& stream, std::span<float> model, double steps_per_epoch)
    : task_(task),
      optimizer_(optimizer),
      options_(std::move(options)),
      schedule_(std::move(schedule)),
      epochs_(epochs),
      steps_per_epoch_(steps_per_epoch > 0 ? steps_per_epoch : static_cast<double>(task.steps_per_epoch())),
      stream_(stream),
      model_(model),
      gradient_(&stream, task.layout().size()) {
  GOSSAMER_CHECK(model.size() == task.layout().size(), "the model size must match the layout");
}

double Trainer::compute_gradient(StepObserver* observer) {
  pending_ = true;
  return task_.loss_and_gradient(stream_, model_, step_, gradient_.span(), observer);
}

double Trainer::accumulate_gradient(std::uint64_t first, std::uint32_t count, std::uint32_t divisor,
                                    const std::function<void(double share)>& wait) {
  double losses = 0;
  for (std::uint32_t index = 0; index < count; ++index) {
    if (wait) {
      request_batch(first, index);
      wait(static_cast<double>(index + 1) / count);
    }
    losses += add_batch(first, index);
  }
  divide_gradient(divisor);
  return losses / count;
}

std::span<float> Trainer::gradient_of_batch(std::uint32_t index) {
  if (index == 0) return gradient_.span();
  if (batch_gradient_.size() == 0) batch_gradient_ = Buffer<float>(&stream_, gradient_.size());
  return batch_gradient_.span();
}

void Trainer::request_batch(std::uint64_t first, std::uint32_t index) {
  task_.request_gradient(model_, first + index, gradient_of_batch(index));
}

double Trainer::add_batch(std::uint64_t first, std::uint32_t index) {
  pending_ = true;
  const double loss =
      task_.loss_and_gradient(stream_, model_, first + index, gradient_of_batch(index), nullptr);
  if (index > 0) axpy(stream_, 1, batch_gradient_.span(), gradient_.span());
  return loss;
}

void Trainer::divide_gradient(std::uint32_t divisor) {
  if (divisor > 1) scale(stream_, 1 / static_cast<float>(divisor), gradient_.span());
}

void Trainer::apply_gradient() {
  apply_gradient(0, model_.size());
  finish_step();
}

void Trainer::apply_gradient(std::size_t offset, std::size_t count) {
  GOSSAMER_CHECK(pending_, "compute_gradient() must be called first");
  if (applied_ == 0 && !deferred_) optimizer_.begin(learning_rate());
  optimizer_.apply(stream_, offset, gradient_.span().subspan(offset, count), model_.subspan(offset, count));
  applied_ += count;
  if (!deferred_ || applied_ < model_.size()) return;
  applied_ = 0;
  deferred_ = false;
}

void Trainer::defer_update() {
  GOSSAMER_CHECK(pending_ && applied_ == 0, "defer_update() requires an unapplied gradient");
  optimizer_.begin(learning_rate());
  deferred_ = true;
  ++step_;
}

void Trainer::finish_step() {
  GOSSAMER_CHECK(pending_ && applied_ == model_.size(),
                 "every gradient element must be applied exactly once");
  ++step_;
  pending_ = false;
  applied_ = 0;
}

double Trainer::learning_rate() const {
  const double epoch =
      (static_cast<double>(step_) + static_cast<double>(schedule_offset_)) / steps_per_epoch_;
  return learning_rate_at(schedule_, options_.learning_rate, epoch, epochs_, 1 / steps_per_epoch_);
}

void Trainer::save(const StateWriter& writer, bool with_moments) const {
  GOSSAMER_CHECK(can_save(), "cannot save during an update");
  stored::TrainerState state;
  state.set_step(step_);
  writer.message("trainer", state);
  optimizer_.save(writer, with_moments);
}

Result<> Trainer::load(const StateReader& reader, bool with_moments) {
  GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::TrainerState>("trainer"));
  GOSSAMER_TRY(optimizer_.load(reader, with_moments));
  set_step(state.step());
  return {};
}

void Trainer::set_step(std::uint64_t step) {
  step_ = step;
  applied_ = 0;
  pending_ = false;
}

}  // namespace gossamer
