#include "runtime/checkpoint/checkpoint_saver.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/config/defaults.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/plan/planner.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"
#include "runtime/storage/inventory.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

// A job always continues from its own newest checkpoint, so going back takes a new output directory.
std::string rollback_command(const RunConfig& config, const std::string& path) {
  if (config.script.api == ScriptApi::pytorch || config.script.api == ScriptApi::numpy)
    return fmt::format("call `resume(\"{}\", read_only=True)` in a job with a new --out", path);
  return fmt::format(
      "run `mkdir -p rollback/checkpoints && cp -r '{}' rollback/checkpoints`, and start the "
      "job with `--out rollback{}`",
      path, config.external_loop ? "" : " --resume");
}

}  // namespace

CheckpointSaver::CheckpointSaver(WorkerEnv env, Options options, LifeCycle& life, StopState& stop,
                                 const RunConnection& connection, LocalModel& model,
                                 const JobProgress& progress, Reporter& reporter, MetricsRecorder& metrics,
                                 const CheckpointDirectory& directory, const RunIdentity& identity)
    : env_(env),
      options_(options),
      life_(life),
      stop_(stop),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      metrics_(metrics),
      directory_(directory),
      identity_(identity) {}

void CheckpointSaver::attach() {
  coordinator_ = std::make_unique<CheckpointCoordinator>(
      env_.config, connection_.session(), connection_.safepoints(), stop_, env_.node, env_.clock, env_.log);
  member_list_ = std::make_unique<MemberListWriter>(connection_.group(), connection_.safepoints(),
                                                    env_.config.topology.regular_peers(), env_.log);
  if (options_.synchronous) coordinator_->make_synchronous();
  coordinator_->on_complete([this](const CheckpointStatus& status) {
    reporter_.incidents().checkpoint_completed(status.step, status.error);
  });
}

void CheckpointSaver::detach() {
  counted_until_.reset();
  member_list_.reset();
  coordinator_.reset();
}

Result<> CheckpointSaver::start_clocks() {
  reporter_.started(progress_.step(), progress_.steps_taken());
  saved_step_ = life_.steps();
  decided_step_ = life_.steps();
  counted_until_.reset();
  life_.set_step_started(reporter_.compute_clock());
  return coordinator_->start(progress_.step());
}

SavedSettings CheckpointSaver::describe_settings(bool blocks) const {
  // Only local rank 0 writes manifests, and slices have different shapes, so use the full layout.
  std::vector<ConfigField> settings =
      algorithm_settings(with_chosen_hops(env_.config, blocks), options_.full_layout);
  const TrainerOptions& trainer = env_.config.trainer;
  settings.push_back(
      {"batch size", std::to_string(trainer.batch_size * trainer.gradient_accumulation_steps)});
  return by_name(settings);
}

Manifest CheckpointSaver::describe_run() const {
  const TopologySpec& graph = env_.config.topology;
  const std::vector<PeerId>& excluded = connection_.group().excluded();
  const DivergenceMonitor& monitor = connection_.session().algorithm_state().stability().monitor();
  return {.run = identity_.run_id(),
          .step = progress_.step(),
          .sequence = identity_.sequence(),
          .attempt = identity_.attempt(),
          .epoch = reporter_.epoch(progress_.step()),
          .algorithm = env_.config.algorithm,
          .peers = static_cast<std::uint32_t>(connection_.group().size()),
          .local_world_size = static_cast<std::uint32_t>(env_.node.size),
          .sharded = env_.node.sharded,
          .elastic = env_.elastic(),
          .settings = describe_settings(connection_.session().planner().plan().choices.blocks == true),
          .description = identity_.job().describe(),
          .job = identity_.job_id(),
          .exact_steps = connection_.session().schedule().exact_steps,
          .healthy_step = healthy_step(),
          .possible_healthy_steps = monitor.possible_healthy_steps(),
          .judged_step = monitor.judged_step(),
          .spare_ranks = static_cast<std::uint32_t>(graph.peers - graph.regular_peers()),
          .excluded = {excluded.begin(), excluded.end()}};
}

std::optional<std::uint64_t> CheckpointSaver::healthy_step() const {
  const auto own = connection_.session().algorithm_state().stability().monitor().healthy_step();
  if (own || !connection_.group().ended_by_divergence()) return own;
  // The cause may have been that peer's hardware, or a learning rate that is about to ruin this one too.
  return std::max<std::uint64_t>(progress_.step(), 1) - 1;
}

