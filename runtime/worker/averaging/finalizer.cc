#include "runtime/worker/averaging/finalizer.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/input_limits.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/rejoin/recovery.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/config/composition.h"
#include "runtime/coordination/job_stop.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/node_planning.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/statistics/sample_exchange.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"
#include "runtime/worker/averaging/combine_models.h"
#include "runtime/worker/averaging/model_export.h"

namespace gossamer {

Finalizer::Finalizer(WorkerEnv env, Options options, LifeCycle& life, RunConnection& connection,
                     LocalModel& model, JobProgress& progress, Reporter& reporter, MetricsRecorder& metrics,
                     RunIdentity& identity, CheckpointSaver& saver, LoopFollower& follower,
                     Recovery& recovery, Checkpointer& checkpoints, JobStop& job_stop)
    : env_(env),
      options_(options),
      life_(life),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      metrics_(metrics),
      identity_(identity),
      saver_(saver),
      follower_(follower),
      recovery_(recovery),
      checkpoints_(checkpoints),
      job_stop_(job_stop) {}

Result<FinalModel> Finalizer::finish(const FinishOptions& options) {
  progress_.end_iteration();
  connection_.withdraw_state_offer();  // the state is sent at a step boundary, and none follows
  GOSSAMER_TRY(identity_.check_job());
  GOSSAMER_TRY(recovery_.end_dry_run());
  GOSSAMER_TRY_ASSIGN(has_output_, leader_has_output());

  Evaluation local{kUnknown, kUnknown};
  Result<FinalModel> model = env_.node.agree(reach_final_model(options, local));
  while (!model && !options_.caller_rejoins && recovery_.can_rejoin(model.error())) {
    GOSSAMER_TRY(recovery_.rejoin(model.error()));
    model = env_.node.agree(reach_final_model(options, local));
  }
  if (!model) return model;
  if (options.combines && options.combine_buffers) GOSSAMER_TRY(options.combine_buffers(model->source));
  checkpoints_.save_end_of_run();
  if (!options.combines) return model;

  GOSSAMER_TRY(save_final_model(options));
  GOSSAMER_TRY(evaluation_status_);
  GOSSAMER_TRY(write_results(options, *model, local));
  return model;
}

Result<bool> Finalizer::leader_has_output() const {
  wire::WorkerMessage own;
  own.set_has_output(!reporter_.directory().empty());
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  return leader.has_output();
}

// The part of finish() that a peer repeats after rejoining. Sets `local` to the evaluation of its own model.
Result<FinalModel> Finalizer::reach_final_model(const FinishOptions& options, Evaluation& local) {
  GOSSAMER_TRY(last_rounds(options));
  if (!options.combines) return FinalModel();
  local = evaluate(options, ModelKind::local);
  GOSSAMER_TRY(save_local_model(options));
  if (!reporter_.directory().empty()) report_to_launcher(PeerState::exporting);
  GOSSAMER_TRY_ASSIGN(const FinalModel model,
                      combine(options.result ? *options.result : model_.state().model()));
  GOSSAMER_TRY(metrics_.count_final_traffic());
  return model;
}

// Tells every protocol that this peer has taken its last step, so that no other peer waits for a further one.
Result<> Finalizer::end_training(double lr) {
  GOSSAMER_TRY(follower_.finish());
  GOSSAMER_TRY(identity_.job().finish());
  if (env_.node.elastic) GOSSAMER_TRY(connection_.poll());
  SampleExchange& samples = connection_.samples();
  GOSSAMER_TRY(samples.norms().finish());
  GOSSAMER_TRY(progress_.finish());
  GOSSAMER_TRY(checkpoints_.begin_finish());
  if (UpdateStatistics* const statistics = model_.state().update_statistics())
    GOSSAMER_TRY(samples.finish(*statistics, life_.steps()));
  // A script's last record describes its last step, and not the rounds that slower peers may still need. It
  // has that step's learning rate, because a scheduler may already have changed `lr`.
  if (metrics_.defers_records()) GOSSAMER_TRY(metrics_.record(life_.last_lr().value_or(lr)));
  GOSSAMER_TRY(metrics_.report_all_sketches());
  reporter_.stop_clock();
  return {};
}

Result<> Finalizer::last_rounds(const FinishOptions& options) {
  GOSSAMER_TRY(model_.load_pending_state());
  // The session checks the weights below. If the other state is bad, check them now, because bad weights
  // would be the cause, and make the better error message.
  if (!model_.check_state()) return model_.check_weights_and_state();
  GOSSAMER_TRY(end_training(options.lr));

  ExchangeSession& session = connection_.session();
  if (options.combines && env_.config.tuned && !session.exchanges_gradients())
    pruned_.emplace(model_.device(), model_.slice());
  GOSSAMER_TRY(share_last_fragments(env_.node, session));
  bool others_stopped = false;
  GOSSAMER_TRY(session.finish(model_.slice(), options.lr, &others_stopped));
  if (others_stopped) {
    GOSSAMER_TRY(leave_with_stopped_peers());
    return fail(Errc::interrupted, "asked to stop");
  }
  reporter_.totals().stop_counters();
  // The callbacks have collectives of their own, so first find out whether another process has failed.
  GOSSAMER_TRY(env_.node.agree(Result<>()));
  GOSSAMER_TRY(model_.gather());
  life_.mark_finished();

  if (options.after_rounds) GOSSAMER_TRY(options.after_rounds());
  if (metrics_.defers_records())
    GOSSAMER_TRY(metrics_.count_node_traffic());
  else
    GOSSAMER_TRY(metrics_.record(options.lr));
  GOSSAMER_TRY(checkpoints_.wait());
  return {};
}

// A fault in the program's evaluation must not lose the model, so it is reported later.
Evaluation Finalizer::evaluate(const FinishOptions& options, ModelKind kind) {
  if (options.evaluate && evaluation_status_ && needs_results()) {
    const Result<Evaluation> result = options.evaluate(kind);
    if (result) return *result;
    evaluation_status_ = Failure(result.error());
  }
  return {kUnknown, kUnknown};
}

Result<> Finalizer::save_local_model(const FinishOptions& options) {
  if (!has_output_ || !options.tensors || !env_.config.report.save_models) return {};
  if (connection_.session().exchanges_gradients() && !options.saves_replicas) return {};
  // This peer may fail while it writes. The others can then save alone only if they have left the last
  // rounds.
  if (!env_.elastic() && env_.config.checkpoint.enabled()) GOSSAMER_TRY(connection_.group().barrier());
  GOSSAMER_TRY_ASSIGN(TensorSource tensors, options.tensors(ModelKind::local));
  ModelExport files(env_.config, connection_.group(), env_.node, reporter_.directory(), std::move(tensors),
                    env_.log);
  return files.save_local();
}

// Returns the peer that has applied every update, or nullopt if the final model is the average.
Result<std::optional<PeerId>> Finalizer::final_source() {
  Group& group = connection_.group();
  if (group.server()) return group.server();
  if (!connection_.session().exchanges_gradients()) return std::optional<PeerId>();
  // As with DDP's join(), that is the replica that had the most data.
  wire::WorkerMessage own;
  own.set_own_steps(life_.steps());
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_distinct(group, own));
  std::optional<PeerId> source;
  std::uint64_t most_steps = 0;
  for (const auto& [peer, message] : all) {
    if (source && message.own_steps() <= most_steps) continue;
    source = peer;
    most_steps = message.own_steps();
  }
  return source;
}

