// Takes this process out of a run after a failure, or after a stop request that no common checkpoint could
// serve. It saves what it can without the other peers, and tells them why it leaves.
//
// Not thread-safe.
#pragma once

#include <optional>
#include <string>
#include <utility>

#include "runtime/coordination/worker_env.h"
#include "runtime/worker/averaging/finish_options.h"

namespace gossamer {

class CheckpointDirectory;
class CheckpointSaver;
class Departure;
class JobStop;
class LifeCycle;
class RunConnection;
class RunIdentity;
class StopState;
class TrainingLoops;

class EmergencyExit {
 public:
  // The references must outlive this object.
  EmergencyExit(WorkerEnv env, LifeCycle& life, const StopState& stop, JobStop& job_stop,
                const RunConnection& connection, Reporter& reporter, const CheckpointDirectory& directory,
                const RunIdentity& identity, CheckpointSaver& saver, const TrainingLoops& loops,
                Departure& departure);

  // These implement the Worker methods of the same names.
  Error abort(const Error& cause);
  bool is_out_of_step() const;
  void keep_weights_on_stop(WeightsOnStop weights) { weights_on_stop_ = std::move(weights); }
  void keep_weights_on_abort() { keeps_weights_on_abort_ = true; }

  bool keeps_weights_on_stop() const { return weights_on_stop_.has_value(); }

 private:
  bool saves_after(const Error& error) const;
  void save_weights();
  Result<> write_weights(const std::string& path) const;

  const WorkerEnv env_;
  LifeCycle& life_;
  const StopState& stop_;
  JobStop& job_stop_;
  const RunConnection& connection_;
  Reporter& reporter_;
  const CheckpointDirectory& directory_;
  const RunIdentity& identity_;
  CheckpointSaver& saver_;
  const TrainingLoops& loops_;
  Departure& departure_;

  std::optional<WeightsOnStop> weights_on_stop_;
  bool keeps_weights_on_abort_ = false;
};

}  // namespace gossamer
