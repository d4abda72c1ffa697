// Takes this process out of a run in an orderly way, above all after a stop request. It waits for the final
// checkpoint, ends the session, and tells the launcher whether the job has been saved.
//
// All processes of a peer call the leave_*() methods together. Not thread-safe.
#pragma once

#include "base/result.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class CheckpointDirectory;
class CheckpointSaver;
class JobStop;
class LifeCycle;
class LocalModel;
class MetricsRecorder;
class Reporter;
class RunConnection;
class StopState;

class Departure {
 public:
  // The references must outlive this object.
  Departure(WorkerEnv env, LifeCycle& life, const StopState& stop, const RunConnection& connection,
            LocalModel& model, Reporter& reporter, MetricsRecorder& metrics,
            const CheckpointDirectory& directory, CheckpointSaver& saver, JobStop& job_stop);

  // For a process that was asked to stop, and has begun its final checkpoint. Errors: io if that fails.
  Result<> leave_stopped();
  // For a peer that has taken its last step, if those that were still training have saved and stopped. There
  // is then no final model.
  Result<> leave_with_stopped_peers();
  // Ends the session together with the other peers, and waits for the other processes of the node.
  Result<> leave_session();

  // Whether `error` only means that this process or another one has stopped on request.
  bool is_caused_by_stop(const Error& error) const;
  // Updates an elastic run's list of members on disk, for a process that leaves before the end of the run.
  void record_early_exit();
  // Tells the launcher if this peer has a checkpoint of its last step.
  void report_saved_stop() const;
  // See Worker::wait_for_node_checkpoint().
  void wait_for_node_checkpoint();

 private:
  const WorkerEnv env_;
  LifeCycle& life_;
  const StopState& stop_;
  const RunConnection& connection_;
  LocalModel& model_;
  Reporter& reporter_;
  MetricsRecorder& metrics_;
  const CheckpointDirectory& directory_;
  CheckpointSaver& saver_;
  JobStop& job_stop_;
};

}  // namespace gossamer
