#include "peer/evaluator.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <utility>

#include "peer/context.h"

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
  if (synchronous && !peer_.finished()) GOSSAMER_TRY(unless_evicted(peer_.session->flush(peer_.model(), 0)));
  if (peer_.options.evaluation_observer) peer_.options.evaluation_observer->rounds_completed();
  if (attendance == Attendance::optional && !peer_.elastic()) {
    GOSSAMER_TRY_ASSIGN(const bool complete, wait_for_attendance());
    if (!complete) return false;
  }
  GOSSAMER_TRY(assemble());
  // The collectives of a peer that has only just joined, or has been evicted, cover only itself.
  joint_ = !awaited_.empty() || peer_.member_count() == 1;
  if (!peer_.node_membership) return joint_;
  GOSSAMER_TRY_ASSIGN(const auto findings, peer_.options.local_group.all_gather(joint_ ? "joint" : ""));
  return !std::ranges::max(findings).empty();
}

// A collective would not do, because a peer that has finished must keep serving the rounds of the others.
Result<bool> Evaluator::wait_for_attendance() {
  ++own_.reached;
  GOSSAMER_TRY(announce());
  const auto present = [this](const Progress& other) { return other.reached >= own_.reached; };
  const auto missing = [&](const Progress& other) { return other.retired && !present(other); };
  GOSSAMER_TRY(wait_until(
      [&] { return std::ranges::all_of(known_, present) || std::ranges::any_of(known_, missing); }));
  return std::ranges::all_of(known_, present);
}

// Once all peers are here, nobody needs this one's payloads any more, so later traffic is the evaluation's.
Result<> Evaluator::assemble() {
  Group& group = peer_.session->group();
  view_ = group.view();
  GOSSAMER_TRY_ASSIGN(const auto counts, group.all_gather(std::to_string(own_.ended)));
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
  const auto has_ended = [&](const auto& other) {
    return known_[other.first].ended > other.second || !group.member(other.first) ||
           !group.alive(other.first);
  };
  if (wait)
    GOSSAMER_TRY(unless_evicted(
        wait_until([&] { return group.view() != view_ || std::ranges::all_of(awaited_, has_ended); })));
  peer_.reporter->end_evaluation();
  if (!peer_.options.evaluation_observer) return {};
  // The clock stays stopped while the observer blocks, but payloads that arrive belong to training.
  peer_.reporter->begin_evaluation();
  const Result<> status = unless_evicted(peer_.options.evaluation_observer->evaluation_ended(group, wait));
  peer_.reporter->end_evaluation();
  return status;
}

Result<> Evaluator::retire() {
  own_.retired = true;
  return announce();
}

// A collective that another peer has skipped cannot complete. Once that peer moves on, the session reports
// it.
Result<> Evaluator::waiting() {
  if (!is_awaited_ || peer_.session->stats().waiting < peer_.config.timeouts.stall) return {};
  GOSSAMER_TRY(receive());
  const auto has_ended = [this](const auto& other) { return known_[other.first].ended > other.second; };
  return std::ranges::any_of(awaited_, has_ended) ? announce_end() : Result<>();
}

Result<> Evaluator::announce_end() {
  if (!std::exchange(is_awaited_, false)) return {};
  ++own_.ended;
  return announce();
}

Result<> Evaluator::announce() {
  Writer message;
  message.put(own_.reached);
  message.put(own_.ended);
  message.put<std::uint8_t>(own_.retired);
  return peer_.session->group().send(kAllPeers, kEvaluationTopic, message.string());
}

Result<> Evaluator::receive() {
  Group& group = peer_.session->group();
  known_.resize(group.size());
  known_[group.rank()] = own_;
  for (const auto& [sender, message] : group.receive(kEvaluationTopic)) {
    Reader reader(message);
    known_.at(sender) = {reader.get<std::uint64_t>(), reader.get<std::uint64_t>(),
                         reader.get<std::uint8_t>() != 0};
    if (!reader.ok())
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed evaluation message", sender));
  }
  return {};
}

template <class Condition>
Result<> Evaluator::wait_until(const Condition& done) {
  Result<> status;
  GOSSAMER_TRY(peer_.session->group().wait([&] {
    status = receive();
    return !status || done();
  }));
  return status;
}

}  // namespace gossamer
