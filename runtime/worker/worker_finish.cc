// The methods of Worker that end its part in a run.
#include <fmt/format.h>

#include <filesystem>

#include "base/file.h"
#include "gossip/algorithms.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/rejoin/recovery.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/node_planning.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/coordination/statistics/sample_exchange.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"
#include "runtime/worker/averaging/finalizer.h"
#include "runtime/worker/leaving/departure.h"
#include "runtime/worker/leaving/emergency_exit.h"
#include "runtime/worker/worker.h"

namespace gossamer {
namespace {

// Moves the files of the last job back from their archive, over those that this job has begun.
Result<> restore_last_attempt(const std::filesystem::path& directory, std::size_t peers) {
  const std::optional<std::string> archive = last_attempt_with_records(directory);
  if (!archive) return {};
  std::error_code error;
  std::filesystem::remove(directory / kIncidentFile, error);
  for (PeerId peer = 0; peer < peers; ++peer)
    std::filesystem::remove(directory / record_file_name(peer), error);
  const std::vector<std::filesystem::path> files(std::filesystem::directory_iterator(*archive, error), {});
  for (const std::filesystem::path& file : files)
    if (!error) std::filesystem::rename(file, directory / file.filename(), error);
  if (!error) std::filesystem::remove(*archive, error);
  if (error) return system_failure("cannot move the job's results back from", *archive, error.value());
  return {};
}

}  // namespace

Result<FinalModel> Worker::finish(const FinishOptions& options) {
  Result<FinalModel> model = run_final_phases(options);
  if (!model) return Failure(saver_->with_way_back(model.error()));
  return model;
}

Result<FinalModel> Worker::run_final_phases(const FinishOptions& options) {
  progress_->abandon_iteration();
  connection_->withdraw_state_offer();  // the state is sent at a step boundary, and none follows
  GOSSAMER_TRY(identity_->check_job());
  GOSSAMER_TRY(recovery_->end_dry_run());
  GOSSAMER_TRY(finalizer_->begin());

  Result<FinalModel> model = env_.node.agree(reach_final_model(options));
  while (!model && !options_.caller_rejoins && can_rejoin(model.error())) {
    GOSSAMER_TRY(rejoin(model.error()));
    model = env_.node.agree(reach_final_model(options));
  }
  if (!model) return model;
  if (options.combines && options.combine_buffers) GOSSAMER_TRY(options.combine_buffers(model->source));
  loops_->save_end_of_run();
  if (!options.combines) return model;

  const bool may_be_rerun = env_.config.external_loop && checkpoints_->enabled();
  std::string origin;
  if (may_be_rerun) origin = fmt::format("{} {}\n", identity_->run_id(), progress_->step());
  GOSSAMER_TRY(finalizer_->publish(options, *model, origin));
  return model;
}

// The part of finish() that a peer repeats after rejoining.
Result<FinalModel> Worker::reach_final_model(const FinishOptions& options) {
  GOSSAMER_TRY(serve_last_rounds(options));
  if (!options.combines) return FinalModel();
  return finalizer_->compute(options);
}

// Tells every protocol that this peer has taken its last step, so that no other peer waits for a further one.
Result<> Worker::end_training(double lr) {
  GOSSAMER_TRY(follower_->finish());
  GOSSAMER_TRY(identity_->job().finish());
  if (env_.node.elastic) GOSSAMER_TRY(connection_->poll());
  SampleExchange& samples = connection_->samples();
  GOSSAMER_TRY(samples.norms().finish());
  GOSSAMER_TRY(progress_->finish());
  GOSSAMER_TRY(loops_->begin_finish());
  if (UpdateStatistics* const statistics = model_->state().update_statistics())
    GOSSAMER_TRY(samples.finish(*statistics, life_->steps()));
  // A script's last record describes its last step, and not the rounds that slower peers may still need. It
  // has that step's learning rate, because a scheduler may already have changed `lr`.
  if (metrics_->defers_records()) GOSSAMER_TRY(metrics_->record(life_->last_lr().value_or(lr)));
  GOSSAMER_TRY(metrics_->report_all_sketches());
  reporter_->stop_clock();
  return {};
}

// Serves the gossip rounds that slower peers still need.
Result<> Worker::serve_last_rounds(const FinishOptions& options) {
  GOSSAMER_TRY(model_->load_pending_state());
  // The session checks the weights below. If the other state is bad, check them now, because bad weights
  // would be the cause, and make the better error message.
  if (!model_->check_state()) return model_->check_weights_and_state();
  GOSSAMER_TRY(end_training(options.lr));

  ExchangeSession& session = connection_->session();
  if (options.combines) finalizer_->note_pruned_weights();
  GOSSAMER_TRY(share_last_fragments(env_.node, session));
  PeerTotals& totals = reporter_->totals();
  const std::uint64_t received = totals.stats().bytes_received;
  bool others_stopped = false;
  GOSSAMER_TRY(session.finish(model_->slice(), options.lr, &others_stopped));
  if (others_stopped) {
    GOSSAMER_TRY(departure_->leave_with_stopped_peers());
    return fail(Errc::interrupted, "asked to stop");
  }
  // A script that mixes the models itself never sees the messages that have arrived meanwhile.
  const bool discards = env_.config.algorithm == kCustomAlgorithm;
  totals.stop_counters(session.last_rounds_wait(), discards ? totals.stats().bytes_received - received : 0);
  // The callbacks have collectives of their own, so first find out whether another process has failed.
  GOSSAMER_TRY(env_.node.agree(Result<>()));
  GOSSAMER_TRY(model_->gather());
  life_->mark_finished();

  if (options.after_rounds) GOSSAMER_TRY(options.after_rounds());
  if (metrics_->defers_records())
    GOSSAMER_TRY(metrics_->count_node_traffic());
  else
    GOSSAMER_TRY(metrics_->record(options.lr));
  GOSSAMER_TRY(checkpoints_->wait());
  return {};
}

Result<> Worker::leave() {
  const Result<> status = life_->finished() ? leave_finished() : departure_->leave_stopped();
  if (status) life_->mark_left();
  reporter_->status().end_display();
  return status;
}

Result<> Worker::leave_unchanged() {
  GOSSAMER_TRY(finish({.combines = false}));
  GOSSAMER_TRY(leave());
  if (!connection_->is_root() || output_dir().empty()) return {};
  return restore_last_attempt(output_dir(), connection_->group().size());
}

Result<> Worker::leave_finished() {
  GOSSAMER_TRY(finalizer_->leave());
  loops_->record_finished();
  report_to_launcher(life_->stop_requested() ? PeerState::completed : PeerState::left);
  return {};
}

Error Worker::abort(const Error& error) { return emergency_exit_->abort(error); }

void Worker::wait_for_node_checkpoint() { departure_->wait_for_node_checkpoint(); }

}  // namespace gossamer
