// Local training: moves one flat model vector step by step.
//
// The caller may change the gradient before the optimizer uses it, and the model between two steps. A Trainer
// itself does not communicate.
//
// Belongs to one thread.
#pragma once

#include <cstdint>
#include <span>

#include "base/memory.h"
#include "kernels/buffer.h"
#include "trainer/optimizer.h"
#include "trainer/task.h"

namespace gossamer {

class Trainer {
 public:
  // All references and the memory of `model` (task.layout().size() floats) must outlive the Trainer. `epochs`
  // is the length of the run, for the learning-rate schedule. All trainers of a run get the same
  // `steps_per_epoch`, so that they have the same learning rate at the same step. 0 takes the task's own
  // value, which depends on its shard.
  Trainer(Task& task, Optimizer& optimizer, OptimizerOptions options, ScheduleOptions schedule, double epochs,
          Stream& stream, std::span<float> model, double steps_per_epoch = 0);

  // The first half of a step: returns the loss of the model and leaves its gradient in gradient().
  double compute_gradient(StepObserver* observer = nullptr);
  // Instead of the first half: a step with a gradient of zero.
  void zero_gradient();
  // Between the halves, the caller may replace the gradient, for example by an average.
  std::span<float> gradient() { return gradient_.span(); }
  // The second half: the optimizer moves the model. REQUIRES: compute_gradient() was called.
  void apply_gradient();
  // The second half range by range, each as soon as its gradient is final (StepObserver). When all ranges are
  // applied, finish_step() ends the step.
  void apply_gradient(std::size_t offset, std::size_t count);
  void finish_step();
  // Ends the step before any range is applied. That is left to the forward pass of the next step, which
  // applies each range before it is needed (StepObserver).
  void defer_update();

  std::span<float> model() { return model_; }
  // Continues with a model at another place in memory. REQUIRES: no step is open.
  void set_model(std::span<float> model) { model_ = model; }
  std::uint64_t steps() const { return step_; }  // finished
  double learning_rate() const;                  // of the current or the next step
  // Another length of the run, if it was not known before.
  void set_epochs(double epochs) { epochs_ = epochs; }

  // Continues at this step: a peer that joins late begins at the step of the others.
  void set_step(std::uint64_t step) { step_ = step; }

  // Saves and loads the step count and the optimizer's state, but not the model. REQUIRES: can_save().
  void save(Writer& writer) const;
  // A gradient that was computed, but not applied, has changed nothing yet.
  bool can_save() const { return applied_ == 0 && !ahead_; }
  Result<> load(Reader& reader);

 private:
  Task& task_;
  Optimizer& optimizer_;
  OptimizerOptions options_;
  ScheduleOptions schedule_;
  double epochs_;
  double steps_per_epoch_;
  Stream& stream_;
  std::span<float> model_;
  Buffer<float> gradient_;
  std::uint64_t step_ = 0;
  bool pending_ = false;     // a gradient waits to be applied
  std::size_t applied_ = 0;  // elements of the gradient that are applied
  bool ahead_ = false;       // that gradient is the last step's
};

}  // namespace gossamer
