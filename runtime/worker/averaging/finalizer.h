// Produces the results of a run whose peers have all taken their last step. It combines their models into the
// final one, saves and evaluates that, and writes the report. Worker::finish() calls the methods in their
// order below.
//
// The final model takes priority over everything else. An error of the evaluation is reported only after
// that model is on disk, and from then on the loss of other peers is no longer an error.
//
// All processes of a peer make the same calls. Not thread-safe.
#pragma once

#include <optional>
#include <string>

#include "runtime/coordination/worker_env.h"
#include "runtime/worker/averaging/finish_options.h"
#include "runtime/worker/averaging/pruned_weights.h"

namespace gossamer {

class Departure;
class LifeCycle;
class LocalModel;
class MetricsRecorder;
class RunConnection;

class Finalizer {
 public:
  // With `prints_results`, the results are needed even without an output directory. The references must
  // outlive this object.
  Finalizer(WorkerEnv env, bool prints_results, LifeCycle& life, const RunConnection& connection,
            LocalModel& model, Reporter& reporter, MetricsRecorder& metrics, Departure& departure);

  Result<> begin();
  // Call before the last gossip rounds, which would move the weights that are zero.
  void note_pruned_weights();
  // Collective. Evaluates and saves this peer's own model, and combines it with the others. A peer that has
  // had to rejoin calls it again.
  Result<FinalModel> compute(const FinishOptions& options);
  // Collective. Saves the final model, and writes the report. `origin` is that of ModelExport::save_final().
  Result<> publish(const FinishOptions& options, const FinalModel& model, const std::string& origin);
  // Leaves the session of the finished run.
  Result<> leave();

 private:
  Result<> save_local_model(const FinishOptions& options);
  Result<std::optional<PeerId>> final_source();
  Result<FinalModel> combine(Vector result);
  Result<FinalModel> describe_final_model(double squared_distance, std::optional<PeerId> source) const;
  Result<> save_final_model(const FinishOptions& options, const std::string& origin);
  Result<> write_results(const FinishOptions& options, const FinalModel& model);
  bool needs_results() const { return has_output_ || prints_results_; }
  Evaluation evaluate(const FinishOptions& options, ModelKind kind);
  Result<> check_session() const;

  const WorkerEnv env_;
  const bool prints_results_;
  LifeCycle& life_;
  const RunConnection& connection_;
  LocalModel& model_;
  Reporter& reporter_;
  MetricsRecorder& metrics_;
  Departure& departure_;

  std::optional<PrunedWeights> pruned_;  // from the last rounds on, in a run with a tuned preset
  bool has_output_ = false;              // local rank 0 has an output directory
  Evaluation local_evaluation_;          // of this peer's own model
  Result<> evaluation_status_;           // the first failure of FinishOptions::evaluate
  Result<> session_status_;  // after the last rounds: the error that has made the session unusable
};

}  // namespace gossamer
