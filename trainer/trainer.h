// Local training steps on a flat model vector.
//
// A Trainer does not communicate. The caller may modify the gradient before the optimizer step, and the model
// between steps.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <span>

#include "base/memory.h"
#include "base/state_archive.h"
#include "kernels/buffer.h"
#include "trainer/optimizer.h"
#include "trainer/task.h"

namespace gossamer {

class Trainer {
 public:
  // All references and `model` (task.layout().size() floats) must outlive the Trainer. `epochs` is the length
  // of the learning-rate schedule. Pass the same `steps_per_epoch` on all peers to keep their learning rates
  // equal; 0 uses the task's value, which depends on the shard size.
  Trainer(Task& task, Optimizer& optimizer, OptimizerOptions options, ScheduleOptions schedule, double epochs,
          Stream& stream, std::span<float> model, double steps_per_epoch = 0);

  // Runs the forward and backward passes. Returns the loss and stores the gradient in gradient().
  double compute_gradient(StepObserver* observer = nullptr);
  // The same for `count` successive batches, of which `first` is the first. Returns their mean loss, and
  // stores the sum of their gradients divided by `divisor`.
  //
  // If `wait` is set, each batch is first announced with Task::request_gradient(). Its result is fetched
  // after a call of `wait` with the share of the batches that is then complete.
  double accumulate_gradient(std::uint64_t first, std::uint32_t count, std::uint32_t divisor,
                             const std::function<void(double share)>& wait = {});
  // The parts of accumulate_gradient(), for a caller that interleaves several trainers. For each `index` from
  // 0, call add_batch(), and optionally request_batch() before it. add_batch() returns the batch's loss.
  void request_batch(std::uint64_t first, std::uint32_t index);
  double add_batch(std::uint64_t first, std::uint32_t index);
  void divide_gradient(std::uint32_t divisor);
  // May be modified before apply_gradient(), for example to average it across peers.
  std::span<float> gradient() { return gradient_.span(); }
  // Runs the optimizer and finishes the step. REQUIRES: compute_gradient() was called.
  void apply_gradient();
  // Runs the optimizer on one range as soon as its gradient is final (StepObserver::ready). Call
  // finish_step() after the last range.
  void apply_gradient(std::size_t offset, std::size_t count);
  void finish_step();
  // Finishes the step without updating the model. The caller must then apply each range during the next
  // forward pass, before it is read (StepObserver::needs).
  void defer_update();

  std::span<float> model() { return model_; }
  std::uint64_t steps() const { return step_; }  // number of completed steps
  double learning_rate() const;                  // for the current or next step
  // Updates the schedule length, for runs whose length is not known in advance.
  void set_epochs(double epochs) { epochs_ = epochs; }

  // Adds `offset` to the step count in the schedule, for a peer that is ahead of its job or behind it.
  void set_schedule_offset(std::int64_t offset) { schedule_offset_ = offset; }

  // Sets the step count, for example so that a late-joining peer matches the others.
  // Also abandons an update, in the middle of which a rejoining peer may have been evicted.
  void set_step(std::uint64_t step);

  // Saves the step count and optimizer state, but not the model, for load(). REQUIRES: can_save().
  // `with_moments` is as in Optimizer::save().
  void save(const StateWriter& writer, bool with_moments = true) const;
  // False while an update is partially applied or deferred. Computing a gradient alone changes no state.
  bool can_save() const { return applied_ == 0 && !deferred_; }
  Result<> load(const StateReader& reader, bool with_moments = true);

 private:
  std::span<float> gradient_of_batch(std::uint32_t index);

  Task& task_;
  Optimizer& optimizer_;
  OptimizerOptions options_;
  ScheduleOptions schedule_;
  double epochs_;
  double steps_per_epoch_;
  Stream& stream_;
  std::span<float> model_;
  Buffer<float> gradient_;
  Buffer<float> batch_gradient_;  // only if a step has several batches
  std::uint64_t step_ = 0;
  std::int64_t schedule_offset_ = 0;
  bool pending_ = false;     // a gradient has been computed but not yet applied
  std::size_t applied_ = 0;  // number of gradient elements applied so far
  bool deferred_ = false;    // the pending gradient belongs to the previous step
};

}  // namespace gossamer