Result<FinalModel> Finalizer::combine(Vector result) {
  ExchangeSession& session = connection_.session();
  GOSSAMER_TRY_ASSIGN(const std::optional<PeerId> source, final_source());
  const Result<double> squared_distance =
      combine_models(session, model_.device(), model_.slice(), model_.slice_of(result), source);
  if (!squared_distance) {
    // If the replica with the most steps has failed, the next one takes its place.
    const bool lost_source = squared_distance.error().code == Errc::not_found;
    if (lost_source && !session.group().server()) return combine(result);
    return Failure(squared_distance.error());
  }
  if (pruned_ && !source) GOSSAMER_TRY(pruned_->restore(session, model_.slice_of(result)));
  GOSSAMER_TRY(model_.gather(result));
  return describe_final_model(*squared_distance, source);
}

// Turns the findings for this process's slice into those of the whole node.
Result<FinalModel> Finalizer::describe_final_model(double squared_distance,
                                                   std::optional<PeerId> source) const {
  if (model_.is_sliced()) {
    wire::WorkerMessage own;
    own.set_squared_distance(squared_distance);
    GOSSAMER_TRY_ASSIGN(const auto slices, worker_messages::gather_in_node(env_.node, own));
    squared_distance = 0;
    for (const wire::WorkerMessage& slice : slices) squared_distance += slice.squared_distance();
  }
  // The processes may disagree if the source has failed after sending only some of the slices.
  if (source && env_.node.elastic) {
    wire::WorkerMessage own;
    own.set_final_source(*source);
    GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
    source = leader.final_source();
  }
  return FinalModel{std::sqrt(squared_distance), source};
}

