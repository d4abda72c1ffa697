#include "runtime/coordination/safepoint_coordinator.h"

#include <algorithm>
#include <functional>

#include "base/message.h"
#include "runtime/coordination/safepoint.pb.h"

namespace gossamer {
namespace {

using Place = PeerStatus::Place;
using wire::SafepointMessage;

static_assert(static_cast<int>(Place::finished) == wire::PeerPlace_MAX);

void encode_status(const PeerStatus& status, wire::PeerStatus* to) {
  to->set_place(static_cast<wire::PeerPlace>(status.place));
  to->set_next_boundary(status.next_boundary);
  to->set_earliest_end(status.earliest_end);
  to->set_collectives(status.collectives);
  to->set_proposal(status.proposal);
  to->set_stalled(status.stalled);
  to->set_retired(status.retired);
  to->set_asynchronous(status.asynchronous);
  to->set_advances(status.advances);
  to->set_withdrawn(status.withdrawn);
  to->set_wants(status.wants);
}

std::string pack_status(std::uint64_t negotiation, const PeerStatus& status) {
  SafepointMessage message;
  message.set_negotiation(negotiation);
  encode_status(status, message.mutable_status());
  return message.SerializeAsString();
}

std::string pack_announcement(const PeerStatus& status) {
  SafepointMessage message;
  encode_status(status, message.mutable_announcement());
  return message.SerializeAsString();
}

std::string pack_plan(std::uint64_t negotiation, const BoundaryPlan& plan, Duration timeout) {
  SafepointMessage message;
  message.set_negotiation(negotiation);
  wire::BoundaryPlan* const to = message.mutable_plan();
  to->set_target(plan.target);
  to->set_awaited(static_cast<wire::PeerPlace>(plan.awaited));
  to->set_proposal(plan.proposal);
  to->set_failures(plan.failures);
  to->set_reasons(plan.reasons);
  to->set_timeout_ns(timeout.count());
  return message.SerializeAsString();
}

std::string pack_decision(std::uint64_t negotiation, const BoundaryDecision& decision) {
  SafepointMessage message;
  message.set_negotiation(negotiation);
  wire::BoundaryDecision* const to = message.mutable_decision();
  to->set_place(static_cast<wire::PeerPlace>(decision.place));
  to->set_value(decision.value);
  to->set_reasons(decision.reasons);
  to->set_common(decision.common);
  return message.SerializeAsString();
}

Failure malformed_safepoint_message() {
  return fail(Errc::corrupt, "received a malformed message about a step boundary");
}

Result<> check_ranges(wire::PeerPlace place, std::uint32_t request_bits) {
  if (!wire::PeerPlace_IsValid(place) || request_bits > UINT8_MAX) return malformed_safepoint_message();
  return {};
}

Result<PeerStatus> decode_status(const wire::PeerStatus& from) {
  GOSSAMER_TRY(check_ranges(from.place(), from.wants()));
  return PeerStatus{.place = static_cast<Place>(from.place()),
                    .next_boundary = from.next_boundary(),
                    .earliest_end = from.earliest_end(),
                    .collectives = from.collectives(),
                    .proposal = from.proposal(),
                    .stalled = from.stalled(),
                    .retired = from.retired(),
                    .asynchronous = from.asynchronous(),
                    .advances = from.advances(),
                    .withdrawn = from.withdrawn(),
                    .wants = static_cast<std::uint8_t>(from.wants())};
}

Result<BoundaryPlan> decode_plan(const wire::BoundaryPlan& from) {
  GOSSAMER_TRY(check_ranges(from.awaited(), from.reasons()));
  return BoundaryPlan{.target = from.target(),
                      .awaited = static_cast<Place>(from.awaited()),
                      .proposal = from.proposal(),
                      .failures = from.failures(),
                      .reasons = static_cast<std::uint8_t>(from.reasons())};
}

Result<BoundaryDecision> decode_decision(const wire::BoundaryDecision& from) {
  GOSSAMER_TRY(check_ranges(from.place(), from.reasons()));
  return BoundaryDecision{.place = static_cast<Place>(from.place()),
                          .value = from.value(),
                          .reasons = static_cast<std::uint8_t>(from.reasons()),
                          .common = from.common()};
}

// Counts the peers that have replied and satisfy `condition`.
template <class Condition>
std::size_t count_peers(PeerStatuses statuses, Condition condition) {
  std::size_t count = 0;
  for (const std::optional<PeerStatus>& peer : statuses)
    if (peer && std::invoke(condition, *peer)) ++count;
  return count;
}

std::size_t count_at(PeerStatuses statuses, Place place) {
  return count_peers(statuses, [&](const PeerStatus& peer) { return peer.place == place; });
}

bool is_stalled_in_step(const PeerStatus& peer) { return peer.place == Place::training && peer.stalled; }

// Whether the peer has completed the current phase of a cut, and waits for the others to do so.
bool waits_in_cut(const PeerStatus& peer, const BoundaryPlan& plan) {
  return peer.place == plan.awaited && peer.place != Place::training && peer.collectives >= plan.target;
}

std::size_t count_waiting_in_cut(PeerStatuses statuses, const BoundaryPlan& plan) {
  return count_peers(statuses, [&](const PeerStatus& peer) { return waits_in_cut(peer, plan); });
}

// Returns the plan that follows a failed attempt at a cut.
BoundaryPlan after_failure(BoundaryPlan plan) {
  const bool was_immediate_retry = plan.failures % 2 == 1;
  if (plan.awaited == Place::at_boundary && !was_immediate_retry) {
    // The missing peer may be in a collective of another library, which the waiting peers reach with one more
    // step. So they pause again at their next boundary.
    ++plan.failures;
    return plan;
  }
  // Start over, and train until every peer makes progress again.
  plan.awaited = Place::training;
  plan.failures += was_immediate_retry ? 1 : 2;
  return plan;
}

// Releases the peers whose loop has ended first, once it is known whether all loops end at that step.
std::optional<BoundaryDecision> decide_loop_end(PeerStatuses statuses) {
  const std::size_t ended = count_at(statuses, Place::loop_ended);
  if (ended == 0) return std::nullopt;
  std::uint64_t step = UINT64_MAX;
  for (const auto& peer : statuses)
    if (peer && peer->place == Place::loop_ended) step = std::min(step, peer->earliest_end);

  // A stalled peer may be in a collective that the others call only after their loops.
  const std::size_t ending_elsewhere = count_peers(statuses, [&](const PeerStatus& peer) {
    return peer.place == Place::finished || peer.earliest_end > step || is_stalled_in_step(peer);
  });
  if (ending_elsewhere == 0 && ended < statuses.size()) return std::nullopt;
  return BoundaryDecision{.place = Place::loop_ended, .value = step, .common = ending_elsewhere == 0};
}

// Releases the peers that wait for an evaluation, once all have arrived or one never will.
std::optional<BoundaryDecision> decide_evaluation(PeerStatuses statuses) {
  const std::size_t evaluating = count_at(statuses, Place::evaluating);
  if (evaluating == statuses.size()) return BoundaryDecision{.place = Place::evaluating, .common = true};
  if (evaluating > 0 && count_peers(statuses, &PeerStatus::retired) > 0)
    return BoundaryDecision{.place = Place::evaluating, .common = false};
  return std::nullopt;
}

}  // namespace

BoundaryPlan decide_boundary(PeerStatuses statuses, std::uint64_t target) {
  std::uint64_t awaited_collective = 0;  // the latest collective call in which a peer may be stalled
  std::uint8_t reasons = 0;
  for (const auto& peer : statuses) {
    if (!peer) continue;
    target = std::max(target, peer->next_boundary);
    reasons |= peer->wants;
    if (is_stalled_in_step(*peer)) awaited_collective = std::max(awaited_collective, peer->collectives);
  }
  if (const auto decision = decide_loop_end(statuses)) return {target, decision};
  if (const auto decision = decide_evaluation(statuses)) return {target, decision};

  const auto has_arrived = [&](const PeerStatus& peer) {
    return peer.place == Place::at_boundary && peer.next_boundary == target;
  };
  const std::size_t finished = count_at(statuses, Place::finished);
  if (count_peers(statuses, has_arrived) + finished == statuses.size())
    return {target, BoundaryDecision{.reasons = reasons, .common = finished == 0}};

  // A peer must not stay at the target while another one waits for it further on, at the end of a loop or in
  // a collective. Moving the target lets it continue.
  const bool a_loop_has_ended = count_at(statuses, Place::loop_ended) > 0;
  const auto blocks_others = [&](const PeerStatus& peer) {
    return has_arrived(peer) && (a_loop_has_ended || peer.collectives < awaited_collective);
  };
  if (count_peers(statuses, blocks_others) > 0) return {target + 1};
  return {target};
}

BoundaryPlan decide_cut(PeerStatuses statuses, BoundaryPlan plan, bool overdue) {
  const bool was_stop = plan.stops();
  std::uint64_t proposal = 0;
  for (const auto& peer : statuses) {
    if (!peer) continue;
    proposal = std::max(proposal, peer->proposal);
    // A request that arrives in a later phase is left for the next negotiation.
    if (plan.awaited <= Place::at_boundary) plan.reasons |= peer->wants;
    if (plan.awaited == Place::at_boundary) plan.target = std::max(plan.target, peer->collectives);
  }

  // A finished peer cannot take part, so each of the others serves the requests alone.
  if (count_at(statuses, Place::finished) > 0) return {.decision = BoundaryDecision{.reasons = plan.reasons}};
  // A stop is urgent, so it skips the first phase.
  if (plan.stops() && !was_stop) return {.awaited = Place::at_boundary, .reasons = plan.reasons};
  if (plan.awaited == Place::training) {
    if (count_peers(statuses, &PeerStatus::advances) == statuses.size()) plan.awaited = Place::at_boundary;
    return plan;
  }
  if (count_peers(statuses, &PeerStatus::withdrawn) > 0) return after_failure(plan);
  if (count_waiting_in_cut(statuses, plan) < statuses.size()) return overdue ? after_failure(plan) : plan;

  // All peers have completed this phase.
  if (plan.stops() || plan.awaited == Place::captured) {
    const BoundaryDecision decision{
        .place = plan.awaited, .value = proposal, .reasons = plan.reasons, .common = true};
    return {.decision = decision};
  }
  plan.awaited = plan.awaited == Place::at_boundary ? Place::settled : Place::captured;
  plan.proposal = proposal;
  return plan;
}

// Whether a negotiation is open, or this peer needs one.
bool SafepointCoordinator::is_negotiating() const {
  return plan_ || own_.wants != 0 || own_.place == Place::loop_ended || own_.place == Place::evaluating;
}

// Whether this peer has requested a stop that rank 0 has not yet included in the plan.
bool SafepointCoordinator::has_unplanned_stop() const {
  return (own_.wants & PeerStatus::kStop) != 0 && !(plan_ && plan_->stops());
}

// Whether the plan of a cut makes this peer wait where it is.
bool SafepointCoordinator::is_held() const { return plan_ && !own_.withdrawn && waits_in_cut(own_, *plan_); }

std::optional<Time> SafepointCoordinator::deadline() const {
  if (!held_since_) return std::nullopt;
  if (is_leader()) return *held_since_ + timeout_;
  // The owner limits the wait for a stop, with timeouts.stop.
  if (!is_held() || plan_->stops()) return std::nullopt;
  // Allow for the timeout of rank 0, and as much again for its message to arrive.
  return *held_since_ + 2 * timeout_;
}

bool SafepointCoordinator::is_overdue() const {
  const std::optional<Time> limit = deadline();
  return limit && now_ >= *limit;
}

std::optional<BoundaryDecision> SafepointCoordinator::try_leave() {
  if (own_.asynchronous) return try_leave_cut();
  if (decision_) return std::exchange(decision_, std::nullopt);
  const bool is_before_target =
      own_.place == Place::at_boundary && plan_ && own_.next_boundary < plan_->target;
  if (is_negotiating() && !is_before_target) return std::nullopt;
  leave();
  return BoundaryDecision();
}

std::optional<BoundaryDecision> SafepointCoordinator::try_leave_cut() {
  const bool at_boundary = own_.place == Place::at_boundary;
  if (step_began_ && at_boundary)
    shortest_step_ = std::min(shortest_step_.value_or(Duration::max()), now_ - *step_began_);
  step_began_.reset();

  // Rank 0 may be frozen, so the other peers keep their own timers.
  if (!is_leader()) {
    if (is_held() && !held_since_) held_since_ = now_;
    if (is_overdue()) own_.withdrawn = true;
  }

  BoundaryDecision result;
  if (decision_) {
    result = *std::exchange(decision_, std::nullopt);
  } else if (at_boundary && reasons_alone_ != 0) {
    result.reasons = std::exchange(reasons_alone_, 0);
  } else if (plan_ && !own_.withdrawn && plan_->awaited > own_.place) {  // the next phase has begun
    result = {.place = own_.place, .value = plan_->proposal, .reasons = plan_->reasons, .common = true};
  } else if (is_held() || (at_boundary && has_unplanned_stop())) {
    return std::nullopt;
  }
  leave();
  step_began_ = now_;
  return result;
}

void SafepointCoordinator::leave() {
  if (own_.place == Place::at_boundary) ++own_.next_boundary;
  if (own_.place == Place::loop_ended) ++own_.earliest_end;
  own_.place = Place::training;
  own_.stalled = false;
}

// The new number makes rank 0 ignore the status messages that are still in flight.
void SafepointCoordinator::begin_next_negotiation() {
  ++negotiation_;
  reported_.reset();
  std::ranges::fill(statuses_, std::optional<PeerStatus>());
  own_.advances = false;
  own_.withdrawn = false;
}

void SafepointCoordinator::apply_plan(const BoundaryPlan& plan) {
  const bool attempt_failed = plan_ && plan.failures > plan_->failures;
  if (attempt_failed && is_held() && !has_unplanned_stop()) {
    decision_ = BoundaryDecision();
    leave();
  }
  // A stop needs an attempt of its own, because peers may have withdrawn from the current one.
  const bool became_stop = plan_ && plan.stops() != plan_->stops();
  if (attempt_failed || became_stop) begin_next_negotiation();
  plan_ = plan;
  held_since_.reset();
}

void SafepointCoordinator::apply_decision(const BoundaryDecision& decision) {
  const bool ends_other_loop = decision.place == Place::loop_ended && decision.value != own_.earliest_end;
  const bool is_released = own_.place == decision.place && !own_.withdrawn && !ends_other_loop;
  begin_next_negotiation();
  plan_.reset();
  held_since_.reset();
  own_.wants &= static_cast<std::uint8_t>(~decision.reasons);
  if (is_released) {
    decision_ = decision;
    leave();  // at once, so that the next negotiation cannot count this peer as still waiting here
  } else if (decision.place == Place::captured) {
    missed_ = decision.value;
  } else if (!decision.common) {
    reasons_alone_ |= decision.reasons;
  }
}

void SafepointCoordinator::announce(std::uint8_t wants) {
  PeerStatus status = own_;
  status.wants = wants;
  // Only replies to this announcement show who is stalled now.
  for (auto& [peer, earlier] : heard_) earlier.stalled = false;
  outbox_.emplace_back(kAllPeers, pack_announcement(status));
}

void SafepointCoordinator::handle_announcement(PeerId from, PeerStatus status) {
  if (status.wants != 0) requests_.push_back(status.next_boundary);
  const bool needs_reply = (status.wants & PeerStatus::kStop) != 0 || status.place == Place::saving;
  if (needs_reply && from != self_ && !status.asynchronous) unanswered_[{from, status.wants}] = status;
  // A broadcast may overtake an earlier reply of its sender, which must not erase the request.
  status.wants |= heard_[from].wants;
  heard_[from] = status;
}

bool SafepointCoordinator::is_reply_due(const PeerStatus& announcement) const {
  const bool is_slow_save = announcement.wants == 0;
  if (is_slow_save) return is_stalled_in_step(own_);
  return own_.place == Place::finished || own_.next_boundary >= announcement.next_boundary;
}

void SafepointCoordinator::reply_to_announcements() {
  for (auto entry = unanswered_.begin(); entry != unanswered_.end();) {
    if (is_reply_due(entry->second)) {
      const PeerId sender = entry->first.first;
      outbox_.emplace_back(sender, pack_announcement(own_));
      entry = unanswered_.erase(entry);
    } else {
      ++entry;
    }
  }
}

Result<> SafepointCoordinator::receive(PeerId from, std::string_view bytes) {
  const auto message = parse_message<SafepointMessage>(bytes);
  if (!message) return malformed_safepoint_message();
  const bool is_current = message->negotiation() == negotiation_;
  const bool may_report = from != self_ && from < statuses_.size();  // only rank 0 has `statuses_`
  const bool may_instruct = from == 0 && !is_leader() && is_current;

  if (message->has_announcement()) {
    GOSSAMER_TRY_ASSIGN(const PeerStatus status, decode_status(message->announcement()));
    handle_announcement(from, status);
  } else if (message->has_status() && may_report) {
    GOSSAMER_TRY_ASSIGN(const PeerStatus status, decode_status(message->status()));
    if (is_current) {
      statuses_[from] = status;
      needs_revision_ = true;
    }
  } else if (message->has_plan() && may_instruct) {
    GOSSAMER_TRY_ASSIGN(const BoundaryPlan plan, decode_plan(message->plan()));
    apply_plan(plan);
    // The upper limit keeps deadline() from overflowing.
    timeout_ = Duration(std::clamp<std::int64_t>(message->plan().timeout_ns(), 0, INT64_MAX / 4));
  } else if (message->has_decision() && may_instruct) {
    GOSSAMER_TRY_ASSIGN(const BoundaryDecision decision, decode_decision(message->decision()));
    apply_decision(decision);
  } else {
    return malformed_safepoint_message();
  }
  return {};
}

// During a negotiation, tells rank 0 about any change of this peer's status.
void SafepointCoordinator::report_status() {
  if (!is_negotiating() && !needs_revision_) return;
  if (own_.asynchronous && own_.place == Place::at_boundary) own_.advances = true;
  PeerStatus status = own_;
  if (own_.asynchronous) {
    // A cut can be pending for many steps. Omit what changes with each, to avoid a message per step.
    status.next_boundary = 0;
    status.earliest_end = 0;
    if (own_.place == Place::at_boundary && !is_held()) status.place = Place::training;
  }
  if (reported_ == status) return;
  reported_ = status;
  if (is_leader())
    needs_revision_ = true;
  else
    outbox_.emplace_back(0, pack_status(negotiation_, status));
}

// Sets the timeout for the new `plan`. It starts short, so that a frozen peer costs the others little time,
// and then follows the time that the peers turn out to need.
void SafepointCoordinator::adapt_timeout(const BoundaryPlan& plan) {
  // Longer than the delays of a busy host, and short compared with the interval between checkpoints.
  constexpr Duration kMinWait = std::chrono::milliseconds(500);
  constexpr int kMaxGrowth = 64;

  const bool phase_completed = held_since_ && (plan.decision || plan.awaited > plan_->awaited);
  if (phase_completed) longest_wait_ = std::max(longest_wait_, std::min(now_ - *held_since_, timeout_));
  if (plan.decision) previous_longest_wait_ = std::exchange(longest_wait_, {});

  const Duration step = shortest_step_.value_or(Duration());
  const Duration limit = kMaxGrowth * (std::max(stall_, kMinWait) + step);
  Duration wait = std::max(kMinWait, 2 * previous_longest_wait_);
  if (plan.stops()) wait = stall_;
  timeout_ = std::min(step + wait, limit);
  for (std::uint64_t doublings = plan.failures / 2; doublings > 0; --doublings)
    timeout_ = std::min(2 * timeout_, limit);
}

BoundaryPlan SafepointCoordinator::next_plan() const {
  const BoundaryPlan current = plan_.value_or(BoundaryPlan());
  const bool is_cut = count_peers(statuses_, &PeerStatus::asynchronous) > 0 || current.reasons != 0;
  if (is_cut) return decide_cut(statuses_, current, is_overdue());
  return decide_boundary(statuses_, current.target);
}

// Recomputes the plan. If it has changed, sends it to the other peers and applies it to this one.
void SafepointCoordinator::revise_plan() {
  needs_revision_ = false;
  statuses_[0] = reported_;
  const BoundaryPlan plan = next_plan();
  if (plan == plan_) {
    if (!held_since_ && count_waiting_in_cut(statuses_, plan) > 0) held_since_ = now_;
    return;
  }
  adapt_timeout(plan);
  std::string message;
  if (plan.decision) {
    message = pack_decision(negotiation_, *plan.decision);
    apply_decision(*plan.decision);
  } else {
    message = pack_plan(negotiation_, plan, timeout_);
    apply_plan(plan);
    needs_revision_ = true;  // the known statuses may already fulfil the new plan
  }
  for (PeerId peer = 1; peer < statuses_.size(); ++peer) outbox_.emplace_back(peer, message);
}

std::vector<std::pair<PeerId, std::string>> SafepointCoordinator::take_messages() {
  reply_to_announcements();
  if (is_leader() && is_overdue()) needs_revision_ = true;
  report_status();
  while (needs_revision_) {
    revise_plan();
    report_status();
  }
  return std::exchange(outbox_, {});
}

}  // namespace gossamer
