// Restores the state of this process from what a CheckpointSaver has written.
//
// Resuming has two stages, because the state of the gossip algorithm needs a session that has started:
//
//   auto point = loader.load(directory, StartMode::continues);  // the model, the optimizer and the step
//   if (*point) loader.restore_algorithm(**point);
//
// All methods that return a Result are collective: every process of every peer calls them. In an elastic run
// they may fail with Errc::evicted, after which the caller rejoins. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "runtime/checkpoint/resume.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/monitoring/collector/reporter.h"

namespace gossamer {

class CheckpointSaver;
class JobProgress;
class LifeCycle;
class LocalModel;
class LoopTotals;
class RunConnection;
class RunIdentity;

// The error for a `path` that was named for reading, but has no checkpoint on any host.
Failure missing_checkpoint(const std::string& path);

class CheckpointLoader {
 public:
  // `length` is that of this job, if it is known. The references must outlive this object.
  CheckpointLoader(WorkerEnv env, RunLength length, LifeCycle& life, const RunConnection& connection,
                   LocalModel& model, JobProgress& progress, Reporter& reporter, RunIdentity& identity,
                   LoopTotals& loops, CheckpointSaver& saver);

  // Whether there is a state to load into, which has neither taken nor restored a step.
  bool can_load() const;
  // Chooses the newest usable checkpoint in `directory`, and loads the TrainingState from it. Returns nullopt
  // if there is nothing to resume. Unless `mode` is `reads`, this job becomes the run that saves there.
  // Errors: those of prepare_start() and TrainingState::load(); invalid_argument if the checkpoint is beyond
  // the end of this job, or from another job (job_checker.h).
  Result<std::optional<ResumePoint>> load(const std::string& directory, StartMode mode);
  // Loads the algorithm state of `point` if it fits this job, and otherwise resets the algorithm.
  Result<> restore_algorithm(const ResumePoint& point);

  // Loads only the model of the newest checkpoint in `directory`. Errors: not_found if there is none.
  Result<> load_weights(const std::string& directory);
  // Continues at `step` with the state that the program has loaded by itself.
  Result<> continue_at(std::uint64_t step);
  // Reads the output of CheckpointSaver::save_algorithm_state(). Errors: invalid_argument if the peers'
  // states come from different runs.
  Result<> load_algorithm_state(std::span<const std::byte> saved);

  // Returns to step 0 after a failed call, so that it can be repeated.
  void reset_step();

 private:
  std::vector<std::map<std::string, std::string>> other_settings() const;
  Result<PreparedStart> prepare(const CheckpointSource& from, StartMode mode);
  std::uint64_t step_to_resume_at(const ResumePoint& point) const;
  bool has_reached(const CheckpointSource& from, const Manifest& newest) const;
  Result<> load_training_state(const CheckpointSource& from, const ResumePoint& point);
  Result<> take_over_run(const std::string& directory, const StartPlan& plan);
  Result<> remove_finished_run(const std::string& directory);
  Result<SavedPosition> read_history(const StateReader& from, bool same_algorithm,
                                     std::optional<bool> blocks);
  Result<> read_algorithm_state(const StateReader& from, std::optional<bool> blocks);
  std::optional<bool> saved_hops(const ResumePoint& point) const;
  Result<> restart_algorithm(const ResumePoint& point, const StateReader& from);

  const WorkerEnv env_;
  const RunLength length_;
  LifeCycle& life_;
  const RunConnection& connection_;
  LocalModel& model_;
  JobProgress& progress_;
  Reporter& reporter_;
  RunIdentity& identity_;
  LoopTotals& loops_;
  CheckpointSaver& saver_;
};

}  // namespace gossamer
