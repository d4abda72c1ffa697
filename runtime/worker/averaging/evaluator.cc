#include "runtime/worker/averaging/evaluator.h"

#include <algorithm>

#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/progress_table.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/coordination/safepoint_driver.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/state/local_model.h"

namespace gossamer {
namespace {

// An evicted peer evaluates alone, and learns of the eviction in its next step.
Result<> ignore_eviction(const Result<>& status) {
  if (!status && status.error().code == Errc::evicted) return {};
  return status;
}

}  // namespace

Evaluator::Evaluator(WorkerEnv env, EvaluationObserver* observer, const LifeCycle& life,
                     const RunConnection& connection, const LocalModel& model, Reporter& reporter)
    : env_(env),
      observer_(observer),
      life_(life),
      connection_(connection),
      model_(model),
      reporter_(reporter) {}

Result<bool> Evaluator::begin(Attendance attendance) {
  reporter_.begin_evaluation();
  if (observer_) observer_->evaluation_began();
  joint_ = false;
  participants_.clear();

  const SynchronizationOptions& schedule = env_.config.synchronization;
  const bool synchronous = schedule.mode == Synchronization::sync;
  const bool in_lockstep = synchronous && schedule.backup_workers == 0;
  if (attendance == Attendance::alone) return false;
  if (attendance == Attendance::optional && !in_lockstep) return false;

  if (synchronous && !life_.finished())
    GOSSAMER_TRY(ignore_eviction(connection_.session().algorithm_state().flush(model_.slice(), /*lr=*/0)));
  if (observer_) observer_->rounds_completed();
  if (attendance == Attendance::optional && !env_.elastic()) {
    // A collective would not do, because a peer that has finished must keep serving the rounds of the others.
    if (!all_attend_) return false;
    GOSSAMER_TRY_ASSIGN(all_attend_, connection_.safepoints().all_evaluate());
    if (!all_attend_) return false;
  }

  GOSSAMER_TRY(gather_participants());
  // The collectives of a peer that has only just joined, or has been evicted, cover only itself.
  joint_ = !participants_.empty() || connection_.member_count() == 1;
  if (!env_.node.elastic) return joint_;
  wire::WorkerMessage own;
  own.set_evaluates_jointly(joint_);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  return std::ranges::any_of(all, &wire::WorkerMessage::evaluates_jointly);
}

Result<> Evaluator::gather_participants() {
  Group& group = connection_.group();
  view_ = group.view();
  wire::WorkerMessage own;
  own.set_evaluations_ended(connection_.peer_progress().own().evaluations_ended);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_from_peers(group, own));
  for (const auto& [peer, message] : all)
    if (peer != group.rank()) participants_[peer] = message.evaluations_ended();
  is_awaited_ = !participants_.empty();
  // Once all peers are here, nobody needs this one's payloads any more, so later traffic is the evaluation's.
  if (is_awaited_) reporter_.counters().begin_evaluation_traffic();
  return {};
}

Result<> Evaluator::before_collective() {
  TrainingCounters& counters = reporter_.counters();
  if (!counters.evaluating() || counters.has_evaluation_traffic()) return {};
  GOSSAMER_TRY(connection_.group().barrier("a collective during an evaluation"));
  counters.begin_evaluation_traffic();
  return {};
}

Result<> Evaluator::end(bool wait) {
  const bool jointly = wait && joint_ && reporter_.counters().evaluating();  // rejoining ends the evaluation
  GOSSAMER_TRY(announce_end());
  if (jointly) GOSSAMER_TRY(wait_for_participants());
  reporter_.end_evaluation();
  if (!observer_) return {};
  // The clock stays stopped while the observer blocks, but payloads that arrive belong to training.
  reporter_.begin_evaluation();
  const Result<> status = ignore_eviction(observer_->evaluation_ended(connection_.group(), jointly));
  reporter_.end_evaluation();
  return status;
}

// Any change of the membership also ends the wait.
Result<> Evaluator::wait_for_participants() {
  Group& group = connection_.group();
  const auto is_over = [&] {
    if (group.view() != view_) return true;
    for (const auto& [peer, count] : participants_)
      if (!has_ended(peer) && group.member(peer) && group.alive(peer)) return false;
    return true;
  };
  return ignore_eviction(group.wait(is_over));
}

Result<> Evaluator::retire() { return connection_.safepoints().retire(); }

// If this peer is stuck while another one has ended the evaluation, that one may have skipped a collective.
// Announcing the end lets it move on, so that the session can report the mismatch instead of deadlocking.
Result<> Evaluator::poll() {
  if (!is_awaited_ || connection_.session().stats().waiting < env_.config.timeouts.stall) return {};
  for (const auto& [peer, count] : participants_)
    if (has_ended(peer)) return announce_end();
  return {};
}

Result<> Evaluator::announce_end() {
  if (!is_awaited_) return {};
  is_awaited_ = false;
  ProgressTable& table = connection_.peer_progress();
  GOSSAMER_TRY(table.update([](PeerProgress& own) { ++own.evaluations_ended; }));
  return table.send_to(kAllPeers);
}

bool Evaluator::has_ended(PeerId participant) const {
  const std::optional<PeerProgress> record = connection_.peer_progress().of(participant);
  return record && record->evaluations_ended > participants_.at(participant);
}

}  // namespace gossamer
