#include "runtime/checkpoint/checkpointer.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_loader.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/rejoin/recovery.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/progress/loop_totals.h"
#include "runtime/state/local_model.h"

namespace gossamer {

Checkpointer::Checkpointer(WorkerEnv env, bool overwrite, const LifeCycle& life,
                           const RunConnection& connection, const LocalModel& model,
                           const JobProgress& progress, Reporter& reporter, CheckpointDirectory& directory,
                           RunIdentity& identity, LoopTotals& loops, CheckpointSaver& saver,
                           CheckpointLoader& loader, Recovery& recovery)
    : env_(env),
      overwrite_(overwrite),
      life_(life),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      directory_(directory),
      identity_(identity),
      loops_(loops),
      saver_(saver),
      loader_(loader),
      recovery_(recovery) {}

Result<> Checkpointer::claim(const std::string& directory) {
  if (directory_.resolve(directory) == directory_.path()) return {};
  GOSSAMER_TRY(directory_.claim(directory));
  return identity_.share_directory();
}

const std::string& Checkpointer::directory() const { return directory_.path(); }

const std::string& Checkpointer::run_id() const { return identity_.run_id(); }

bool Checkpointer::requested() const {
  return env_.config.checkpoint.enabled() && !env_.config.checkpoint.automatic;
}

bool Checkpointer::enabled() const { return directory_.enabled(); }

// Calls `start`, and rejoins if this process is evicted meanwhile. Returns false if it has a member's state
// instead. If it has formed the run again, there is no such state, and it repeats `start`.
Result<bool> Checkpointer::start_or_join(const std::function<Result<>()>& start) {
  while (!connection_.group().joining()) {
    const Result<> status = env_.node.agree(start());
    if (status) return true;
    if (status.error().code != Errc::evicted) return Failure(status.error());
    loader_.reset_step();
    GOSSAMER_TRY(recovery_.rejoin(status.error()));
  }
  return false;
}

Result<StateSource> Checkpointer::resume(const std::string& directory) {
  if (directory_.resolve(directory) == directory_.path())
    return resume_as(directory_.path(), StartMode::continues);
  return resume_as(directory, StartMode::reads);
}

Result<StateSource> Checkpointer::resume_read_only(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const StateSource source, resume_as(path, StartMode::reads));
  if (source == StateSource::none) return missing_checkpoint(path);
  return source;
}

// A host that lacks the files cannot tell a step from a new directory, so it asks the others.
Result<bool> Checkpointer::names_step(const std::string& path) {
  if (!has_step_name(path)) return false;
  const bool is_step_here = CheckpointSource::locate(path).is_step;
  if (connection_.group().joining()) return is_step_here;
  wire::WorkerMessage own;
  own.set_source_is_step(is_step_here);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_distinct(connection_.group(), own));
  return std::ranges::any_of(all, [](const auto& each) { return each.message.source_is_step(); });
}

Result<> Checkpointer::check_source(const std::string& path, const std::string& default_directory) const {
  if (connection_.group().joining()) return {};
  const bool uses_default = directory_.path().empty();
  const std::string& own = uses_default ? default_directory : directory_.path();
  const CheckpointSource source = CheckpointSource::locate(path);
  std::error_code ignored;
  if (!std::filesystem::equivalent(source.root(), own, ignored)) return {};

  if (uses_default && overwrite_)
    return fail(Errc::invalid_argument, fmt::format("this job reads {}, but `force` would replace the "
                                                    "checkpoints there; use another output directory",
                                                    path));
  if (!source.is_step) return {};
  // A job always continues from its own newest checkpoint, because it could not be restarted otherwise.
  const std::vector<Manifest> saved = list_checkpoints(own).manifests;
  const std::vector<Manifest> named = source.list().manifests;
  if (saved.empty()) return {};
  if (named.empty()) return missing_checkpoint(path);
  if (named.front().step == saved.front().step) return {};
  return fail(Errc::invalid_argument,
              fmt::format("cannot go back to step {0}, because this job saves to {1}, whose newest "
                          "checkpoint is at step {2}; to roll back, use another output directory, and to "
                          "continue from step {2}, do not name a step",
                          named.front().step, own, saved.front().step));
}

