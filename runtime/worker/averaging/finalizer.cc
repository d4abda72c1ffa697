#include "runtime/worker/averaging/finalizer.h"

#include <cmath>

#include "runtime/coordination/messages.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"
#include "runtime/worker/averaging/combine_models.h"
#include "runtime/worker/averaging/model_export.h"
#include "runtime/worker/leaving/departure.h"

namespace gossamer {

Finalizer::Finalizer(WorkerEnv env, bool prints_results, LifeCycle& life, const RunConnection& connection,
                     LocalModel& model, Reporter& reporter, MetricsRecorder& metrics, Departure& departure)
    : env_(env),
      prints_results_(prints_results),
      life_(life),
      connection_(connection),
      model_(model),
      reporter_(reporter),
      metrics_(metrics),
      departure_(departure) {}

Result<> Finalizer::begin() {
  wire::WorkerMessage own;
  own.set_has_output(!reporter_.directory().empty());
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  has_output_ = leader.has_output();
  return {};
}

void Finalizer::note_pruned_weights() {
  if (env_.config.tuned && !connection_.session().exchanges_gradients())
    pruned_.emplace(model_.device(), model_.slice());
}

Result<FinalModel> Finalizer::compute(const FinishOptions& options) {
  local_evaluation_ = evaluate(options, ModelKind::local);
  GOSSAMER_TRY(save_local_model(options));
  if (!reporter_.directory().empty()) report_to_launcher(PeerState::exporting);
  GOSSAMER_TRY_ASSIGN(const FinalModel model,
                      combine(options.result ? *options.result : model_.state().model()));
  GOSSAMER_TRY(metrics_.count_final_traffic());
  return model;
}

Result<> Finalizer::publish(const FinishOptions& options, const FinalModel& model,
                            const std::string& origin) {
  GOSSAMER_TRY(save_final_model(options, origin));
  GOSSAMER_TRY(evaluation_status_);
  return write_results(options, model);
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

Result<> Finalizer::save_final_model(const FinishOptions& options, const std::string& origin) {
  if (has_output_ && options.tensors) {
    GOSSAMER_TRY_ASSIGN(TensorSource tensors, options.tensors(ModelKind::final));
    ModelExport files(env_.config, connection_.group(), env_.node, reporter_.directory(), std::move(tensors),
                      env_.log);
    GOSSAMER_TRY(files.save_final(origin, /*is_rerun=*/life_.is_at_resumed_step()));
    session_status_ = files.connection();
  }
  life_.mark_saved();
  return check_session();
}

Result<> Finalizer::write_results(const FinishOptions& options, const FinalModel& model) {
  if (!needs_results()) return {};
  FinalResults results{.distance = model.distance, .local = local_evaluation_};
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
  if (model_is_safe && (lost_peers || departure_.is_caused_by_stop(session_status_.error()))) return {};
  return session_status_;
}

Result<> Finalizer::leave() {
  if (session_status_) session_status_ = departure_.leave_session();
  GOSSAMER_TRY(check_session());
  if (!session_status_) {
    env_.log.warn("{}; the run is complete, but its report may be missing", session_status_.error().message);
    connection_.session().abort(session_status_.error());
  }
  return {};
}

}  // namespace gossamer