Result<> Finalizer::save_final_model(const FinishOptions& options) {
  if (has_output_ && options.tensors) {
    GOSSAMER_TRY_ASSIGN(TensorSource tensors, options.tensors(ModelKind::final));
    ModelExport files(env_.config, connection_.group(), env_.node, reporter_.directory(), std::move(tensors),
                      env_.log);
    const bool may_be_rerun = env_.config.external_loop && checkpoints_.enabled();
    std::string origin;
    if (may_be_rerun) origin = fmt::format("{} {}\n", identity_.run_id(), progress_.step());
    GOSSAMER_TRY(files.save_final(origin, /*is_rerun=*/checkpoints_.is_at_resumed_step()));
    session_status_ = files.connection();
  }
  life_.mark_saved();
  return check_session();
}

Result<> Finalizer::write_results(const FinishOptions& options, const FinalModel& model,
                                  const Evaluation& local) {
  if (!needs_results()) return {};
  FinalResults results{.distance = model.distance, .local = local};
  if (options.evaluates_everywhere) {
    const Evaluation result = evaluate(options, ModelKind::final);
    results.evaluate_averaged = [result] { return result; };
    if (metrics_.defers_records()) {  // the aggregator averages these over the peers
      reporter_.records().log("averaged_test_loss", result.loss);
      reporter_.records().log("averaged_accuracy", result.accuracy);
    }
  } else {
    results.evaluate_averaged = [&] { return evaluate(options, ModelKind::final); };
  }
  GOSSAMER_TRY(evaluation_status_);
  if (session_status_ && env_.node.is_leader()) session_status_ = reporter_.results().write(results);
  GOSSAMER_TRY(evaluation_status_);  // the reporter may have evaluated only now
  return check_session();
}

// A run that has its final model has succeeded, whatever happens to its peers.
Result<> Finalizer::check_session() const {
  if (session_status_) return {};
  const bool model_is_safe = life_.stage() == PeerStage::saved || !has_output_;
  const Errc code = session_status_.error().code;
  const bool lost_peers = code == Errc::peer_gone || code == Errc::evicted || code == Errc::timed_out;
  if (model_is_safe && (lost_peers || is_caused_by_stop(session_status_.error()))) return {};
  return session_status_;
}

Result<> Finalizer::leave() {
  GOSSAMER_TRY(life_.finished() ? leave_finished() : leave_stopped());
  life_.mark_left();
  return {};
}

Result<> Finalizer::leave_finished() {
  if (session_status_) session_status_ = leave_session();
  GOSSAMER_TRY(check_session());
  if (!session_status_) {
    env_.log.warn("{}; the run is complete, but its report may be missing", session_status_.error().message);
    connection_.session().abort(session_status_.error());
  }
  checkpoints_.record_finished();
  if (life_.stop_requested()) report_to_launcher(PeerState::completed);
  return {};
}

Result<> Finalizer::leave_stopped() {
  ExchangeSession& session = connection_.session();
  CheckpointCoordinator& coordinator = saver_.coordinator();
  const bool stopping = checkpoints_.stopping();
  const bool logs = stopping && checkpoints_.enabled() && env_.node.is_leader() &&
                    (connection_.is_aggregator() || reporter_.status().has_own_output());
  const Error reason{Errc::interrupted, "asked to stop"};

  // The other members of an elastic run must not wait for this peer's disk, so it leaves first.
  if (stopping && env_.elastic()) {
    job_stop_.wait_for_confirmations();
    reporter_.incidents().failed(reason);
    session.abort(reason);
  }

  GOSSAMER_TRY_ASSIGN(const CheckpointStatus last, checkpoints_.wait());
  saver_.set_saved_for_exit(stopping && last.error.empty());
  Result<> saved;
  if (stopping && !last.error.empty())
    saved = fail(Errc::io, fmt::format("stopped, but step {} was not saved: {}", last.step, last.error));
  if (logs && saved)
    env_.log.info(
        "stopped after saving a checkpoint at step {} in {}\n"
        "to continue from it, start the job with the same output directory (--out) or checkpoint "
        "directory",
        last.step, checkpoints_.directory());

  if (stopping && !env_.elastic()) {
    GOSSAMER_TRY(send_last_record());
    reporter_.incidents().failed(reason);
  }
  if (coordinator.saves_alone()) {
    // Tells the peers that have finished, which are waiting for this one, that the job is saved.
    GOSSAMER_TRY(saved);
    bool stopped = true;
    GOSSAMER_TRY(coordinator.finish());
    GOSSAMER_TRY(session.finish(model_.slice(), life_.last_lr().value_or(0), &stopped));
  }
  if (env_.elastic()) {
    session.abort(reason);
    record_early_exit();
  } else {
    GOSSAMER_TRY(leave_session());
    reporter_.results().write_last_records();
  }
  report_saved_stop();
  return saved;
}

