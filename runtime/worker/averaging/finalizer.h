// Ends this process's part in a run, in one of three ways:
//
//   - finish(), then leave(): training is complete. The process serves the gossip rounds that slower peers
//     still need (the "last rounds"). The peers then combine their models into the final one, save it,
//     evaluate it, and write the report.
//   - leave() alone: the process was asked to stop, and has begun its final checkpoint.
//   - abort(): something has failed, or the process has to stop without a common checkpoint. It saves what
//     it can, and tells the other peers.
//
// The final model takes priority over everything else. An error of the evaluation is reported only after
// that model is on disk, and from then on the loss of other peers is no longer an error.
//
// All processes of a peer call finish() and leave() together. Not thread-safe.
#pragma once

#include <optional>

#include "runtime/coordination/worker_env.h"
#include "runtime/worker/averaging/finish_options.h"
#include "runtime/worker/averaging/pruned_weights.h"

namespace gossamer {

class Checkpointer;
class CheckpointSaver;
class JobProgress;
class JobStop;
class LifeCycle;
class LocalModel;
class LoopFollower;
class MetricsRecorder;
class Recovery;
class RunConnection;
class RunIdentity;

class Finalizer {
 public:
  struct Options {
    bool caller_rejoins = false;  // finish() returns an eviction instead of repairing it
    bool prints_results = false;  // the results are needed even without an output directory
  };

  // The references must outlive this object.
  Finalizer(WorkerEnv env, Options options, LifeCycle& life, RunConnection& connection, LocalModel& model,
            JobProgress& progress, Reporter& reporter, MetricsRecorder& metrics, RunIdentity& identity,
            CheckpointSaver& saver, LoopFollower& follower, Recovery& recovery, Checkpointer& checkpoints,
            JobStop& job_stop);

  // These implement the Worker methods of the same names, which list their errors.
  Result<FinalModel> finish(const FinishOptions& options);
  Result<> leave();
  Error abort(const Error& cause);
  void wait_for_node_checkpoint();
  bool is_out_of_step() const;
  void keep_weights_on_stop(WeightsOnStop weights) { weights_on_stop_ = std::move(weights); }
  bool keeps_weights_on_stop() const { return weights_on_stop_.has_value(); }

 private:
  // The stages of finish().
  Result<bool> leader_has_output() const;
  Result<FinalModel> reach_final_model(const FinishOptions& options, Evaluation& local);
  Result<> end_training(double lr);
  Result<> last_rounds(const FinishOptions& options);
  Result<> save_local_model(const FinishOptions& options);
  Result<std::optional<PeerId>> final_source();
  Result<FinalModel> combine(Vector result);
  Result<FinalModel> describe_final_model(double squared_distance, std::optional<PeerId> source) const;
  Result<> save_final_model(const FinishOptions& options);
  Result<> write_results(const FinishOptions& options, const FinalModel& model, const Evaluation& local);
  bool needs_results() const { return has_output_ || options_.prints_results; }
  Evaluation evaluate(const FinishOptions& options, ModelKind kind);
  Result<> check_session() const;

  // The ways of leaving.
  Result<> leave_finished();
  Result<> leave_stopped();
  Result<> leave_with_stopped_peers();
  Result<> leave_session();
  Result<> send_last_record();
  void record_early_exit();
  void report_saved_stop() const;
  bool saves_after(const Error& error) const;
  bool is_caused_by_stop(const Error& error) const;
  void save_weights();
  Result<> write_weights(const std::string& path) const;

  const WorkerEnv env_;
  const Options options_;
  LifeCycle& life_;
  RunConnection& connection_;
  LocalModel& model_;
  JobProgress& progress_;
  Reporter& reporter_;
  MetricsRecorder& metrics_;
  RunIdentity& identity_;
  CheckpointSaver& saver_;
  LoopFollower& follower_;
  Recovery& recovery_;
  Checkpointer& checkpoints_;
  JobStop& job_stop_;

  std::optional<WeightsOnStop> weights_on_stop_;
  std::optional<PrunedWeights> pruned_;  // from the last rounds on, in a run with a tuned preset
  bool has_output_ = false;              // local rank 0 has an output directory
  Result<> evaluation_status_;           // the first failure of FinishOptions::evaluate
  Result<> session_status_;  // after the last rounds: the error that has made the session unusable
};

}  // namespace gossamer
