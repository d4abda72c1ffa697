#include "runtime/checkpoint/checkpointer.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_loader.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/rejoin/recovery.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/run_connection.h"

namespace gossamer {

Checkpointer::Checkpointer(WorkerEnv env, bool overwrite, const LifeCycle& life, StopState& stop,
                           const RunConnection& connection, const JobProgress& progress,
                           CheckpointDirectory& directory, RunIdentity& identity, CheckpointSaver& saver,
                           CheckpointLoader& loader, Recovery& recovery)
    : env_(env),
      overwrite_(overwrite),
      life_(life),
      stop_(stop),
      connection_(connection),
      progress_(progress),
      directory_(directory),
      identity_(identity),
      saver_(saver),
      loader_(loader),
      recovery_(recovery) {}

Result<> Checkpointer::claim(const std::string& directory) {
  if (directory_.resolve(directory) == directory_.path()) return {};
  GOSSAMER_TRY(directory_.claim(directory));
  GOSSAMER_TRY(identity_.share_directory());
  return saver_.space().survey(directory_.path(), identity_.job_id());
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
  if (!loader_.can_load() && !connection_.group().joining())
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
  return life_.resumed_step().has_value() || connection_.group().joining();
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

void Checkpointer::begin_probation() {
  if (directory_.path().empty()) return;
  std::error_code ignored;  // the script may change its working directory
  probation_.emplace(std::filesystem::absolute(directory_.path(), ignored).string(),
                     ProbationSteps{.job = job_name(saver_.describe_run()), .after = progress_.step()},
                     identity_.process_number());
  if (const Result<> begun = probation_->begin(); !begun)
    env_.log.warn("the checkpoint at step {} may be removed before the job has been checked: {}",
                  progress_.step(), begun.error().message);
}

void Checkpointer::refuse_resume() {
  if (!probation_) return;
  // The other members of an elastic run are refused at about the same step, or else train on.
  constexpr std::uint64_t kStepsApartMax = 16;
  const std::uint64_t last_step = env_.elastic() ? progress_.step() + kStepsApartMax : UINT64_MAX;
  if (const Result<> refused = probation_->refuse(last_step); !refused)
    env_.log.warn("remove the checkpoints after step {} before the job starts again: {}",
                  probation_->resumed_step(), refused.error().message);
  else if (connection_.is_root() && progress_.step() > probation_->resumed_step())
    env_.log.warn("the next start continues from step {} again", probation_->resumed_step());
}

Result<bool> Checkpointer::agree_to_stop() {
  if (life_.stop_requested()) saver_.coordinator().propose_stop();
  return saver_.coordinator().agree_to_stop();
}

Result<> Checkpointer::save_algorithm_state(Writer& to) { return saver_.save_algorithm_state(to); }

Result<> Checkpointer::load_algorithm_state(std::span<const std::byte> saved) {
  return loader_.load_algorithm_state(saved);
}

Result<CheckpointStatus> Checkpointer::wait() { return saver_.coordinator().wait(); }

void Checkpointer::drain() { saver_.coordinator().drain(env_.config.timeouts.stop); }

bool Checkpointer::stopping() const { return stop_.has_final_checkpoint(); }

bool Checkpointer::saved_for_exit() const { return saver_.saved_for_exit(); }

bool Checkpointer::is_at_resumed_step() const { return life_.is_at_resumed_step(); }

}  // namespace gossamer