Error CheckpointSaver::with_way_back(Error error) const {
  if (error.code != Errc::diverged || !connection_.is_open()) return error;
  // A single bad update can end the run before any alarm. No checkpoint has it, because each one is checked.
  const std::uint64_t healthy = healthy_step().value_or(UINT64_MAX);
  if (healthy_step()) error.message += fmt::format("; the run was healthy until step {}", healthy);
  for (const std::string& root : {directory_.path(), last_directory_}) {
    if (root.empty()) continue;
    const auto step = last_healthy(list_checkpoints(root).manifests, identity_.run_id(), healthy);
    if (!step) continue;
    const std::string command = rollback_command(env_.config, fmt::format("{}/{}", root, *step));
    if (*step > healthy) error.message += "; no checkpoint is that old, so even the oldest may be damaged";
    error.message += fmt::format("; to continue from step {}, {}", *step, command);
    // This process may never learn of that commit, which can rotate the older checkpoint away.
    const CheckpointStatus& latest = coordinator_->status();
    const bool is_in_progress = root == last_directory_ && latest.error.empty() && latest.step > *step;
    if (is_in_progress && latest.step <= healthy)
      error.message += fmt::format(
          "; if the checkpoint of step {}, which was in progress, has its manifest by now, use that instead",
          latest.step);
    break;
  }
  return error;
}

void CheckpointSaver::begin_step() {
  saved_for_exit_ = false;
  connection_.safepoints().advance_to(life_.steps() + 1);
}

Result<> CheckpointSaver::poll() {
  propose_requested_stop();
  connection_.safepoints().advance_to(life_.steps());
  if (life_.stage() < PeerStage::saved) GOSSAMER_TRY(coordinator_->check_stop_deadline());
  return coordinator_->poll();
}

void CheckpointSaver::propose_requested_stop() {
  if (connection_.acts_on_stop() && directory_.enabled()) coordinator_->propose_stop();
}

Result<> CheckpointSaver::save_if_due() {
  count_collectives();
  // All peers must decide exactly once per step, however often their loops reach the boundary.
  if (decided_step_ == life_.steps()) return {};
  decided_step_ = life_.steps();
  GOSSAMER_TRY(space_.check(directory_.keep()));
  propose_requested_stop();
  GOSSAMER_TRY_ASSIGN(const bool due,
                      coordinator_->should_checkpoint(progress_.step(), progress_.has_reached_total()));
  if (!due) return {};
  const Time began = env_.clock.now();
  GOSSAMER_TRY(save_automatic());
  if (has_unsaved_steps()) return {};  // the cut was given up
  return coordinator_->end_stall(began);
}

Result<> CheckpointSaver::save_automatic() {
  GOSSAMER_TRY(model_.state().update_model());
  GOSSAMER_TRY(model_.check_weights_and_state());
  if (coordinator_->needs_cut()) return try_to_save_cut();
  return save(directory_.path(), directory_.keep());
}

// Asynchronous peers save a consistent cut: their states at a moment when no exchange is in flight. The other
// peers then continue without waiting for this one's file, so the algorithm state is first copied to memory.
// Only this thread changes the rest of the state.
Result<> CheckpointSaver::try_to_save_cut() {
  ExchangeSession& session = connection_.session();
  const double lr = life_.last_lr().value_or(0);
  Writer captured;
  const StateWriter archive(captured);
  const StateWriter algorithm = archive.scope("algorithm");
  const CheckpointCoordinator::Cut cut{
      .settle = [&](Time deadline) { return session.algorithm_state().settle(model_.slice(), lr, deadline); },
      .capture = [&] { return session.algorithm_state().save_settled(model_.slice(), algorithm); }};
  GOSSAMER_TRY_ASSIGN(const bool complete, coordinator_->try_cut(directory_.path(), progress_.step(), cut));
  GOSSAMER_TRY(model_.gather());
  if (!complete) return model_.state().model_changed();
  return submit(directory_.path(), directory_.keep(), [&](StateFileWriter& file) -> Result<> {
    GOSSAMER_TRY(write_training_state(file));
    write_history(archive);
    file.append(captured.view());
    return {};
  });
}

Result<> CheckpointSaver::save(const std::string& directory, std::uint32_t keep) {
  if (!coordinator_->saves_alone()) ++collectives_;
  return submit(directory, keep, [this](StateFileWriter& file) {
    return write_state(file, /*with_algorithm=*/!coordinator_->saves_alone());
  });
}

Result<> CheckpointSaver::submit(const std::string& directory, std::uint32_t keep,
                                 const CheckpointCoordinator::WriteState& write) {
  const PhaseTracker::Scope phase(reporter_.phases(), RunPhase::saving);
  const DeviceTimer::Pause pause(reporter_.device_timer());
  GOSSAMER_TRY(metrics_.report_own_sketches(/*wait=*/true));
  count_collectives();
  GOSSAMER_TRY(coordinator_->save(directory, keep, describe_run(), write));
  // The coordinator's own collectives do not count, because a resumed job continues after them.
  counted_until_ = connection_.group().collectives_begun();
  last_directory_ = directory;
  if (directory == directory_.path()) saved_step_ = life_.steps();
  life_.set_step_started(reporter_.compute_clock());
  return {};
}

