#include "runtime/worker/leaving/emergency_exit.h"

#include <fmt/format.h>

#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/config/composition.h"
#include "runtime/coordination/job_stop.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/worker/leaving/departure.h"

namespace gossamer {

EmergencyExit::EmergencyExit(WorkerEnv env, LifeCycle& life, const StopState& stop, JobStop& job_stop,
                             const RunConnection& connection, Reporter& reporter,
                             const CheckpointDirectory& directory, const RunIdentity& identity,
                             CheckpointSaver& saver, const TrainingLoops& loops, Departure& departure)
    : env_(env),
      life_(life),
      stop_(stop),
      job_stop_(job_stop),
      connection_(connection),
      reporter_(reporter),
      directory_(directory),
      identity_(identity),
      saver_(saver),
      loops_(loops),
      departure_(departure) {}

bool EmergencyExit::is_out_of_step() const {
  return env_.config.balance.enabled() && connection_.is_open() && connection_.group().has_mismatched_calls();
}

// Whether a process that fails with `error` should try to save an emergency checkpoint.
bool EmergencyExit::saves_after(const Error& error) const {
  // An elastic node gets this error when it has lost a process. The other members would then wait for a
  // checkpoint that lacks the shard of that process.
  if (env_.node.elastic && error.code == Errc::peer_gone) return false;
  if (life_.finished()) return true;
  // An asynchronous peer has not saved at the end of its loop.
  if (env_.config.synchronization.mode == Synchronization::async && loops_.is_after_loop()) return true;
  if (is_out_of_step()) return true;
  // If the cause lies with other peers, the state of this one is intact.
  if (is_secondary_failure(error.code) || error.code == Errc::evicted) return true;
  // A stop request has interrupted a call before the final checkpoint was saved.
  return error.code == Errc::interrupted && life_.stop_requested() && !saver_.coordinator().should_stop();
}

Result<> EmergencyExit::write_weights(const std::string& path) const {
  GOSSAMER_TRY(make_output_directory(weights_on_stop_->directory));
  GOSSAMER_TRY_ASSIGN(const TensorSource tensors, weights_on_stop_->tensors());
  return write_safetensors(path, tensors);
}

// The names are unique, because the next job starts over, and may be stopped with worse weights.
void EmergencyExit::save_weights() {
  const bool has_checkpoints = directory_.enabled() && stop_.saver() == Saver::runtime;
  const bool is_in_checkpoint = has_checkpoints && !(keeps_weights_on_abort_ && saver_.has_unsaved_steps());
  const bool is_unsaved = life_.has_stepped() && life_.stage() < PeerStage::saved && !saver_.saved_for_exit();
  const bool writes = env_.node.is_leader() || env_.node.sharded;
  if (!weights_on_stop_ || is_in_checkpoint || !is_unsaved || !writes || !saver_.has_valid_state()) return;

  const WeightsOnStop& weights = *weights_on_stop_;
  const Manifest now = saver_.describe_run();
  std::string path;
  std::string usage;
  if (env_.node.sharded) {  // gathering the shards could hang, because other processes may have left
    path = fmt::format("{}/stopped-{}", weights.directory, now.run);
    usage = "pass that directory to start_from() in a job with the same sharding";
    if (!saver_.save_shards(path)) return;
  } else {
    path = fmt::format("{}/model-{}-step-{}.safetensors", weights.directory, connection_.group().rank(),
                       now.step);
    usage = weights.usage;
    if (const Result<> written = write_weights(path); !written)
      return env_.log.warn("cannot save the weights: {}", written.error().message);
  }
  const std::string advice =
      has_checkpoints ? "" : "\nfor full checkpoints, from which a job resumes, " + weights.remedy;
  env_.log.warn("stopped at step {}, and saved this peer's weights in {}\nto use them, {}{}", now.step, path,
                usage, advice);
}

Error EmergencyExit::abort(const Error& cause) {
  Error error = cause;
  if (saver_.attached()) job_stop_.update();
  if (life_.stage() != PeerStage::left && departure_.is_caused_by_stop(cause)) {
    error = {Errc::interrupted, "asked to stop"};
    life_.request_stop(env_.clock.now());
    job_stop_.announce_alone();  // first, so that all peers write at the same time
  }
  if (error.code == Errc::finished) report_to_launcher(PeerState::missed_run);
  const bool is_program_error = error.code == Errc::internal;
  const bool is_single_process = env_.node.size == 1;
  // The session still works after an error of the program, so a checkpoint in progress can be committed. In a
  // node, that would need a collective which the other processes may never enter.
  if (saver_.attached() && is_program_error && is_single_process)
    saver_.coordinator().drain(env_.config.timeouts.stop);
  reporter_.incidents().failed(error);
  if (!connection_.is_open()) return error;

  // The state of a script's own rule fits only the messages and the other peers' states of the same moment,
  // which only a common checkpoint has.
  const bool needs_common_checkpoint = is_custom(env_.config) && !life_.finished();
  if (saves_after(error) && !needs_common_checkpoint) saver_.save_emergency();
  // Whatever has failed during a stop, such as a collective of another library, the weights are worth
  // keeping. They are also intact if another peer has left, as one does whose script ends without finish().
  const bool is_stopping = life_.stop_requested() || stop_.is_alone();
  const bool has_lost_peer = is_secondary_failure(error.code) && !connection_.group().ended_by_divergence();
  if (is_stopping || has_lost_peer || is_out_of_step() || keeps_weights_on_abort_) save_weights();
  if (error.code == Errc::interrupted && life_.stage() != PeerStage::left) departure_.report_saved_stop();

  // The members count the failures of their program. Those of another job's program must not add to that.
  Error reported = error;
  if (is_program_error && identity_.may_be_foreign()) reported.code = Errc::version;
  connection_.session().abort(reported);
  departure_.record_early_exit();
  life_.mark_left();
  return error;
}

}  // namespace gossamer
