#include "runtime/worker/evaluator.h"

#include <algorithm>
#include <cstdlib>
#include <utility>

#include "runtime/worker/checkpointer.h"
#include "runtime/worker/context.h"

namespace gossamer {
namespace {

constexpr std::string_view kEvaluationTopic = "evaluation";

// An evicted peer evaluates alone, and learns of the eviction in its next step.
Result<> unless_evicted(const Result<>& status) {
  return !status && status.error().code == Errc::evicted ? Result<>() : status;
}

}  // namespace

Result<bool> Evaluator::begin(Attendance attendance) {
  peer_.reporter->begin_evaluation();
  if (peer_.options.evaluation_observer) peer_.options.evaluation_observer->evaluation_began();
  joint_ = false;
  awaited_.clear();
  const SynchronizationOptions& schedule = peer_.config.synchronization;
  const bool synchronous = schedule.mode == Synchronization::sync;
  const bool in_lockstep = synchronous && schedule.backup_workers == 0;
  if (attendance == Attendance::alone || (attendance == Attendance::optional && !in_lockstep)) return false;
  if (synchronous && !peer_.finished())
    GOSSAMER_TRY(unless_evicted(peer_.session->algorithm_state().flush(peer_.model(), 0)));
  if (peer_.options.evaluation_observer) peer_.options.evaluation_observer->rounds_completed();
  if (attendance == Attendance::optional && !peer_.elastic()) {
    // A collective would not do, because a peer that has finished must keep serving the rounds of the others.
    if (!all_attend_) return false;
    GOSSAMER_TRY_ASSIGN(all_attend_, checkpoints_.coordinator().all_evaluate());
    if (!all_attend_) return false;
  }
  GOSSAMER_TRY(assemble());
  // The collectives of a peer that has only just joined, or has been evicted, cover only itself.
  joint_ = !awaited_.empty() || peer_.member_count() == 1;
  if (!peer_.node_membership) return joint_;
  GOSSAMER_TRY_ASSIGN(const auto findings, peer_.options.local_group.all_gather(joint_ ? "joint" : ""));
  return !std::ranges::max(findings).empty();
}

// Once all peers are here, nobody needs this one's payloads any more, so later traffic is the evaluation's.
Result<> Evaluator::assemble() {
  Group& group = peer_.session->group();
  view_ = group.view();
  GOSSAMER_TRY_ASSIGN(const auto counts, group.all_gather(std::to_string(own_ended_)));
  for (PeerId other = 0; other < counts.size(); ++other)
    if (other != group.rank() && !counts[other].empty())
      awaited_[other] = std::strtoull(counts[other].c_str(), nullptr, 10);
  is_awaited_ = !awaited_.empty();
  if (is_awaited_) peer_.reporter->begin_evaluation_traffic();
  return {};
}

Result<> Evaluator::end(bool wait) {
  Group& group = peer_.session->group();
  wait = wait && joint_ && peer_.reporter->evaluating();  // rejoining ends the evaluation
  GOSSAMER_TRY(announce_end());
  const auto is_done = [&](const auto& other) {
    return has_ended(other.first) || !group.member(other.first) || !group.alive(other.first);
  };
  if (wait)
    GOSSAMER_TRY(unless_evicted(
        group.wait([&] { return group.view() != view_ || std::ranges::all_of(awaited_, is_done); })));
  peer_.reporter->end_evaluation();
  if (!peer_.options.evaluation_observer) return {};
  // The clock stays stopped while the observer blocks, but payloads that arrive belong to training.
  peer_.reporter->begin_evaluation();
  const Result<> status = unless_evicted(peer_.options.evaluation_observer->evaluation_ended(group, wait));
  peer_.reporter->end_evaluation();
  return status;
}

Result<> Evaluator::retire() { return checkpoints_.coordinator().retire(); }

// A collective that another peer has skipped cannot complete. Once that peer moves on, the session reports
// it.
Result<> Evaluator::waiting() {
  if (!is_awaited_ || peer_.session->stats().waiting < peer_.config.timeouts.stall) return {};
  for (const auto& [other, count] : awaited_)
    if (has_ended(other)) return announce_end();
  return {};
}

Result<> Evaluator::announce_end() {
  if (!std::exchange(is_awaited_, false)) return {};
  return peer_.session->group().send(kAllPeers, kEvaluationTopic, std::to_string(++own_ended_));
}

bool Evaluator::has_ended(PeerId other) {
  for (const auto& [sender, count] : peer_.session->group().receive(kEvaluationTopic))
    ended_[sender] = std::strtoull(count.c_str(), nullptr, 10);
  return ended_[other] > awaited_.at(other);
}

}  // namespace gossamer