Result<StateSource> Checkpointer::resume_as(const std::string& directory, StartMode mode) {
  const bool can_load = model_.is_attached() && life_.is_at_start();
  if (!can_load && !connection_.group().joining())
    return fail(Errc::invalid_argument, "resume() must be called once, before the first step");
  StateSource source = StateSource::none;
  const auto load = [&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(const auto point, loader_.load(directory, mode));
    if (!point) return {};
    GOSSAMER_TRY(loader_.restore_algorithm(*point));
    source = point->exact ? StateSource::exact : StateSource::averaged;
    return saver_.start_clocks();
  };
  GOSSAMER_TRY_ASSIGN(const bool started, start_or_join(load));
  if (started) return source;
  if (mode != StartMode::reads) {
    GOSSAMER_TRY(identity_.check_joiner_directory(directory, progress_.step()));
    GOSSAMER_TRY(identity_.check_job());
  }
  return StateSource::peer;
}

Result<StateSource> Checkpointer::continue_in(const std::string& run_or_directory) {
  if (!directory_.path().empty()) return StateSource::none;
  GOSSAMER_TRY(claim(run_or_directory));
  const std::string directory = directory_.path();
  if (connection_.group().joining()) {
    // The script may still choose another directory, so RunIdentity::check_job() waits for the step boundary.
    GOSSAMER_TRY(identity_.check_joiner_directory(directory, progress_.step()));
    return StateSource::peer;
  }
  if (life_.is_at_start())
    return resume_as(directory, overwrite_ ? StartMode::overwrites : StartMode::continues);

  // It is too late to resume, so this job would replace the checkpoints of any other run in the directory.
  if (!enabled() || !identity_.has_other_run(directory)) return StateSource::none;
  if (life_.has_stepped() && !overwrite_)
    return fail(Errc::invalid_argument,
                fmt::format("{0} has checkpoints, but this job has taken steps before its loop; call "
                            "resume(\"{0}\") before the first step, or remove the directory to start over",
                            directory));
  if (connection_.is_root())
    env_.log.warn("continuing from step {}, which replaces the checkpoints in {}", life_.steps(), directory);
  return StateSource::none;
}

bool Checkpointer::continues_own_run() const {
  return loader_.resumed_step().has_value() || connection_.group().joining();
}

Result<bool> Checkpointer::start_from(const std::string& directory) {
  GOSSAMER_TRY(check_source(directory, /*default_directory=*/""));
  if (continues_own_run()) return false;
  if (!life_.is_at_start())
    return fail(Errc::invalid_argument, "start_from() must be called before the first step");
  return start_or_join([&] { return loader_.load_weights(directory); });
}

Result<bool> Checkpointer::start_at(std::uint64_t step) {
  if (continues_own_run()) return false;
  if (!life_.is_at_start())
    return fail(Errc::invalid_argument, "start_at() must be called before the first step");
  GOSSAMER_TRY(compare_start_steps(step));
  if (step == 0) return true;
  return start_or_join([&] { return loader_.continue_at(step); });
}

Result<> Checkpointer::compare_start_steps(std::uint64_t step) {
  wire::WorkerMessage own;
  own.set_start_step(step);
  GOSSAMER_TRY_ASSIGN(auto all, worker_messages::gather_in_node(env_.node, own));
  GOSSAMER_TRY_ASSIGN(const auto of_peers, worker_messages::gather_distinct(connection_.group(), own));
  for (const auto& [peer, message] : of_peers) all.push_back(message);
  for (const wire::WorkerMessage& other : all)
    if (other.start_step() != step)
      return fail(Errc::invalid_argument,
                  fmt::format("this process starts at step {}, but another one at step {}; load the same "
                              "checkpoint in all processes",
                              step, other.start_step()));
  return {};
}

