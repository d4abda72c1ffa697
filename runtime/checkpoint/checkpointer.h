// A Checkpointer lets a training loop be stopped and launched again. It selects the directory for
// checkpoints, and restores the state at startup. Each process obtains its own from Worker::checkpoints().
// TrainingLoops (training_loops.h) then decides whether the loop has work left.
//
// Typical use after Worker::start(), without error handling:
//
//   Checkpointer& checkpoints = worker.checkpoints();
//   checkpoints.claim(directory);
//   checkpoints.resume(directory);  // also restores the step count
//   for (;;) {
//     if (!*worker.between_steps()) return worker.leave();  // saves if due; false if stopped on request
//     if (!*worker.loops().continues(worker.progress().step(), total, "steps")) break;
//     ...  // one training step; see worker.h
//   }
//   worker.loops().end(worker.progress().step(), total, "steps");
//   worker.finish(options);
//   worker.leave();
//
// The comments below use these terms:
//
//   - A "job" is one launch of the processes. A "run" is the whole training, which may take several jobs.
//   - A "peer" trains one copy of the model and is identified by a number, its "rank". It consists of one or
//     more processes. Peers on different machines ("hosts") may see different files under the same path.
//   - The "members" are the peers that currently take part. With "fixed membership", the failure of one ends
//     the job. In an "elastic" run, the others continue, and peers may join while it is in progress.
//   - A "joining" process enters an elastic run in progress. It makes the same calls as above, but receives
//     its state from a member and loads no checkpoint.
//   - A peer is "evicted" when it loses its membership, for example because it does not respond. It may then
//     "rejoin" the run.
//   - The "gossip algorithm" averages the models of the peers. If it is "asynchronous", each peer takes
//     steps at its own pace.
//   - A "checkpoint directory", such as out/checkpoints, has a "step directory" for each saved step, such as
//     out/checkpoints/500. In this example, out is the run's "output directory".
//   - A checkpoint is "committed" once its files and the list of their checksums are on disk. This normally
//     completes in the background. Only a committed checkpoint can be loaded.
//   - A "collective" method must be called by every process of every member, in the same order, and may
//     block until they have done so. The members do not repeat their startup calls for a joining process.
//
// Names such as checkpoint.every are settings in RunConfig. The names after "Errors:" are values of Errc; the
// lists are not exhaustive. worker.h describes how to handle errors.
//
// This class is not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "runtime/checkpoint/committer.h"
#include "runtime/checkpoint/start_plan.h"
#include "runtime/coordination/stop_state.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/state/training_state.h"
#include "runtime/storage/probation.h"

namespace gossamer {

class CheckpointDirectory;
class CheckpointLoader;
class CheckpointSaver;
class JobProgress;
class LifeCycle;
class Recovery;
class RunConnection;
class RunIdentity;

class Checkpointer {
 public:
  // `overwrite` means that the user has asked to replace a finished run; see continue_in(). The references
  // must outlive this object.
  Checkpointer(WorkerEnv env, bool overwrite, const LifeCycle& life, StopState& stop,
               const RunConnection& connection, const JobProgress& progress, CheckpointDirectory& directory,
               RunIdentity& identity, CheckpointSaver& saver, CheckpointLoader& loader, Recovery& recovery);

  // Choosing where to save.

  // Collective. Makes `directory` the "claimed" directory: locks it against other runs, and uses it for the
  // checkpoints that are saved automatically (periodically, on a stop request, at the end of a loop and after
  // a failure). Replaces any earlier claim. An empty string disables those checkpoints. If `directory` is an
  // output directory whose checkpoint directory a run has already used, the latter is claimed.
  //
  // Fails if another run has locked the directory, if it is a step directory, or if a trial write fails.
  Result<> claim(const std::string& directory);
  // Returns the claimed directory, or an empty string if there is none.
  const std::string& directory() const;
  // Returns the random ID that all jobs of this run share. A job begins with a new ID, which is replaced when
  // it continues or joins an existing run.
  const std::string& run_id() const;
  // Returns true if the user has set checkpoint.every to an interval, and not to `auto` (the default) or
  // `never`.
  bool requested() const;
  // Returns true if checkpoints are saved automatically: a directory is claimed, and checkpoint.every is not
  // `never`.
  bool enabled() const;

  // Choosing the initial state. Unless stated otherwise, call these methods after Worker::start() and before
  // the first step. Once one of them has restored a nonzero step, resuming again fails with invalid_argument.
  // A process that is evicted while it loads rejoins within the call.

