// What one peer does between its backward pass and its exchange: it clips the gradient, and runs the
// optimizer as the update rule says (runtime/worker/update/update_rule.h).
//
// Both drivers of a Trainer make these calls: TrainingPeer, and the simulator's lockstep.
//
//   step.measure_gradient();  // in lockstep, all peers do this before any continues
//   step.clip_own_gradient();
//   ...                       // the algorithm corrects or averages trainer.gradient()
//   step.update();
//   step.end();
//   ...                       // the exchange
//   step.report();
//
// Errors are those of the host and of the stream. Not thread-safe.
#pragma once

#include <span>

#include "runtime/worker/update/vector_update.h"
#include "trainer/optimizer.h"
#include "trainer/trainer.h"

namespace gossamer {

// The samples are complete at once. They are held like those of a PyTorch script, so that a task trains as
// that script would.
inline constexpr auto kLocalStepArrival = UpdateStatistics::SampleArrival::next_step;

class LocalStep {
 public:
  // The arguments must outlive this object. `trainer` runs `optimizer` in `stream`, on a model with `layout`.
  LocalStep(UpdateHost& host, UpdateStatistics& statistics, const Layout& layout, Trainer& trainer,
            Optimizer& optimizer, Stream& stream);

  // These two do nothing unless the step clips its gradient before the algorithm sees it.
  Result<> measure_gradient();
  Result<> clip_own_gradient();
  // The result of the first; see VectorUpdate::sketch().
  std::span<const float> sketch() const { return sketch_.span; }

  // Clips an averaged gradient, and runs the optimizer. If it `defers`, the caller runs it later; see
  // Trainer::defer_update().
  Result<> update(bool defers = false);
  // Takes the place of all of the above if the caller runs the optimizer during the backward pass.
  void scale_optimizer();
  // Samples the gradient, and adjusts the update.
  Result<> end();
  // Logs the metrics and the warnings of the rule.
  void report() { update_.report(); }

 private:
  ParameterGroup describe_optimizer() const;

  const OptimizerOptions& options_;
  Trainer& trainer_;
  Optimizer& optimizer_;
  Stream& stream_;
  VectorUpdate update_;
  bool clips_after_reduction_ = false;  // as of measure_gradient(); the reduction may end the exact start
  HostValues sketch_;
};

}  // namespace gossamer