// This peer has taken its last step, but those that were still training have saved and stopped. There is
// therefore no final model.
Result<> Finalizer::leave_with_stopped_peers() {
  saver_.set_saved_for_exit(true);
  // An asynchronous peer resumes at its own step, which is not in the checkpoints of the others.
  if (env_.config.synchronization.mode == Synchronization::async) {
    saver_.save_emergency();
    // Only the last process of a node to write its file sees the complete checkpoint, so it tells the others.
    wire::WorkerMessage own;
    own.set_checkpoint_saved(saver_.saved_for_exit());
    GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
    saver_.set_saved_for_exit(std::ranges::any_of(all, &wire::WorkerMessage::checkpoint_saved));
  }
  life_.mark_left();
  reporter_.records().send_row();
  GOSSAMER_TRY(leave_session());
  reporter_.results().write_last_records();
  report_saved_stop();
  return {};
}

Result<> Finalizer::leave_session() {
  GOSSAMER_TRY(connection_.session().leave());
  if (!model_.uses_node()) return {};
  // The processes of a node leave together, because an early exit would abort the collectives of the others.
  if (Stream* const device = model_.synchronized_device()) GOSSAMER_TRY(device->finish());
  return env_.node.barrier();
}

// The values that a script has logged since its last record are not part of the checkpoint.
Result<> Finalizer::send_last_record() {
  if (!metrics_.defers_records() || !life_.has_stepped()) return {};
  if (reporter_.records().last_row() < progress_.step())
    GOSSAMER_TRY(metrics_.record(life_.last_lr().value_or(0)));
  GOSSAMER_TRY(metrics_.report_all_sketches());
  reporter_.records().send_row();
  return {};
}

void Finalizer::record_early_exit() {
  saver_.coordinator().record_exit({.is_saved = saver_.saved_for_exit(), .stopping = job_stop_.confirmed()});
}

// The exit code says the same, but a wrapper such as torchrun hides it from the launcher.
void Finalizer::report_saved_stop() const {
  const bool has_checkpoints = checkpoints_.enabled() || saver_.coordinator().stops_only();
  if (saver_.saved_for_exit() && has_checkpoints && env_.node.is_leader())
    report_to_launcher(PeerState::saved);
}

// Whether a process that fails with `error` should try to save an emergency checkpoint.
bool Finalizer::is_out_of_step() const {
  return env_.config.balance.enabled() && connection_.is_open() && connection_.group().has_mismatched_calls();
}

bool Finalizer::saves_after(const Error& error) const {
  // An elastic node gets this error when it has lost a process. The other members would then wait for a
  // checkpoint that lacks the shard of that process.
  if (env_.node.elastic && error.code == Errc::peer_gone) return false;
  if (life_.finished()) return true;
  // An asynchronous peer has not saved at the end of its loop.
  if (env_.config.synchronization.mode == Synchronization::async && checkpoints_.is_after_loop()) return true;
  if (is_out_of_step()) return true;
  // If the cause lies with other peers, the state of this one is intact.
  if (is_secondary_failure(error.code) || error.code == Errc::evicted) return true;
  // A stop request has interrupted a call before the final checkpoint was saved.
  return error.code == Errc::interrupted && life_.stop_requested() && !saver_.coordinator().should_stop();
}