bool CheckpointSaver::can_save_emergency() {
  if (!directory_.enabled() || life_.stage() >= PeerStage::saved) return false;
  // A loop that saves only by hand can resume only at the places where it has saved.
  const bool can_resume_here = env_.elastic() || life_.finished() || stop_.saver() == Saver::runtime;
  if (!can_resume_here || !has_valid_state()) return false;
  // The next job would prefer a checkpoint of a ruined model to an earlier one that is intact.
  if (!connection_.session().algorithm_state().stability().is_damaged()) return true;
  env_.log.warn("this peer saves no emergency checkpoint, because the run has been diverging since step {}",
                *healthy_step());
  return false;
}

bool CheckpointSaver::has_valid_state() {
  if (!model_.is_attached() || !model_.state().can_save() || model_.has_pending_state()) return false;
  // A peer that has not been admitted yet may hold a partially received state.
  const Group& group = connection_.group();
  if (!group.member(group.rank())) return false;
  return model_.check_weights_and_state().has_value();
}

void CheckpointSaver::save_emergency() {
  if (can_save_emergency()) saved_for_exit_ = submit_alone(directory_.path(), "an emergency");
}

void CheckpointSaver::save_last_step_alone() { submit_alone(directory_.path(), "the last"); }

bool CheckpointSaver::save_shards(const std::string& directory) {
  return submit_alone(directory, "the shards as a");
}

// `kind` describes the checkpoint in the log. Returns whether it is committed.
bool CheckpointSaver::submit_alone(const std::string& directory, std::string_view kind) {
  const PhaseTracker::Scope phase(reporter_.phases(), RunPhase::saving);
  const auto write = [this](StateFileWriter& file) {
    return write_state(file, /*with_algorithm=*/env_.elastic());
  };
  // The error of a peer that has diverged names one of the existing checkpoints.
  const std::uint32_t keep = directory_.keep() + (connection_.group().ended_by_divergence() ? 1 : 0);
  return coordinator_->save_emergency(directory, keep, describe_run(), write, kind);
}

Result<> CheckpointSaver::save_algorithm_state(Writer& to) {
  const StateWriter archive(to);
  archive.text("run", identity_.run_id());
  write_history(archive);
  const double lr = life_.last_lr().value_or(0);
  return connection_.session().algorithm_state().save(model_.slice(), lr, archive.scope("algorithm"));
}

Result<> CheckpointSaver::write_state(StateFileWriter& file, bool with_algorithm) {
  const double lr = life_.last_lr().value_or(0);
  if (with_algorithm && !env_.elastic()) GOSSAMER_TRY(model_.flush(lr));
  GOSSAMER_TRY(write_training_state(file));
  Writer stream(file);
  const StateWriter archive(stream);
  write_history(archive);
  if (!with_algorithm) return {};
  return connection_.session().algorithm_state().save(model_.slice(), lr, archive.scope("algorithm"));
}

// Writes everything that precedes the archive with the history and the algorithm state.
Result<> CheckpointSaver::write_training_state(StateFileWriter& file) {
  Writer counters;
  reporter_.save(StateWriter(counters));
  GOSSAMER_TRY_ASSIGN(const StateDict state, model_.state().save(/*with_parameters=*/true));
  std::uint64_t total = 0;
  for (const StateTensor& tensor : state.tensors) total += tensor.bytes.size();
  TransferTracker::Scope transfer(connection_.group().transfer_tracker(), "writing a checkpoint", total);
  const auto show_progress = [&](std::size_t bytes) { transfer.begin_local_part(bytes); };
  const Result<> written = file.write(state, counters.view(), model_.synchronized_device(), show_progress);
  model_.state().release();
  return written;
}

void CheckpointSaver::write_history(const StateWriter& to) const {
  const SavedPosition position{.job_step = progress_.step(),
                               .own_step = life_.steps(),
                               .collectives = collectives_,
                               .may_skip_steps = progress_.may_skip_steps()};
  position.save(to);
  const StateWriter history = to.scope("history");
  connection_.session().model_guard().save_scales(history);
  connection_.session().algorithm_state().save_stability(history);
  connection_.session().planner().save(history);
  progress_.balancer().save(history);
}

// The calls before the first step boundary do not count, because every job repeats them.
void CheckpointSaver::count_collectives() {
  const std::uint64_t begun = connection_.group().collectives_begun();
  if (counted_until_) collectives_ += begun - *counted_until_;
  counted_until_ = begun;
}

bool CheckpointSaver::has_unsaved_steps() const { return saved_step_ != life_.steps(); }

// Until the first step, resuming may still need the list of the previous attempt.
bool CheckpointSaver::keeps_member_list() const {
  return life_.has_stepped() && !directory_.path().empty() && env_.node.is_leader();
}

void CheckpointSaver::record_members() {
  if (env_.elastic() && keeps_member_list())
    member_list_->record_members(directory_.path(), identity_.attempt());
}

// The members may have trained on before they exited, so the list still names their disks.
void CheckpointSaver::record_no_members(PeerId rank, MemberList last) const {
  last.ranks.clear();
  if (keeps_member_list()) (void)write_member_list(directory_.path(), rank, last).has_value();
}

}  // namespace gossamer