Result<bool> Checkpointer::continues_loop(std::uint64_t completed, std::uint64_t total,
                                          std::string_view unit) {
  const bool continues = loops_.continues(completed, total, unit, life_.has_stepped());
  GOSSAMER_TRY(identity_.job().enter_loop(completed, total, unit, continues));
  return continues;
}

Result<> Checkpointer::end_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit) {
  const bool has_ended_here_before = is_after_loop();
  loops_.end(completed, total, unit, life_.steps(), progress_.step());
  if (has_ended_here_before || !enabled()) return {};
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

Result<> Checkpointer::save_loop_end() {
  // Asynchronous peers need each other until the slowest one has finished.
  if (env_.config.synchronization.mode == Synchronization::async) return {};
  bool saves = saver_.has_unsaved_steps();
  if (saves && !env_.elastic()) {
    GOSSAMER_TRY_ASSIGN(saves, loops_end_together());
  }
  if (saves) GOSSAMER_TRY(saver_.save_automatic());
  GOSSAMER_TRY(wait());
  return {};
}

Result<bool> Checkpointer::loops_end_together() {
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
void Checkpointer::allow_rerun() const {
  if (env_.config.external_loop && !reporter_.directory().empty() && connection_.is_aggregator())
    mark_continuable(reporter_.directory(), directory_.path());
}

void Checkpointer::interrupt_loop() { loops_.interrupt(); }

Result<bool> Checkpointer::agree_to_stop() {
  return saver_.coordinator().agree_to_stop(life_.stop_requested());
}

Result<> Checkpointer::save_algorithm_state(Writer& to) { return saver_.save_algorithm_state(to); }

Result<> Checkpointer::load_algorithm_state(std::span<const std::byte> saved) {
  return loader_.load_algorithm_state(saved);
}

Result<CheckpointStatus> Checkpointer::wait() { return saver_.coordinator().wait(); }

void Checkpointer::drain() { saver_.coordinator().drain(env_.config.timeouts.stop); }

bool Checkpointer::stopping() const { return saver_.coordinator().stopping(); }

bool Checkpointer::saved_for_exit() const { return saver_.saved_for_exit(); }

Result<> Checkpointer::begin_finish() {
  if (loops_.in_loop() && enabled()) allow_rerun();
  const std::optional<std::uint64_t> resumed = loader_.resumed_step();
  const bool has_skipped_loops = resumed && loops_.ended_at(*resumed) && !loops_.in_loop();
  if (has_skipped_loops && !life_.has_stepped()) {
    GOSSAMER_TRY(loops_.check_total());
    if (connection_.is_root() && !loader_.resumed_unevenly())
      env_.log.warn(
          "the run was already complete at step {}{}, so this job has trained nothing; raise the total "
          "to extend it",
          progress_.step(), loops_.describe_early_ends());
  }
  return saver_.coordinator().finish();
}

void Checkpointer::save_end_of_run() {
  const bool last_step_was_in_loop = loops_.in_loop() || is_after_loop();
  if (!last_step_was_in_loop || !enabled()) return;
  allow_rerun();  // the aggregator may have changed since the loop ended
  if (saver_.has_unsaved_steps()) saver_.save_last_step_alone();

  const std::string record = loops_.early_end_record(run_id());
  if (record.empty() || life_.steps() == 0) return;
  const std::string path = checkpoint_path(directory_.path(), progress_.step(), kEarlyEndFile);
  if (const auto written = write_file_atomically(path, std::string_view(record)); !written)
    env_.log.warn("a restart would continue the loop that the script has left: {}", written.error().message);
}

void Checkpointer::record_finished() {
  saver_.coordinator().record_exit({.run_finished = true});
  // The previous job may have failed between its last checkpoint and the final model. This one has then taken
  // no step, and so has not marked the run itself.
  if (loader_.resumed_step() && is_after_loop()) identity_.inherit_run_marker();
  identity_.mark_finished(reporter_.directory());
}

bool Checkpointer::is_after_loop() const { return loops_.ended_at(life_.steps()); }

bool Checkpointer::is_at_resumed_step() const { return loader_.resumed_step() == life_.steps(); }

}  // namespace gossamer