  // Collective. Restores the model, the optimizer and the step count from the newest usable checkpoint in
  // `directory`. start_plan.h describes how that is chosen. Returns where the state came from:
  //   none      There is no checkpoint, and nothing was loaded.
  //   exact     This process's own saved state, including that of the gossip algorithm.
  //   averaged  An exact resume was not possible, for example because the number of peers has changed. The
  //             model is normally the average of the saved models.
  //   peer      This process is joining, and has the state of a member.
  //
  // If `directory` is the claimed one, this job continues the run that has saved there, and takes its ID.
  // Pass the same string as to claim(), because another spelling may count as another directory. Any other
  // directory is only read: the state is restored, but this job remains a new run with its own ID.
  //
  // Errors:
  //   corrupt           Checkpoints exist but none is usable, or a newer one is damaged.
  //   invalid_argument  The checkpoints belong to different runs, or do not fit this job.
  //   version           This process has joined a running job in which its rank saves to another directory.
  //   peer_gone         An elastic run might lose progress, because a peer or a disk is missing that may have
  //                     the newest checkpoint, or because the previous job may still be running.
  Result<StateSource> resume(const std::string& directory);
  // Collective. Like resume(), but only reads `path`, even if it is claimed. `path` may be an output,
  // checkpoint or step directory. Errors: also not_found if no host has a checkpoint there.
  Result<StateSource> resume_read_only(const std::string& path);
  // Collective. Returns true if the last component of `path` is a step number, and `path` is a step directory
  // on any host. It can then be read, but not claimed. A joining process checks only its own host.
  Result<bool> names_step(const std::string& path);
  // Checks that reading `path` does not conflict with this job's own checkpoint directory, which is the
  // claimed one, or `default_directory` if none is claimed. Call it before continue_in(default_directory),
  // which may remove checkpoints. Not collective. Succeeds if `path` refers to another directory, or if this
  // process is joining.
  //
  // Errors:
  //   invalid_argument  `overwrite` is set and no directory is claimed, so `path` might be removed; or `path`
  //                     names a step other than the newest, from which the job would continue instead.
  //   not_found         The directory has checkpoints, but not the step that `path` names.
  Result<> check_source(const std::string& path, const std::string& default_directory) const;
  // Collective. Provides a default for a program that has not chosen where to save. If a directory is already
  // claimed, does nothing and returns `none`. Otherwise, claims `directory` and resumes from it like
  // resume(). With `overwrite`, the checkpoints of a finished run are removed instead, but an unfinished run
  // is still resumed. As in claim(), `directory` may be a run's output directory.
  //
  // If steps have already been taken or restored, this only claims the directory, and later checkpoints
  // replace those in it. Errors: invalid_argument if that would replace another run's checkpoints, this
  // process has taken a step, and `overwrite` is not set.
  Result<StateSource> continue_in(const std::string& directory);
  // Collective. Loads only the model of the newest checkpoint in `directory`, which may be an output,
  // checkpoint or step directory, and returns true. Training begins at step 0. Returns false, and loads
  // nothing, if this process has already resumed or is joining. Call it after resume(), so that a restarted
  // job keeps its own progress. Errors: not_found if there is no checkpoint; those of check_source().
  Result<bool> start_from(const std::string& directory);
  // Collective. For a program that has loaded its model and optimizer by itself. Sets the step count to
  // `step`, restarts the gossip algorithm from the current model, and returns true. A `step` of 0 changes
  // nothing. As with start_from(), call it after resume(); it returns false in the same cases. Errors:
  // invalid_argument if the processes pass different steps.
  Result<bool> start_at(std::uint64_t step);
  // Returns true if this process has resumed, from a checkpoint or with a nonzero start_at(), and is still at
  // that step.
  bool is_at_resumed_step() const;

  // For a program that checks a resumed job during its steps; see storage/probation.h. None is collective.

  // Call before the first step. Keeps the newest checkpoint in the claimed directory until end_probation().
  void begin_probation();
  void end_probation() { probation_.reset(); }
  // Makes the next job ignore what this one has saved. Does nothing unless this process is on probation.
  void refuse_resume();

  // For programs and frameworks that have their own checkpoint format.

  // Declares that the program writes the checkpoint of a stop. Call it before agree_to_stop().
  void let_framework_save() { stop_.set_saver(Saver::framework); }
  // Collective. Call between steps, in place of Worker::between_steps(). Requires fixed membership. After
  // Worker::request_stop() on any peer, returns true on all peers at the same step. They must then save their
  // state, and call Worker::leave(). Returns false despite a request if a peer has already finished.
  Result<bool> agree_to_stop();
  // Collective. These save and restore the step count and the state of the gossip algorithm, which differs
  // for each process. The caller stores the model and the optimizer.
  //
  // Save between steps, and store the model afterwards, because saving completes pending exchanges, which may
  // change it. Load after Worker::start() and before the first step, unless this process is joining. In an
  // elastic run, restore the model first. Errors: invalid_argument if the peers load states of different
  // runs, or if a state does not fit this rank or configuration.
  Result<> save_algorithm_state(Writer& to);
  Result<> load_algorithm_state(std::span<const std::byte> saved);

  // The outcome of saving.

  // Blocks until the latest checkpoint is committed or has failed. A failed checkpoint is reported in
  // CheckpointStatus::error; a failed Result means that communication has failed. All processes of this peer
  // must call it.
  Result<CheckpointStatus> wait();
  // Like wait(), but only logs failures, and waits at most timeouts.stop for other peers once this process's
  // file is on disk. Call it before an early exit, so that a checkpoint in progress can be committed.
  void drain();
  // Returns true once this process has begun to commit the final checkpoint that Worker::request_stop()
  // causes. Later steps will not be saved.
  bool stopping() const;
  // Returns true if a checkpoint was committed for this peer's exit on a stop request or after a failure.
  // Call it after Worker::leave() or Worker::abort().
  bool saved_for_exit() const;

 private:
  Result<bool> start_or_join(const std::function<Result<>()>& start);
  Result<StateSource> resume_as(const std::string& directory, StartMode mode);
  bool continues_own_run() const;
  Result<> compare_start_steps(std::uint64_t step);

  const WorkerEnv env_;
  const bool overwrite_;
  const LifeCycle& life_;
  StopState& stop_;
  const RunConnection& connection_;
  const JobProgress& progress_;
  CheckpointDirectory& directory_;
  RunIdentity& identity_;
  CheckpointSaver& saver_;
  CheckpointLoader& loader_;
  Recovery& recovery_;
  std::optional<Probation> probation_;
};

}  // namespace gossamer
