// Ends a run: the last rounds, the final model, its evaluation, the results, and leaving.
//
// Not thread-safe.
#pragma once

#include "runtime/worker/context.h"
#include "runtime/worker/pruned_weights.h"
#include "runtime/worker/recovery.h"

namespace gossamer {

class Finalizer {
 public:
  // The references must outlive this object.
  Finalizer(PeerContext& peer, Checkpointer& checkpoints, Recovery& recovery)
      : peer_(peer), checkpoints_(checkpoints), recovery_(recovery) {}

  // See the Worker methods of the same names.
  Result<FinalModel> finish(const FinishOptions& options);
  Result<> leave();
  void abort(const Error& error);

 private:
  Result<> last_rounds(const FinishOptions& options);
  Evaluation evaluate(const FinishOptions& options, ModelKind kind);
  Result<FinalModel> reach_final_model(const FinishOptions& options, Evaluation& local);
  Result<std::optional<PeerId>> final_source();
  Result<FinalModel> combine(Vector result);
  Result<> save_local_model(const FinishOptions& options);
  Result<> save_final_model(const FinishOptions& options);
  Result<> write_results(const FinishOptions& options, const FinalModel& model, const Evaluation& local);
  Result<> check_connection() const;
  Result<> leave_session();
  Result<> leave_finished();
  Result<> save_finished_peer();
  void report_saved_stop() const;
  Result<> send_last_record();
  Result<> leave_stopped();

  PeerContext& peer_;
  Checkpointer& checkpoints_;
  Recovery& recovery_;
  std::optional<PrunedWeights> pruned_;  // from the last rounds on, in a tuned run
  bool has_output_ = false;              // local rank 0 has an output directory
  Result<> evaluation_;                  // the first failure of FinishOptions::evaluate
  Result<> connection_;  // after the last rounds: the error that has made the session unusable
};

}  // namespace gossamer
