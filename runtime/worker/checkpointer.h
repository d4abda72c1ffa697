// A training loop's interface to checkpoints: where to save, what to start from, and when a loop has ended.
//
// A "job" is one launch of the processes, and a "run" is the whole training, which later jobs continue from
// its checkpoints. A loop that can be stopped and launched again looks like this, without error handling:
//
//   Checkpointer& checkpoints = worker.checkpoints();
//   checkpoints.claim(directory);
//   checkpoints.resume(directory);
//   for (;;) {
//     if (!*worker.between_steps()) return worker.leave();  // this call saves the checkpoints that are due
//     if (!checkpoints.continues_loop(step, total, "steps")) break;
//     ...
//   }
//   checkpoints.end_loop(step, total, "steps");
//
// A process that joins an elastic run in progress makes the same calls. It already has a member's state, so
// it loads nothing. A process that is evicted while it loads rejoins by itself.
//
// Methods that are marked "collective" must be called by every process of every peer. This class only decides
// what to do; CheckpointLoader and CheckpointSaver read and write the files. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <string_view>

#include "runtime/checkpoint/committer.h"
#include "runtime/checkpoint/start_plan.h"
#include "runtime/worker/training_state.h"
#include "runtime/worker/worker_env.h"

namespace gossamer {

class CheckpointDirectory;
class CheckpointLoader;
class CheckpointSaver;
class JobProgress;
class LifeCycle;
class LocalModel;
class LoopTotals;
class Recovery;
class Reporter;
class RunConnection;
class RunIdentity;

class Checkpointer {
 public:
  // `overwrite` means that the user has asked to replace a finished run. The references must outlive this
  // object.
  Checkpointer(WorkerEnv env, bool overwrite, const LifeCycle& life, const RunConnection& connection,
               const LocalModel& model, const JobProgress& progress, Reporter& reporter,
               CheckpointDirectory& directory, RunIdentity& identity, LoopTotals& loops,
               CheckpointSaver& saver, CheckpointLoader& loader, Recovery& recovery);

  // Where to save.

  // Collective. Locks `directory` against other runs, and uses it for automatic checkpoints and for those
  // that are saved after a failure. Fails if it is in use or cannot be written.
  Result<> claim(const std::string& directory);
  // The claimed directory, or an empty string.
  const std::string& directory() const;
  // A random ID that all jobs of this run share.
  const std::string& run_id() const;
  // Whether the user has asked for automatic checkpoints, as opposed to leaving the default in place.
  bool requested() const;
  // Whether a directory is claimed, and checkpoint.every is not `never`.
  bool enabled() const;

  // What to start from. These are collective, and belong between Worker::start() and the first step.
  // A path may name the output directory of a run or its checkpoint directory. One that is only read may also
  // name a single step.

  // Loads the newest usable checkpoint in `directory`, and returns where the state came from: `none` if there
  // is no checkpoint, and `peer` if this process has joined a run in progress. If `directory` is the claimed
  // one, this job continues the run that has saved there. Otherwise it remains a new run.
  //
  // Fails if checkpoints exist but none is usable. Other errors:
  //   invalid_argument  the hosts have checkpoints of different runs.
  //   version           this process has joined a running job in which its rank saves to another directory.
  //   peer_gone         an elastic run might lose progress, because a peer or a disk is missing that may have
  //                     the newest checkpoint, or because the previous job may still be running.
  Result<StateSource> resume(const std::string& directory);
  // Like resume(), for a path that the user has named for reading. Errors: also not_found if no host has a
  // checkpoint there.
  Result<StateSource> resume_read_only(const std::string& path);
  // Whether `path` is a numbered step on any host. It can then be read, but not claimed.
  Result<bool> names_step(const std::string& path);
  // Call before continue_in(`default_directory`) if the job is to read `path`. Not collective. Fails with
  // invalid_argument if `path` lies in this job's own directory, and would be ignored or removed there.
  Result<> check_source(const std::string& path, const std::string& default_directory) const;
  // For a default directory: calls claim() and resume(), unless a directory is claimed already. With
  // `overwrite`, it removes the checkpoints of a finished run instead of loading them. After the first step
  // it only claims, and fails with invalid_argument if this job would replace another run's checkpoints.
  Result<StateSource> continue_in(const std::string& directory);
  // Begins a new run with only the model of another run's newest checkpoint. Returns false, and does nothing,
  // if this job has resumed or joined its own run. Errors: not_found if there is no checkpoint.
  Result<bool> start_from(const std::string& directory);
  // Continues at `step` with the state that the program has loaded by itself. Call it after resume(). Returns
  // false like start_from(). Errors: invalid_argument if the processes pass different steps.
  Result<bool> start_at(std::uint64_t step);

  // Loops. `completed` and `total` count `unit`s, such as "steps" or "epochs".

  // Whether the loop runs another iteration. It does not if it has reached its total. Nor does it if the
  // resumed job had finished after leaving a loop of at least that total early, as with early stopping.
  bool continues_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit);
  // Call when continues_loop() has returned false. Saves a checkpoint and waits for it. If the peers have no
  // common last step, Worker::finish() saves it instead.
  Result<> end_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit);
  // Declares that the loop was left because of an error, and not on purpose, so the next job continues it.
  void interrupt_loop();

  // For programs and frameworks that have their own checkpoint format.

  // Call between the steps of a run with fixed membership. After any peer has been asked to stop, it returns
  // true on all peers at the same step. They must then save, and call Worker::leave().
  Result<bool> agree_to_stop();
  // Collective. These save and restore the step count and the state of the gossip algorithm. Loading fails
  // with invalid_argument if the peers' states come from different runs.
  Result<> save_algorithm_state(Writer& to);
  Result<> load_algorithm_state(Reader& from);

  // The outcome. A checkpoint is committed in the background, and can be resumed only after that.

  // Blocks until the last checkpoint is committed or has failed.
  Result<CheckpointStatus> wait();
  // Like wait(), but waits at most timeouts.stop for other peers. Use it before an early exit.
  void drain();
  // Whether the final checkpoint of a stop request has been started. Later steps will not be saved.
  bool stopping() const;
  // After Worker::leave() or abort(): whether a checkpoint was committed for this peer's early exit.
  bool saved_for_exit() const;

  // The end of the run. Worker::finish() and Worker::leave() make these calls.

  // Tells the other peers to save without this one from now on. Errors: invalid_argument if the job has
  // resumed beyond the total of its last loop.
  Result<> begin_finish();
  // Saves the last step of the loop unless end_loop() has, and records the loops that were left early.
  void save_end_of_run();
  // Records on disk that the run has finished.
  void record_finished();
  // Whether end_loop() has been called at the current step.
  bool is_after_loop() const;
  // Whether this job has resumed at the current step, and so has trained nothing.
  bool is_at_resumed_step() const;

 private:
  Result<bool> start_or_join(const std::function<Result<>()>& start);
  Result<StateSource> resume_as(const std::string& directory, StartMode mode);
  bool continues_own_run() const;
  Result<> compare_start_steps(std::uint64_t step);
  void allow_rerun() const;
  Result<bool> loops_end_together();
  Result<> save_loop_end();

  const WorkerEnv env_;
  const bool overwrite_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  const LocalModel& model_;
  const JobProgress& progress_;
  Reporter& reporter_;
  CheckpointDirectory& directory_;
  RunIdentity& identity_;
  LoopTotals& loops_;
  CheckpointSaver& saver_;
  CheckpointLoader& loader_;
  Recovery& recovery_;
};

}  // namespace gossamer
