#include "runtime/worker/finalizer.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "gossip/algorithms.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/worker/combine_models.h"
#include "runtime/worker/model_export.h"

namespace gossamer {

Result<FinalModel> Finalizer::finish(const FinishOptions& options) {
  peer_.progress.end_iteration();
  if (peer_.node_membership) peer_.node_membership->offer_state(false);  // no step boundary follows
  GOSSAMER_TRY(checkpoints_.check_job());
  GOSSAMER_TRY(recovery_.end_dry_run());
  GOSSAMER_TRY_ASSIGN(const std::string directory, peer_.options.local_group.from_leader(peer_.output_dir()));
  has_output_ = !directory.empty();
  Evaluation local{kUnknown, kUnknown};
  const LocalGroup& group = peer_.options.local_group;
  Result<FinalModel> model = group.agree(reach_final_model(options, local));
  while (!model && !peer_.options.caller_rejoins && recovery_.can_rejoin(model.error())) {
    GOSSAMER_TRY(recovery_.rejoin(model.error()));
    model = group.agree(reach_final_model(options, local));
  }
  if (model && !options.combines) checkpoints_.save_uneven_end();
  if (!model || !options.combines) return model;
  if (options.combine_buffers) GOSSAMER_TRY(options.combine_buffers(model->source));
  checkpoints_.save_uneven_end();
  GOSSAMER_TRY(save_final_model(options));
  GOSSAMER_TRY(evaluation_);
  GOSSAMER_TRY(write_results(options, *model, local));
  return model;
}

// The part of finish() that a peer repeats after rejoining.
Result<FinalModel> Finalizer::reach_final_model(const FinishOptions& options, Evaluation& local) {
  GOSSAMER_TRY(last_rounds(options));
  if (!options.combines) return FinalModel();
  local = evaluate(options, ModelKind::local);
  GOSSAMER_TRY(save_local_model(options));
  if (!peer_.output_dir().empty()) report_to_launcher(PeerState::exporting);
  return combine(options.result ? *options.result : peer_.state->model());
}

// Only the last process of a node to write its file sees the complete checkpoint, so it tells the others.
Result<> Finalizer::save_finished_peer() {
  checkpoints_.save_emergency();
  const std::string own = checkpoints_.saved_for_exit_ ? "saved" : "";
  GOSSAMER_TRY_ASSIGN(const auto outcomes, peer_.options.local_group.all_gather(own));
  checkpoints_.saved_for_exit_ = std::ranges::count(outcomes, "saved") > 0;
  return {};
}

Result<> Finalizer::last_rounds(const FinishOptions& options) {
  GOSSAMER_TRY(recovery_.load_received_state());
  // ExchangeSession::finish() checks the weights, whose fault would be the cause of one in the state.
  if (const Result<> healthy = peer_.check_state(); !healthy) return peer_.check_weights_and_state();
  if (peer_.node_membership) GOSSAMER_TRY(peer_.node_membership->poll());
  GOSSAMER_TRY(peer_.samples->norms().finish());
  GOSSAMER_TRY(peer_.progress.finish());
  GOSSAMER_TRY(checkpoints_.begin_finish());
  if (const auto* const estimator = peer_.state->lr_scale_estimator())
    GOSSAMER_TRY(peer_.samples->finish(*estimator, peer_.steps));
  if (const auto* const statistics = peer_.state->batch_statistics())
    GOSSAMER_TRY(peer_.samples->sums().finish(*statistics, peer_.steps));
  // A script's last record describes its last step, and not the rounds that slower peers may still need. It
  // has that step's learning rate, because a scheduler may already have changed `lr`.
  const bool deferred = peer_.options.reporter.defer_records;
  if (deferred) GOSSAMER_TRY(peer_.record(peer_.last_lr.value_or(options.lr)));
  GOSSAMER_TRY(peer_.combine_sketch());
  GOSSAMER_TRY(peer_.report_sketches(true));
  peer_.reporter->stop_clock();
  if (options.combines && peer_.config.tuned && !peer_.session->exchanges_gradients())
    pruned_.emplace(peer_.device.get(), peer_.model());
  bool stopped = false;
  GOSSAMER_TRY(peer_.session->finish(peer_.model(), options.lr, &stopped));
  if (stopped) {  // the peers that were still training have saved, and there is no final model
    checkpoints_.saved_for_exit_ = true;
    // An asynchronous peer resumes at its own step, which the others' checkpoints do not tell.
    if (find_algorithm(peer_.config.algorithm)->asynchronous) GOSSAMER_TRY(save_finished_peer());
    peer_.stage = PeerStage::left;
    peer_.reporter->send_row();
    GOSSAMER_TRY(leave_session());
    peer_.reporter->write_last_records();
    report_saved_stop();
    return fail(Errc::interrupted, "asked to stop");
  }
  peer_.reporter->stop_counters();
  GOSSAMER_TRY(peer_.options.local_group.agree(Result<>()));  // the callbacks have collectives of their own
  GOSSAMER_TRY(peer_.gather_model());
  peer_.stage = PeerStage::finished;
  if (options.after_rounds) GOSSAMER_TRY(options.after_rounds());
  GOSSAMER_TRY(deferred ? peer_.count_node_traffic() : peer_.record(options.lr));
  GOSSAMER_TRY(checkpoints_.wait());
  return {};
}

// A fault in the program's evaluation must not lose the model, so it is reported later.
Evaluation Finalizer::evaluate(const FinishOptions& options, ModelKind kind) {
  if (options.evaluate && evaluation_ && (has_output_ || peer_.options.reporter.show_progress)) {
    const Result<Evaluation> result = options.evaluate(kind);
    if (result) return *result;
    evaluation_ = Failure(result.error());
  }
  return {kUnknown, kUnknown};
}

// As with DDP's join(), the replica that had the most data has applied every update.
Result<std::optional<PeerId>> Finalizer::final_source() {
  if (peer_.session->group().server() || !peer_.session->exchanges_gradients())
    return peer_.session->group().server();
  GOSSAMER_TRY_ASSIGN(const auto texts,
                      peer_.session->group().all_gather(std::to_string(peer_.steps + 1)));  // absent: 0
  const auto steps_of = [](const std::string& text) { return std::strtoull(text.c_str(), nullptr, 10); };
  return std::optional(static_cast<PeerId>(std::ranges::max_element(texts, {}, steps_of) - texts.begin()));
}

Result<FinalModel> Finalizer::combine(Vector result) {
  GOSSAMER_TRY_ASSIGN(auto source, final_source());
  const auto combined =
      combine_models(*peer_.session, peer_.device.get(), peer_.model(), peer_.slice(result), source);
  // The replica with the most steps has failed, so the next one takes its place.
  if (!combined && combined.error().code == Errc::not_found && !peer_.session->group().server())
    return combine(result);
  GOSSAMER_TRY_ASSIGN(double squared, combined);
  if (pruned_ && !source) GOSSAMER_TRY(pruned_->restore(*peer_.session, peer_.slice(result)));
  GOSSAMER_TRY(peer_.gather(result));
  if (peer_.options.full_size > 0) {
    GOSSAMER_TRY_ASSIGN(const auto slices, peer_.options.local_group.all_gather(fmt::format("{}", squared)));
    squared = 0;
    for (const std::string& slice : slices) squared += std::strtod(slice.c_str(), nullptr);
  }
  if (source && peer_.node_membership) {  // it may have failed after sending only some of the slices
    GOSSAMER_TRY_ASSIGN(const std::string decided,
                        peer_.options.local_group.from_leader(std::to_string(*source)));
    source = static_cast<PeerId>(std::stoul(decided));
  }
  return FinalModel{std::sqrt(squared), source};
}

Result<> Finalizer::save_local_model(const FinishOptions& options) {
  if (!has_output_ || !options.tensors || !peer_.config.report.save_models) return {};
  if (peer_.session->exchanges_gradients() && !options.saves_replicas) return {};
  // If this peer fails while it writes, the others must have left the last rounds, or they could not save
  // alone.
  if (!peer_.elastic() && peer_.config.checkpoint.enabled()) GOSSAMER_TRY(peer_.session->group().barrier());
  GOSSAMER_TRY_ASSIGN(TensorSource model, options.tensors(ModelKind::local));
  return ModelExport(peer_.config, peer_.session->group(), peer_.options.local_group, peer_.output_dir(),
                     std::move(model), peer_.log)
      .save_local();
}

Result<> Finalizer::save_final_model(const FinishOptions& options) {
  if (has_output_ && options.tensors) {
    GOSSAMER_TRY_ASSIGN(TensorSource model, options.tensors(ModelKind::final));
    ModelExport files(peer_.config, peer_.session->group(), peer_.options.local_group, peer_.output_dir(),
                      std::move(model), peer_.log);
    const bool may_be_rerun = peer_.config.external_loop && checkpoints_.enabled();
    GOSSAMER_TRY(
        files.save_final(may_be_rerun ? fmt::format("{} {}\n", checkpoints_.run_, peer_.progress.step()) : "",
                         checkpoints_.resumed_step_ == peer_.steps));
    connection_ = files.connection();
  }
  peer_.stage = PeerStage::saved;
  return check_connection();
}

Result<> Finalizer::write_results(const FinishOptions& options, const FinalModel& model,
                                  const Evaluation& local) {
  if (!has_output_ && !peer_.options.reporter.show_progress) return {};
  FinalResults results{.distance = model.distance, .local = local};
  if (options.evaluates_everywhere) {
    const Evaluation result = evaluate(options, ModelKind::final);
    results.evaluate_averaged = [result] { return result; };
    if (peer_.options.reporter.defer_records) {  // the aggregator averages these over the peers
      peer_.reporter->log("averaged_test_loss", result.loss);
      peer_.reporter->log("averaged_accuracy", result.accuracy);
    }
  } else {
    results.evaluate_averaged = [&] { return evaluate(options, ModelKind::final); };
  }
  GOSSAMER_TRY(evaluation_);
  if (connection_ && peer_.options.local_group.is_leader())
    connection_ = peer_.reporter->write_results(results);
  GOSSAMER_TRY(evaluation_);
  return check_connection();
}

// A run that has its final model has succeeded, whatever happens to its peers.
Result<> Finalizer::check_connection() const {
  if (connection_ || (peer_.stage != PeerStage::saved && has_output_)) return connection_;
  const Errc code = connection_.error().code;
  return code == Errc::peer_gone || code == Errc::evicted || code == Errc::timed_out ? Result<>()
                                                                                     : connection_;
}

Result<> Finalizer::leave() {
  GOSSAMER_TRY(peer_.finished() ? leave_finished() : leave_stopped());
  peer_.stage = PeerStage::left;
  return {};
}

// The processes of a node leave together, because an early exit would abort the collectives of the others.
Result<> Finalizer::leave_session() {
  GOSSAMER_TRY(peer_.session->leave());
  if (!peer_.options.node) return {};
  if (Stream* const device = peer_.device_stream()) GOSSAMER_TRY(device->finish());
  GOSSAMER_TRY(peer_.options.local_group.all_gather(""));
  return {};
}

Result<> Finalizer::leave_finished() {
  if (connection_) connection_ = leave_session();
  GOSSAMER_TRY(check_connection());
  if (!connection_) {
    peer_.log.warn("{}; the run is complete, but its report may be missing", connection_.error().message);
    peer_.session->abort(connection_.error());
  }
  checkpoints_.record_finished();
  return {};
}

// The values that a script has logged since its last record are not part of the checkpoint.
Result<> Finalizer::send_last_record() {
  if (!peer_.options.reporter.defer_records || !peer_.has_stepped()) return {};
  if (peer_.reporter->last_row() < peer_.progress.step())
    GOSSAMER_TRY(peer_.record(peer_.last_lr.value_or(0)));
  GOSSAMER_TRY(peer_.combine_sketch());
  GOSSAMER_TRY(peer_.report_sketches(true));
  peer_.reporter->send_row();
  return {};
}

Result<> Finalizer::leave_stopped() {
  ExchangeSession& session = *peer_.session;
  const bool stopping = checkpoints_.stopping();
  const bool logs = stopping && checkpoints_.enabled() && peer_.options.local_group.is_leader() &&
                    session.group().aggregator() == session.group().rank();
  const Error reason{Errc::interrupted, "asked to stop"};
  // The other members of an elastic run must not wait for this peer's disk.
  const bool leaves_first = stopping && peer_.elastic();
  if (leaves_first) {
    peer_.reporter->failed(reason);
    session.abort(reason);
  }
  GOSSAMER_TRY_ASSIGN(const CheckpointStatus last, checkpoints_.wait());
  checkpoints_.saved_for_exit_ = stopping && last.error.empty();
  Result<> saved;
  if (stopping && !last.error.empty())
    saved = fail(Errc::io, fmt::format("stopped, but step {} was not saved: {}", last.step, last.error));
  if (logs && last.error.empty())
    peer_.log.info(
        "stopped after saving a checkpoint at step {} in {}; a job that saves there continues from it",
        last.step, checkpoints_.directory());
  if (stopping && !leaves_first) {
    GOSSAMER_TRY(send_last_record());
    peer_.reporter->failed(reason);
  }
  if (CheckpointCoordinator& coordinator = checkpoints_.coordinator(); coordinator.saves_alone()) {
    // Tells the peers that have finished, which are waiting for this one, that the job is saved.
    GOSSAMER_TRY(saved);
    bool stopped = true;
    GOSSAMER_TRY(coordinator.finish());
    GOSSAMER_TRY(session.finish(peer_.model(), peer_.last_lr.value_or(0), &stopped));
  }
  if (peer_.elastic()) {
    session.abort(reason);
    checkpoints_.coordinator().record_exit(false);
  } else {
    GOSSAMER_TRY(leave_session());
    peer_.reporter->write_last_records();
  }
  report_saved_stop();
  return saved;
}

// A wrapper such as torchrun hides the exit code from the launcher.
void Finalizer::report_saved_stop() const {
  if (checkpoints_.saved_for_exit_ && checkpoints_.enabled() && peer_.options.local_group.is_leader())
    report_to_launcher(PeerState::saved);
}

void Finalizer::abort(const Error& error) {
  if (error.code == Errc::finished) report_to_launcher(PeerState::missed_run);
  // The session still works after an application error, so a checkpoint in progress can be committed.
  // A local group would need a blocking collective.
  if (checkpoints_.attached() && error.code == Errc::internal && peer_.options.local_group.size == 1)
    checkpoints_.drain();
  if (peer_.reporter) peer_.reporter->failed(error);
  if (!peer_.session) return;
  CheckpointCoordinator& coordinator = checkpoints_.coordinator();
  // An asynchronous peer has not saved at the end of its loop.
  const bool after_loop =
      find_algorithm(peer_.config.algorithm)->asynchronous && checkpoints_.loop_end_ == peer_.steps;
  // The other members would wait for a checkpoint that lacks the shard of the lost process.
  const bool lost_sibling = peer_.node_membership && error.code == Errc::peer_gone;
  if (!lost_sibling &&
      (peer_.finished() || after_loop || is_secondary_failure(error.code) || error.code == Errc::evicted ||
       (error.code == Errc::interrupted && peer_.stop_requested && !coordinator.should_stop())))
    checkpoints_.save_emergency();
  // A process of a node does not know whether the others have saved too.
  if (error.code == Errc::interrupted && checkpoints_.saved_for_exit_ && peer_.options.local_group.size == 1)
    report_to_launcher(PeerState::saved);
  // The members count the failures of their program, which those of another job's must not add to.
  const bool foreign = error.code == Errc::internal && checkpoints_.may_be_foreign();
  peer_.session->abort(foreign ? Error{Errc::version, error.message} : error);
  coordinator.record_exit(false);
  peer_.stage = PeerStage::left;
}

}  // namespace gossamer
