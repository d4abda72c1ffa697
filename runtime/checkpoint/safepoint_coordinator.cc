#include "runtime/checkpoint/safepoint_coordinator.h"

#include <algorithm>
#include <functional>
#include <tuple>

#include "base/serial.h"

namespace gossamer {
namespace {

using Place = PeerStatus::Place;

enum class SafepointMessage : std::uint8_t { standing, plan, decision, announcement };

auto wire_fields(PeerStatus& s) {
  return std::tie(s.place, s.next_boundary, s.earliest_end, s.collectives, s.proposal, s.stalled, s.retired,
                  s.asynchronous, s.advances, s.withdrawn, s.wants);
}
auto wire_fields(BoundaryPlan& p) { return std::tie(p.awaited, p.target, p.proposal, p.failures, p.reasons); }
auto wire_fields(BoundaryDecision& d) { return std::tie(d.place, d.value, d.reasons, d.common); }

template <class Body>
std::string pack_safepoint_message(SafepointMessage type, std::uint64_t number, Body body,
                                   Duration timeout = {}) {
  Writer out;
  out.put(type);
  out.put(number);
  out.put<std::int64_t>(timeout.count());
  std::apply([&](auto... field) { (out.put(static_cast<std::uint64_t>(field)), ...); }, wire_fields(body));
  return out.string();
}

template <class Body>
Body unpack_safepoint_message(Reader& in) {
  Body body;
  const auto read = [&]<class T>(T& field) { field = static_cast<T>(in.get<std::uint64_t>()); };
  std::apply([&](auto&... field) { (read(field), ...); }, wire_fields(body));
  if (std::get<Place&>(wire_fields(body)) > Place::finished) in.fail();
  return body;
}

template <class Condition>
std::size_t count_peers(Answers answers, Condition holds) {
  return static_cast<std::size_t>(
      std::ranges::count_if(answers, [&](const auto& peer) { return peer && std::invoke(holds, *peer); }));
}

std::size_t count_at(Answers answers, Place place) {
  return count_peers(answers, [&](const PeerStatus& peer) { return peer.place == place; });
}

bool waits_in_cut(const PeerStatus& peer, const BoundaryPlan& plan) {
  return peer.place == plan.awaited && peer.place != Place::training && peer.collectives >= plan.target;
}

// A missing peer may be in a collective of another library, which the held ones reach with one more step. If
// that does not help, they train until all advance again.
BoundaryPlan after_failure(BoundaryPlan plan) {
  const bool holds_again = plan.awaited == Place::at_boundary && plan.failures % 2 == 0;
  plan.awaited = holds_again ? Place::at_boundary : Place::training;
  plan.failures += holds_again ? 1 : 2 - plan.failures % 2;
  return plan;
}

}  // namespace

BoundaryPlan decide_boundary(Answers answers, std::uint64_t target) {
  std::optional<std::uint64_t> loop_end;
  std::uint64_t awaited_collective = 0;
  std::uint8_t reasons = 0;
  for (const auto& peer : answers) {
    if (!peer) continue;
    target = std::max(target, peer->next_boundary);
    reasons |= peer->wants;
    if (peer->place == Place::loop_ended)
      loop_end = std::min(loop_end.value_or(UINT64_MAX), peer->earliest_end);
    if (peer->place == Place::training && peer->stalled)
      awaited_collective = std::max(awaited_collective, peer->collectives);
  }

  const std::size_t finished = count_at(answers, Place::finished);
  std::size_t present = 0;
  bool ends_apart = finished > 0, holds_others_up = false;
  for (const auto& peer : answers) {
    if (!peer) continue;
    // A stalled peer may be in a collective that the others call only after their loops.
    ends_apart |= peer->earliest_end > loop_end || (peer->place == Place::training && peer->stalled);
    if (peer->place != Place::at_boundary || peer->next_boundary != target) continue;
    ++present;
    holds_others_up |= loop_end || peer->collectives < awaited_collective;
  }
  if (loop_end && (ends_apart || count_at(answers, Place::loop_ended) == answers.size()))
    return {target, BoundaryDecision{.place = Place::loop_ended, .value = *loop_end, .common = !ends_apart}};
  const std::size_t evaluating = count_at(answers, Place::evaluating);
  if (evaluating == answers.size() || (evaluating > 0 && count_peers(answers, &PeerStatus::retired) > 0))
    return {target, BoundaryDecision{.place = Place::evaluating, .common = evaluating == answers.size()}};
  if (present + finished == answers.size())
    return {target, BoundaryDecision{.reasons = reasons, .common = finished == 0}};
  return {holds_others_up ? target + 1 : target};
}

BoundaryPlan decide_cut(Answers answers, BoundaryPlan plan, bool overdue) {
  const bool was_stop = plan.stops();
  std::uint64_t proposal = 0;
  for (const auto& peer : answers) {
    if (!peer) continue;
    proposal = std::max(proposal, peer->proposal);
    if (plan.awaited <= Place::at_boundary) plan.reasons |= peer->wants;
    if (plan.awaited == Place::at_boundary) plan.target = std::max(plan.target, peer->collectives);
  }
  if (count_at(answers, Place::finished) > 0) return {.decision = BoundaryDecision{.reasons = plan.reasons}};
  if (plan.stops() && !was_stop) return {.awaited = Place::at_boundary, .reasons = plan.reasons};
  if (plan.awaited == Place::training) {
    if (count_peers(answers, &PeerStatus::advances) == answers.size()) plan.awaited = Place::at_boundary;
    return plan;
  }
  if (count_peers(answers, &PeerStatus::withdrawn) > 0) return after_failure(plan);
  if (count_peers(answers, [&](const PeerStatus& peer) { return waits_in_cut(peer, plan); }) < answers.size())
    return overdue ? after_failure(plan) : plan;
  if (plan.stops() || plan.awaited == Place::captured)
    return {.decision = BoundaryDecision{plan.awaited, proposal, plan.reasons, true}};
  plan.awaited = plan.awaited == Place::at_boundary ? Place::settled : Place::captured;
  plan.proposal = proposal;
  return plan;
}

bool SafepointCoordinator::takes_part() const {
  return plan_ || own_.wants != 0 || own_.place == Place::loop_ended || own_.place == Place::evaluating;
}

bool SafepointCoordinator::has_unplanned_stop() const {
  return (own_.wants & PeerStatus::kStop) != 0 && !(plan_ && plan_->stops());
}

bool SafepointCoordinator::is_held() const { return plan_ && !own_.withdrawn && waits_in_cut(own_, *plan_); }

// The others allow for the timeout of peer 0, and as much again for its messages. The caller limits a stop.
std::optional<Time> SafepointCoordinator::deadline() const {
  if (!held_since_ || (self_ != 0 && (!is_held() || plan_->stops()))) return std::nullopt;
  return *held_since_ + (self_ == 0 ? timeout_ : 2 * timeout_);
}

std::optional<BoundaryDecision> SafepointCoordinator::try_leave() {
  if (own_.asynchronous) return try_leave_cut();
  if (decision_) return std::exchange(decision_, std::nullopt);
  const bool is_before_target =
      own_.place == Place::at_boundary && plan_ && own_.next_boundary < plan_->target;
  if (takes_part() && !is_before_target) return std::nullopt;
  leave();
  return BoundaryDecision();
}

std::optional<BoundaryDecision> SafepointCoordinator::try_leave_cut() {
  if (const auto began = std::exchange(step_began_, std::nullopt); began && own_.place == Place::at_boundary)
    shortest_step_ = std::min(shortest_step_.value_or(Duration::max()), now_ - *began);
  if (self_ != 0 && is_held() && !held_since_) held_since_ = now_;
  if (self_ != 0 && deadline() && now_ >= *deadline()) own_.withdrawn = true;

  BoundaryDecision result;
  if (decision_)
    result = *std::exchange(decision_, std::nullopt);
  else if (own_.place == Place::at_boundary && reasons_alone_ != 0)
    result.reasons = std::exchange(reasons_alone_, 0);
  else if (plan_ && !own_.withdrawn && plan_->awaited > own_.place)
    result = {own_.place, plan_->proposal, plan_->reasons, true};
  else if (is_held() || (own_.place == Place::at_boundary && has_unplanned_stop()))
    return std::nullopt;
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

// Standings that are still on their way no longer count.
void SafepointCoordinator::renumber() {
  ++number_;
  reported_.reset();
  std::ranges::fill(answers_, std::optional<PeerStatus>());
  own_.advances = own_.withdrawn = false;
}

// A stop needs an attempt of its own, because peers may have withdrawn from the current one.
void SafepointCoordinator::follow(const BoundaryPlan& plan) {
  const bool has_failed = plan_ && plan.failures > plan_->failures;
  if (has_failed && is_held() && !has_unplanned_stop()) {
    decision_ = BoundaryDecision();
    leave();
  }
  if (has_failed || (plan_ && plan.stops() != plan_->stops())) renumber();
  plan_ = plan;
  held_since_.reset();
}

// A released peer leaves at once, so that the next census cannot find it in the same place.
void SafepointCoordinator::close(const BoundaryDecision& decision) {
  const bool is_there = own_.place == decision.place && !own_.withdrawn &&
                        (decision.place != Place::loop_ended || decision.value == own_.earliest_end);
  renumber();
  plan_.reset();
  held_since_.reset();
  own_.wants &= static_cast<std::uint8_t>(~decision.reasons);
  if (is_there) {
    decision_ = decision;
    leave();
  } else if (decision.place == Place::captured) {
    missed_ = decision.value;
  } else if (!decision.common) {
    reasons_alone_ |= decision.reasons;
  }
}

void SafepointCoordinator::announce(std::uint8_t wants) {
  PeerStatus standing = own_;
  standing.wants = wants;
  for (auto& [peer, earlier] : heard_) earlier.stalled = false;
  messages_.emplace_back(kAllPeers, pack_safepoint_message(SafepointMessage::announcement, 0, standing));
}

void SafepointCoordinator::hear(PeerId from, PeerStatus standing) {
  if (standing.wants != 0) requests_.push_back(standing.next_boundary);
  const bool asks = (standing.wants & PeerStatus::kStop) != 0 || standing.place == Place::saving;
  if (asks && from != self_ && !standing.asynchronous) unanswered_[from] = standing;
  standing.wants |= heard_[from].wants;  // an announcement may overtake an answer
  heard_[from] = standing;
}

void SafepointCoordinator::answer_announcements() {
  std::erase_if(unanswered_, [this](const auto& entry) {
    const auto& [peer, other] = entry;
    const bool is_due = other.wants == 0
                            ? own_.place == Place::training && own_.stalled
                            : own_.place == Place::finished || own_.next_boundary >= other.next_boundary;
    if (is_due) messages_.emplace_back(peer, pack_safepoint_message(SafepointMessage::announcement, 0, own_));
    return is_due;
  });
}

Result<> SafepointCoordinator::receive(PeerId from, std::string_view bytes) {
  Reader in(bytes);
  const auto type = in.get<SafepointMessage>();
  const bool is_current = in.get<std::uint64_t>() == number_;
  const Duration timeout(std::clamp<std::int64_t>(in.get<std::int64_t>(), 0, INT64_MAX / 4));
  const bool from_coordinator = from == 0 && self_ != 0 && is_current;
  if (type == SafepointMessage::announcement) {
    if (const auto standing = unpack_safepoint_message<PeerStatus>(in); in.ok()) hear(from, standing);
  } else if (type == SafepointMessage::standing && from != self_ && from < answers_.size()) {
    if (const auto standing = unpack_safepoint_message<PeerStatus>(in); in.ok() && is_current) {
      answers_[from] = standing;
      has_news_ = true;
    }
  } else if (type == SafepointMessage::plan && from_coordinator) {
    if (const auto plan = unpack_safepoint_message<BoundaryPlan>(in); in.ok()) follow(plan);
    timeout_ = timeout;
  } else if (type == SafepointMessage::decision && from_coordinator) {
    if (const auto decision = unpack_safepoint_message<BoundaryDecision>(in); in.ok()) close(decision);
  } else {
    in.fail();
  }
  return in.ok() ? Result<>() : fail(Errc::corrupt, "received a malformed message about a step boundary");
}

void SafepointCoordinator::report() {
  if (!takes_part() && !has_news_) return;
  own_.advances |= own_.asynchronous && own_.place == Place::at_boundary;
  PeerStatus standing = own_;
  if (own_.asynchronous) {  // a census can stay open for many steps, which are no news
    standing.next_boundary = standing.earliest_end = 0;
    if (own_.place == Place::at_boundary && !is_held()) standing.place = Place::training;
  }
  if (std::exchange(reported_, standing) == standing) return;
  if (self_ == 0)
    has_news_ = true;
  else
    messages_.emplace_back(0, pack_safepoint_message(SafepointMessage::standing, number_, standing));
}

// The timeout starts short, and follows the time that the peers turn out to need.
void SafepointCoordinator::adapt_timeout(const BoundaryPlan& plan) {
  // Longer than the delays of a busy host, and short compared with the interval between checkpoints.
  constexpr Duration kLeast = std::chrono::milliseconds(500);
  constexpr int kMaxGrowth = 64;
  if (held_since_ && (plan.decision || plan.awaited > plan_->awaited))
    longest_wait_ = std::max(longest_wait_, std::min(now_ - *held_since_, timeout_));
  if (plan.decision) needed_wait_ = std::exchange(longest_wait_, {});
  const Duration step = shortest_step_.value_or(Duration());
  const Duration limit = kMaxGrowth * (std::max(stall_, kLeast) + step);
  timeout_ = std::min(step + (plan.stops() ? stall_ : std::max(kLeast, 2 * needed_wait_)), limit);
  for (std::uint64_t left = plan.failures / 2; left > 0; --left) timeout_ = std::min(2 * timeout_, limit);
}

void SafepointCoordinator::coordinate() {
  answers_[0] = reported_;
  const BoundaryPlan last = plan_.value_or(BoundaryPlan());
  const BoundaryPlan plan = count_peers(answers_, &PeerStatus::asynchronous) > 0 || last.reasons != 0
                                ? decide_cut(answers_, last, deadline() && now_ >= *deadline())
                                : decide_boundary(answers_, last.target);
  if (plan == plan_) {
    const auto waits = [&](const PeerStatus& peer) { return waits_in_cut(peer, plan); };
    if (!held_since_ && count_peers(answers_, waits) > 0) held_since_ = now_;
    return;
  }
  adapt_timeout(plan);
  const std::string message =
      plan.decision ? pack_safepoint_message(SafepointMessage::decision, number_, *plan.decision)
                    : pack_safepoint_message(SafepointMessage::plan, number_, plan, timeout_);
  for (PeerId peer = 1; peer < answers_.size(); ++peer) messages_.emplace_back(peer, message);
  plan.decision ? close(*plan.decision) : follow(plan);
  has_news_ = !plan.decision;
}

std::vector<std::pair<PeerId, std::string>> SafepointCoordinator::take_messages() {
  answer_announcements();
  has_news_ |= self_ == 0 && deadline() && now_ >= *deadline();
  for (report(); std::exchange(has_news_, false); report()) coordinate();
  return std::exchange(messages_, {});
}

}  // namespace gossamer
