#include "runtime/group/call_checker.h"

#include <fmt/format.h>

#include "base/message.h"
#include "base/random.h"
#include "runtime/group/group.pb.h"

namespace gossamer {
namespace {

constexpr std::string_view kStalledCallTopic = "stalled-call";
constexpr std::string_view kBlockedTopic = "blocked";

// The directions in which a pair of peers transfers data.
constexpr std::uint64_t kToHigherRank = 1;
constexpr std::uint64_t kToLowerRank = 2;

std::uint64_t direction_of(PeerId from, PeerId to) { return from < to ? kToHigherRank : kToLowerRank; }

}  // namespace

CallChecker::Scope::Scope(CallChecker& checker, std::string name) : checker_(checker) {
  checker.previous_ = checker.latest_.id;
  std::string label = checker.caller_.empty() ? name : checker.caller_;
  const std::uint64_t step = checker.elastic_ ? checker.position_.loop_position() : 0;
  checker.latest_ = {checker.previous_.next(step), checker.position_, std::move(name), std::move(label)};
  checker.active_ = true;
  ++checker.count_;
}

void CallChecker::announce(PeerId peer) {
  graphs_.flush();
  neighbours_.flush();
  exclusions_.flush();
  if (!active_) return;
  wire::StalledCall call;
  call.set_call_step(latest_.id.step);
  call.set_call_number(latest_.id.number);
  call.set_stage(static_cast<std::uint32_t>(latest_.position.stage));
  call.set_step(latest_.position.job_step());
  call.set_name(latest_.name);
  call.set_label(latest_.label);
  messenger_.send(peer, kStalledCallTopic, call.SerializeAsString());
}

void CallChecker::announce_blocked(PeerId peer, bool before_call) {
  if (lockstep_) return;
  CallId passed = latest_.id;
  if (before_call && active_) passed = previous_;
  wire::BlockedOnModel blocked;
  blocked.set_call_step(passed.step);
  blocked.set_call_number(passed.number);
  messenger_.send(peer, kBlockedTopic, blocked.SerializeAsString());
}

Result<> CallChecker::check_blocked() {
  for (const auto& [peer, bytes] : messenger_.take(kBlockedTopic)) {
    const auto blocked = parse_message<wire::BlockedOnModel>(bytes);
    if (!blocked) return malformed_topic(peer, kBlockedTopic);
    blocked_[peer] = {blocked->call_step(), blocked->call_number()};
  }
  for (const auto& [peer, id] : blocked_)
    if (active_ && could_reply_ <= id && id < latest_.id)
      return fail(
          Errc::invalid_argument,
          fmt::format("this peer waits in {}, while peer {} waits for its model, which it shares only "
                      "from its next step on; let every peer take a step before this call, or make "
                      "the call before any peer does",
                      latest_.label, peer));
  return {};
}

// Returns an empty string if this peer has made, or can still make, the matching call.
std::string CallChecker::describe_conflict(const Call& other) const {
  const bool compare_steps = lockstep_ && other.position.stage == SessionStage::training;
  if (active_ && other.id == latest_.id &&
      (other.name != latest_.name || (compare_steps && other.position.step != latest_.position.job_step())))
    return fmt::format("called {} at step {}", latest_.label, latest_.position.job_step());
  if (other.id <= previous_ || other.id == latest_.id) return {};
  if (position_.has_started() && position_.stage > other.position.stage) return "has finished";
  if (compare_steps && other.position.step < position_.job_step())
    return fmt::format("is already at step {}", position_.job_step());
  if (compare_steps && elastic_ && other.id.step < position_.loop_position())
    return "has already begun its next step or finish()";
  return {};
}

std::string_view CallChecker::advice_for_conflicts() const {
  if (elastic_ && skips_steps_) return kAdviceForSkippedCalls;
  return "Averaging the model and saving a checkpoint are collective, so they need epochs of equal length. A "
         "Python loop that skips optimizer.step() on some peers must call skip_step() instead";
}

// If any two peers disagree, so do two that are adjacent in rank.
std::map<PeerId, std::uint64_t> CallChecker::for_adjacent_ranks(std::uint64_t hash) const {
  std::map<PeerId, std::uint64_t> values;
  const std::uint64_t nonzero_hash = hash | 1;  // zero would mean that there is no value
  if (self_ > 0) values[self_ - 1] = nonzero_hash;
  if (self_ + 1 < peers_) values[self_ + 1] = nonzero_hash;
  return values;
}

void CallChecker::record_graph(Round round, std::uint64_t hash) {
  graphs_.record(round, for_adjacent_ranks(hash));
}

void CallChecker::record_exclusion(std::span<const PeerId> ranks) {
  std::uint64_t hash = mix_seed(lockstep_ ? position_.step : 0, ranks.size());
  for (const PeerId rank : ranks) hash = mix_seed(hash, rank);
  exclusions_.record(++exclusion_calls_, for_adjacent_ranks(hash));
}

void CallChecker::record_neighbours(std::span<const PeerId> send_to, std::span<const PeerId> receive_from) {
  std::map<PeerId, std::uint64_t> directions;
  for (const PeerId peer : send_to) directions[peer] |= direction_of(self_, peer);
  for (const PeerId peer : receive_from) directions[peer] |= direction_of(peer, self_);
  neighbours_.record(++neighbour_calls_, directions);
}

Result<> CallChecker::check_choices() {
  GOSSAMER_TRY(graphs_.receive());
  GOSSAMER_TRY(neighbours_.receive());
  GOSSAMER_TRY(exclusions_.receive());
  if (const auto conflict = exclusions_.find_conflict())
    return fail(
        Errc::invalid_argument,
        fmt::format("peers {} and {} disagree in call number {} of exclude(); all peers must make each "
                    "call, with the same ranks and after the same step",
                    self_, conflict->peer, conflict->number));
  if (const auto conflict = graphs_.find_conflict())
    return fail(
        Errc::invalid_argument,
        fmt::format("the topology function returned another graph for round {} on peer {} than on this "
                    "peer; it must not depend on the rank or on a peer's own random numbers",
                    conflict->number, conflict->peer));
  const auto conflict = neighbours_.find_conflict();
  if (!conflict) return {};
  // Describe the transfer from this peer, unless the two disagree only about the opposite one.
  PeerId from = self_;
  PeerId to = conflict->peer;
  std::uint64_t senders_choice = conflict->own;
  const std::uint64_t disputed = conflict->own ^ conflict->theirs;
  if ((disputed & direction_of(from, to)) == 0) {
    std::swap(from, to);
    senders_choice = conflict->theirs;
  }
  const bool sent = (senders_choice & direction_of(from, to)) != 0;
  return fail(
      Errc::invalid_argument,
      fmt::format("in neighbour exchange number {0}, peer {1} {3} peer {2} in send_to, but peer {2} {4} "
                  "peer {1} in receive_from; all peers must make each call, with matching lists",
                  conflict->number, from, to, sent ? "has" : "does not have",
                  sent ? "does not have" : "has"));
}

Result<> CallChecker::check() {
  GOSSAMER_TRY(check_choices());
  GOSSAMER_TRY(check_blocked());
  for (const auto& [peer, bytes] : messenger_.take(kStalledCallTopic)) {
    const auto call = parse_message<wire::StalledCall>(bytes);
    if (!call || call->call_number() == 0 || call->stage() > static_cast<std::uint32_t>(SessionStage::left))
      return malformed_topic(peer, kStalledCallTopic);
    announced_[peer] = {.id = {call->call_step(), call->call_number()},
                        .position = {.stage = static_cast<SessionStage>(call->stage()), .step = call->step()},
                        .name = call->name(),
                        .label = call->label()};
  }
  for (const auto& [peer, call] : announced_)
    if (const std::string conflict = describe_conflict(call); !conflict.empty()) {
      std::string description = fmt::format(
          "peer {} called {} at step {}, but this peer {}; all peers must make the same collective calls at "
          "the "
          "same step",
          peer, call.label, call.position.step, conflict);
      if (!balanced_) description += fmt::format(". {}", advice_for_conflicts());
      return report_mismatch(std::move(description));
    }
  return {};
}

Failure CallChecker::report_mismatch(std::string description) {
  has_mismatch_ = true;
  if (balanced_ && position_.has_started())
    description +=
        ". With balance, the peers take different numbers of batches in a step, so a count of batches "
        "differs "
        "between them. Choose the moment of a collective call by the step number, such as gossip.step";
  return fail(Errc::invalid_argument, std::move(description));
}

}  // namespace gossamer
