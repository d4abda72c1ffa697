#include "runtime/worker/leaving/departure.h"

#include <fmt/format.h>

#include <algorithm>

#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/coordination/job_stop.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"

namespace gossamer {

Departure::Departure(WorkerEnv env, LifeCycle& life, const StopState& stop, const RunConnection& connection,
                     LocalModel& model, Reporter& reporter, MetricsRecorder& metrics,
                     const CheckpointDirectory& directory, CheckpointSaver& saver, JobStop& job_stop)
    : env_(env),
      life_(life),
      stop_(stop),
      connection_(connection),
      model_(model),
      reporter_(reporter),
      metrics_(metrics),
      directory_(directory),
      saver_(saver),
      job_stop_(job_stop) {}

Result<> Departure::leave_stopped() {
  ExchangeSession& session = connection_.session();
  CheckpointCoordinator& coordinator = saver_.coordinator();
  job_stop_.update();  // reports the reason, which this peer may have learned from the agreement
  const bool stopping = stop_.has_final_checkpoint();
  const bool logs = stopping && directory_.enabled() && env_.node.is_leader() &&
                    (connection_.is_aggregator() || reporter_.status().has_own_output());
  const Error reason{Errc::interrupted, "asked to stop"};

  // The other members of an elastic run must not wait for this peer's disk, so it leaves first.
  if (stopping && env_.elastic()) {
    job_stop_.wait_for_confirmations();
    reporter_.incidents().failed(reason);
    session.abort(reason);
  }

  GOSSAMER_TRY_ASSIGN(const CheckpointStatus last, coordinator.wait());
  saver_.set_saved_for_exit(stopping && last.error.empty());
  Result<> saved;
  if (stopping && !last.error.empty())
    saved = fail(Errc::io, fmt::format("stopped, but step {} was not saved: {}", last.step, last.error));
  if (logs && saved)
    env_.log.info(
        "stopped after saving a checkpoint at step {} in {}\n"
        "to continue from it, start the job with the same output directory (--out) or checkpoint "
        "directory",
        last.step, directory_.path());

  if (stopping && !env_.elastic()) {
    GOSSAMER_TRY(metrics_.send_last_record());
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

Result<> Departure::leave_with_stopped_peers() {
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

Result<> Departure::leave_session() {
  GOSSAMER_TRY(connection_.session().leave());
  if (!model_.uses_node()) return {};
  // The processes of a node leave together, because an early exit would abort the collectives of the others.
  if (Stream* const device = model_.synchronized_device()) GOSSAMER_TRY(device->finish());
  return env_.node.barrier();
}

void Departure::record_early_exit() {
  saver_.member_list().record_exit({.is_saved = saver_.saved_for_exit(), .stopping = job_stop_.confirmed()});
}

// The exit code says the same, but a wrapper such as torchrun hides it from the launcher.
void Departure::report_saved_stop() const {
  const bool has_checkpoints = directory_.enabled() || stop_.saver() == Saver::framework;
  if (saver_.saved_for_exit() && has_checkpoints && env_.node.is_leader())
    report_to_launcher(PeerState::saved);
}

bool Departure::is_caused_by_stop(const Error& error) const {
  if (!saver_.attached()) return false;
  job_stop_.update();
  if (error.code == Errc::interrupted) {
    // A request that only one process of an elastic node knows can interrupt the step of all.
    const bool stops_node = env_.node.failure && env_.node.failure->code == Errc::interrupted;
    return stop_.is_alone() || life_.stop_requested() || stops_node;
  }
  // A request alone says nothing about a lost peer, because launchers also answer a crash with SIGTERM.
  return error.code == Errc::peer_gone && (stop_.is_alone() || stop_.is_overdue(env_.clock.now()));
}

void Departure::wait_for_node_checkpoint() {
  if (!saver_.attached() || !directory_.enabled() || stop_.saver() != Saver::runtime) return;
  if (saver_.saved_for_exit()) return;
  saver_.set_saved_for_exit(saver_.coordinator().wait_for_emergency_files());
  report_saved_stop();
}

}  // namespace gossamer