// Whether `error` only means that this process or another one has stopped on request.
bool Finalizer::is_caused_by_stop(const Error& error) const {
  if (!saver_.attached()) return false;
  CheckpointCoordinator& coordinator = saver_.coordinator();
  if (error.code == Errc::interrupted) {
    // A request that only one process of an elastic node knows can interrupt the step of all.
    const bool stops_node = env_.node.failure && env_.node.failure->code == Errc::interrupted;
    return coordinator.stops_alone() || life_.stop_requested() || stops_node;
  }
  // A request alone says nothing about a lost peer, because launchers also answer a crash with SIGTERM.
  return error.code == Errc::peer_gone && (coordinator.stops_alone() || coordinator.is_stop_overdue());
}

Result<> Finalizer::write_weights(const std::string& path) const {
  GOSSAMER_TRY(make_output_directory(weights_on_stop_->directory));
  GOSSAMER_TRY_ASSIGN(const TensorSource tensors, weights_on_stop_->tensors());
  return write_safetensors(path, tensors);
}

// The names are unique, because the next job starts over, and may be stopped with worse weights.
void Finalizer::save_weights() {
  const bool has_checkpoints = checkpoints_.enabled() && saver_.saves_between_steps();
  const bool is_unsaved = life_.has_stepped() && life_.stage() < PeerStage::saved && !saver_.saved_for_exit();
  const bool writes = env_.node.is_leader() || env_.node.sharded;
  if (!weights_on_stop_ || has_checkpoints || !is_unsaved || !writes || !saver_.has_valid_state()) return;

  const WeightsOnStop& weights = *weights_on_stop_;
  std::string path;
  std::string usage;
  if (env_.node.sharded) {  // gathering the shards could hang, because other processes may have left
    path = fmt::format("{}/stopped-{}", weights.directory, identity_.run_id());
    usage = "pass that directory to start_from() in a job with the same sharding";
    if (!saver_.save_shards(path)) return;
  } else {
    path = fmt::format("{}/model-{}-step-{}.safetensors", weights.directory, connection_.group().rank(),
                       progress_.step());
    usage = weights.usage;
    if (const Result<> written = write_weights(path); !written)
      return env_.log.warn("cannot save the weights: {}", written.error().message);
  }
  env_.log.warn(
      "stopped at step {}, and saved this peer's weights in {}\n"
      "to use them, {}\n"
      "for full checkpoints, from which a job resumes, {}",
      progress_.step(), path, usage, weights.remedy);
}

Error Finalizer::abort(const Error& cause) {
  Error error = cause;
  if (saver_.attached() && life_.stop_requested())
    saver_.coordinator().begin_grace_period(life_.stop_requested_at());
  if (life_.stage() != PeerStage::left && is_caused_by_stop(cause)) {
    error = {Errc::interrupted, "asked to stop"};
    life_.request_stop(env_.clock.now());
    saver_.coordinator().announce_stop_alone();  // first, so that all peers write at the same time
  }
  if (error.code == Errc::finished) report_to_launcher(PeerState::missed_run);
  const bool is_program_error = error.code == Errc::internal;
  const bool is_single_process = env_.node.size == 1;
  // The session still works after an error of the program, so a checkpoint in progress can be committed. In a
  // node, that would need a collective which the other processes may never enter.
  if (saver_.attached() && is_program_error && is_single_process) checkpoints_.drain();
  reporter_.incidents().failed(error);
  if (!connection_.is_open()) return error;

  // The state of a script's own rule fits only the messages and the other peers' states of the same moment,
  // which only a common checkpoint has.
  const bool needs_common_checkpoint = is_custom(env_.config) && !life_.finished();
  if (saves_after(error) && !needs_common_checkpoint) saver_.save_emergency();
  // Whatever has failed during a stop, such as a collective of another library, the weights are worth
  // keeping.
  if (life_.stop_requested() || saver_.coordinator().stops_alone() || is_out_of_step()) save_weights();
  if (error.code == Errc::interrupted && life_.stage() != PeerStage::left) report_saved_stop();

  // The members count the failures of their program. Those of another job's program must not add to that.
  Error reported = error;
  if (is_program_error && identity_.may_be_foreign()) reported.code = Errc::version;
  connection_.session().abort(reported);
  record_early_exit();
  life_.mark_left();
  return error;
}

void Finalizer::wait_for_node_checkpoint() {
  if (!saver_.attached() || !checkpoints_.enabled() || !saver_.saves_between_steps()) return;
  if (saver_.saved_for_exit()) return;
  saver_.set_saved_for_exit(saver_.coordinator().wait_for_emergency_files());
  report_saved_stop();
}

}  // namespace gossamer
