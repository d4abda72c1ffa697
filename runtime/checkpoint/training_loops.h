// Decides whether a training loop has work left, and saves at its end. Each process obtains its own from
// Worker::loops(). checkpointer.h has an example, and defines the terms.
//
// A program may have several loops. `completed` is the progress so far, including that of earlier
// jobs, and `total` is the value at which the loop ends. `unit` names what both count, such as "steps" or
// "epochs", and must be a single word.
//
// A loop is "left early" if the program leaves it before its total, as with early stopping, and goes on to
// Worker::finish(). This does not apply to a total of INT64_MAX or more, which means no limit.
//
// This class is not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

#include "base/result.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/storage/clean_exit.h"

namespace gossamer {

class CheckpointDirectory;
class CheckpointSaver;
class JobProgress;
class LifeCycle;
class LoopTotals;
class Reporter;
class RunConnection;
class RunIdentity;

class TrainingLoops {
 public:
  // The references must outlive this object.
  TrainingLoops(WorkerEnv env, const LifeCycle& life, const RunConnection& connection,
                const JobProgress& progress, Reporter& reporter, const CheckpointDirectory& directory,
                RunIdentity& identity, LoopTotals& totals, CheckpointSaver& saver);

  // Call before each iteration. Returns true if the iteration should run, and records that a loop is in
  // progress. Returns false if completed >= total. Not collective.
  //
  // Until this process takes a step, it also returns false if the job that it continues had left a loop early
  // that had the same unit and at least this total. Launching a finished program again therefore does not
  // undo early stopping, unless the total is raised.
  //
  // Errors: those of JobChecker, if the loop differs from that of the members or of the checkpoint.
  Result<bool> continues(std::uint64_t completed, std::uint64_t total, std::string_view unit);
  // Collective. Call when continues() has returned false. Records the end of the loop. With checkpoints,
  // saves any unsaved steps and waits for the commit. A disk error does not fail this call; see
  // Checkpointer::wait(). Saving is left to Worker::finish() if the algorithm is asynchronous, or if the
  // membership is fixed and the peers' loops end at different steps.
  Result<> end(std::uint64_t completed, std::uint64_t total, std::string_view unit);
  // Call before Worker::finish() if an error has ended the loop. None of this job's loops so far then counts
  // as left early, so the next job continues them.
  void interrupt();
  // Call after end(). Returns whether that was the last loop of a job that has finished (clean_exit.h), and
  // this job has added no step. The program may then call Worker::leave_unchanged().
  bool repeats_finished_job() const;
  // Call after Worker::leave(). Makes the job count as finished once all its processes have called this, and
  // have exited with code 0. Does nothing unless the run has ended with a checkpoint of its last loop.
  void record_at_clean_exit() const;

  // The end of the run. Worker makes these calls; a training loop does not need to.

  // Called by Worker::finish() before the last model exchanges. Tells the other peers to save without this
  // one from now on. Errors: invalid_argument if this job has resumed and taken no step, and the last
  // end() had completed > total, as when the user has lowered the total.
  Result<> begin_finish();
  // Called by Worker::finish() after the last model exchanges. Saves any unsaved steps without the other
  // peers, and records on disk which loops were left early. Does nothing unless checkpoints are enabled and
  // the last step belonged to a loop. Failures are only logged.
  void save_end_of_run();
  // Called by Worker::leave() after Worker::finish(). Records in the claimed directory that the run has
  // finished, which allows a job with `overwrite` to remove its checkpoints.
  void record_finished();
  // Returns true if end() has been called at the current step.
  bool is_after_loop() const;

 private:
  void allow_rerun() const;
  Result<bool> loops_end_together();
  Result<> save_loop_end();

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  const JobProgress& progress_;
  Reporter& reporter_;
  const CheckpointDirectory& directory_;
  RunIdentity& identity_;
  LoopTotals& totals_;
  CheckpointSaver& saver_;
  std::optional<CleanExit> exit_;  // set by save_end_of_run()
};

}  // namespace gossamer
