#include "runtime/checkpoint/training_loops.h"

#include "base/file.h"
#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/progress/loop_totals.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/monitoring/collector/reporter.h"

namespace gossamer {

TrainingLoops::TrainingLoops(WorkerEnv env, const LifeCycle& life, const RunConnection& connection,
                             const JobProgress& progress, Reporter& reporter,
                             const CheckpointDirectory& directory, RunIdentity& identity, LoopTotals& totals,
                             CheckpointSaver& saver)
    : env_(env),
      life_(life),
      connection_(connection),
      progress_(progress),
      reporter_(reporter),
      directory_(directory),
      identity_(identity),
      totals_(totals),
      saver_(saver) {}

Result<bool> TrainingLoops::continues(std::uint64_t completed, std::uint64_t total, std::string_view unit) {
  const bool iterates = totals_.continues(completed, total, unit, life_.has_stepped());
  GOSSAMER_TRY(identity_.job().enter_loop(completed, total, unit, iterates));
  return iterates;
}

Result<> TrainingLoops::end(std::uint64_t completed, std::uint64_t total, std::string_view unit) {
  const bool has_ended_here_before = is_after_loop();
  totals_.end(completed, total, unit, life_.steps(), progress_.step());
  if (has_ended_here_before || !directory_.enabled()) return {};
  allow_rerun();
  // This checkpoint does not count as training time, because it would distort the comparison of short runs.
  const Result<> status = env_.node.agree(reporter_.counters().untimed([this] { return save_loop_end(); }));
  if (status || !env_.elastic()) return status;
  // Worker::finish() runs into these errors again, and repairs them by rejoining.
  const bool is_repairable = status.error().code == Errc::evicted || status.error().code == Errc::diverged;
  if (!is_repairable) return status;
  env_.node.forget_failure();
  return {};
}

Result<> TrainingLoops::save_loop_end() {
  // Asynchronous peers need each other until the slowest one has finished.
  if (env_.config.synchronization.mode == Synchronization::async) return {};
  bool saves = saver_.has_unsaved_steps();
  if (saves && !env_.elastic()) {
    GOSSAMER_TRY_ASSIGN(saves, loops_end_together());
  }
  if (saves) GOSSAMER_TRY(saver_.save_automatic());
  GOSSAMER_TRY(saver_.coordinator().wait());
  return {};
}

Result<bool> TrainingLoops::loops_end_together() {
  bool together = false;
  if (env_.node.is_leader()) {
    GOSSAMER_TRY_ASSIGN(together, connection_.safepoints().all_loops_end_at(life_.steps()));
  }
  wire::WorkerMessage own;
  own.set_loops_end_together(together);
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  return leader.loops_end_together();
}

// Lets a later job of this script use the output directory, even though that will have finished results.
void TrainingLoops::allow_rerun() const {
  if (env_.config.external_loop && !reporter_.directory().empty() && connection_.is_aggregator())
    mark_continuable(reporter_.directory(), directory_.path());
}

void TrainingLoops::interrupt() { totals_.interrupt(); }

bool TrainingLoops::repeats_finished_job() const { return totals_.repeats_finished_loop(); }

// A simulated peer has no process of its own.
void TrainingLoops::record_at_clean_exit() const {
  if (exit_ && !env_.config.simulated) gossamer::record_at_clean_exit(directory_.path(), *exit_);
}

Result<> TrainingLoops::begin_finish() {
  if (totals_.in_loop() && directory_.enabled()) allow_rerun();
  const std::optional<std::uint64_t> resumed = life_.resumed_step();
  const bool has_skipped_loops = resumed && totals_.ended_at(*resumed) && !totals_.in_loop();
  if (has_skipped_loops && !life_.has_stepped()) {
    GOSSAMER_TRY(totals_.check_total());
    if (connection_.is_root() && !totals_.resumed_unevenly())
      env_.log.warn(
          "the run was already complete at step {}{}, so this job has trained nothing; raise the total "
          "to extend it",
          progress_.step(), totals_.describe_early_ends());
  }
  return saver_.coordinator().finish();
}

void TrainingLoops::save_end_of_run() {
  const bool last_step_was_in_loop = totals_.in_loop() || is_after_loop();
  if (!last_step_was_in_loop || !directory_.enabled()) return;
  allow_rerun();  // the aggregator may have changed since the loop ended
  if (saver_.has_unsaved_steps()) saver_.save_last_step_alone();
  // All members of an elastic run know its attempt, whichever rendezvous they have come through.
  exit_ = CleanExit{.job = env_.elastic() ? std::to_string(identity_.attempt()) : identity_.job_id(),
                    .process = identity_.process_number(),
                    .processes = connection_.member_count() * env_.node.size,
                    .total = totals_.latest_loop().total,
                    .unit = totals_.latest_loop().unit};

  const std::string record = totals_.early_end_record(identity_.run_id());
  if (record.empty() || life_.steps() == 0) return;
  const std::string path = checkpoint_path(directory_.path(), progress_.step(), kEarlyEndFile);
  if (const auto written = write_file_atomically(path, std::string_view(record)); !written)
    env_.log.warn("a restart would continue the loop that the script has left: {}", written.error().message);
}

void TrainingLoops::record_finished() {
  saver_.member_list().record_exit({.run_finished = true});
  // The previous job may have failed between its last checkpoint and the final model. This one has then taken
  // no step, and so has not marked the run itself.
  if (life_.resumed_step() && is_after_loop()) identity_.inherit_run_marker();
  identity_.mark_finished(reporter_.directory());
}

bool TrainingLoops::is_after_loop() const { return totals_.ended_at(life_.steps()); }

}  // namespace gossamer
