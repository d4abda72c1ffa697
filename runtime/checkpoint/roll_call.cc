#include "runtime/checkpoint/roll_call.h"

#include <algorithm>

#include "base/serial.h"

namespace gossamer {
namespace {

constexpr std::string_view kRollCallTopic = "roll-call";
constexpr int kMaxGrowth = 64;  // of the timeout, relative to that of an urgent call
// Longer than the delays of a busy host, and short compared with the interval between checkpoints.
constexpr Duration kLeastPatience = std::chrono::milliseconds(500);

}  // namespace

RollCall::RollCall(ExchangeSession& session, const Clock& clock, Duration stall, std::uint8_t urgent)
    : session_(session), clock_(clock), stall_(stall), urgent_(urgent), patience_(kLeastPatience) {}

Result<> RollCall::send(PeerId to, const Message& message) {
  if (to == session_.group().rank()) {
    handle_from_peer(to, message);
    handle_from_caller(message);
    return {};
  }
  Writer writer;
  writer.put(message.type);
  writer.put(message.number);
  writer.put(message.value);
  writer.put(message.flags);
  writer.put<std::int64_t>(message.timeout.count());
  return session_.group().send(to, kRollCallTopic, writer.string());
}

Result<> RollCall::announce(Type type, std::uint64_t value, std::uint8_t flags) {
  const Message message{type, number_, value, flags, timeout_};
  for (PeerId peer = 0; peer < session_.group().size(); ++peer) GOSSAMER_TRY(send(peer, message));
  return {};
}

// Handles the messages to peer 0.
void RollCall::handle_from_peer(PeerId from, const Message& message) {
  const bool is_current = message.number == number_;
  switch (message.type) {
    case Type::request: requested_ |= message.flags; break;
    case Type::present:
    case Type::blocked:
    case Type::finished:
      if (is_current) answered_.insert(from);
      if (message.type == Type::blocked) needed_ = std::max(needed_, message.value);
      has_absentee_ |= message.type == Type::finished;
      break;
    case Type::arrive:
      if (!is_current) break;
      answered_.insert(from);
      largest_ = std::max(largest_, message.value);
      break;
    case Type::withdraw: withdrawn_ |= is_current; break;
    default: break;
  }
}

// Handles the messages from peer 0.
void RollCall::handle_from_caller(const Message& message) {
  switch (message.type) {
    case Type::probe:
    case Type::call:
      awaited_ = message.type == Type::call ? Awaited::decision : Awaited::nothing;
      number_ = message.number;
      called_for_ = message.flags;
      unanswered_ = message;
      retry_after_.reset();
      break;
    case Type::complete:
    case Type::incomplete: {
      const bool complete = message.type == Type::complete;
      const bool has_left = awaited_ != Awaited::decision;
      awaited_ = Awaited::nothing;
      postponed_ = false;
      retry_after_.reset();
      if (complete) cancelled_ = false;
      if (complete && has_left) break;  // peer 0 learns that before the first barrier ends
      outcome_.reasons |= message.flags;
      outcome_.complete = complete;
      outcome_.tentative = complete && !is_urgent(message.flags);
      break;
    }
    case Type::retry: retry_after_ = message.value; [[fallthrough]];
    case Type::suspend:
      awaited_ = Awaited::nothing;
      postponed_ = true;
      break;
    case Type::release:
      if (std::exchange(awaited_, Awaited::nothing) == Awaited::release)
        released_ = message.value;
      else if (message.flags == kBarriers)
        missed_ = message.value;
      break;
    case Type::cancel:
      awaited_ = Awaited::nothing;
      cancelled_ = true;
      if (outcome_.tentative) outcome_ = {};
      break;
    default: return;
  }
  // The others allow for the whole timeout of peer 0, and as much again for its messages.
  if (session_.group().rank() == 0) return;
  timeout_ = message.timeout;
  deadline_ = clock_.now() + 2 * timeout_;
}

// A call is answered even after its timeout, because peer 0 may be waiting for that.
Result<> RollCall::answer() {
  if (!unanswered_) return {};
  const std::uint64_t collectives = session_.group().collectives_begun();
  if (!ended_ && !at_boundary_ &&
      (collectives <= unanswered_->value || session_.stats().waiting == Duration::zero()))
    return {};
  unanswered_.reset();
  if (ended_) return send(0, {Type::finished, number_, collectives});
  return send(0, {at_boundary_ ? Type::present : Type::blocked, number_, collectives});
}

// Ends the wait for a peer 0 that has frozen.
Result<> RollCall::give_up_if_overdue() {
  const bool waits = awaited_ == Awaited::release || (awaited_ == Awaited::decision && at_boundary_);
  if (!waits || is_urgent(called_for_) || clock_.now() < deadline_) return {};
  awaited_ = Awaited::nothing;
  return send(0, {Type::withdraw, number_});
}

void RollCall::begin_wait() {
  answered_.clear();
  largest_ = 0;
  deadline_ = clock_.now() + timeout_;
}

Duration RollCall::next_timeout() const {
  const Duration base = is_urgent(requested_) ? stall_ : patience_;
  return std::min((base + shortest_step_.value_or(Duration())) * (std::int64_t{1} << doublings_),
                  longest_timeout());
}

Duration RollCall::longest_timeout() const {
  return (std::max(stall_, kLeastPatience) + shortest_step_.value_or(Duration())) * kMaxGrowth;
}

Result<> RollCall::decide_call() {
  if (requested_ == 0) return {};
  const auto conclude = [this](Type type, std::uint8_t reasons) {
    requested_ &= static_cast<std::uint8_t>(~reasons);
    timed_out_ = suspended_ = false;
    doublings_ = passed_ = 0;
    asked_.reset();
    longest_wait_ = waited();
    begin_wait();
    return announce(type, 0, reasons);
  };
  if (ended_ || has_absentee_) return conclude(Type::incomplete, requested_);
  if (awaited_ != Awaited::decision) return {};
  const std::uint64_t collectives = session_.group().collectives_begun();
  if (needed_ > collectives) return announce(Type::retry, needed_, 0);
  // Peers may have left a call that was not urgent, so an urgent request needs a call of its own.
  if (answered_.size() == session_.group().size() && !withdrawn_)
    return conclude(Type::complete, is_urgent(called_for_) ? requested_ : called_for_);
  if (clock_.now() < deadline_ && !withdrawn_) return {};
  timed_out_ = !timed_out_;
  suspended_ = !timed_out_;
  if (!suspended_) return announce(Type::retry, collectives, 0);
  if (timeout_ < longest_timeout()) ++doublings_;
  return announce(Type::suspend, 0, 0);
}

Result<> RollCall::decide_barrier() {
  if (withdrawn_ || clock_.now() >= deadline_) {
    patience_ = std::min(2 * timeout_, longest_timeout());
    requested_ |= called_for_;
    return announce(Type::cancel, 0, 0);
  }
  if (answered_.size() < session_.group().size()) return {};
  longest_wait_ = std::max(longest_wait_, waited());
  if (++passed_ == kBarriers) patience_ = std::clamp(2 * longest_wait_, kLeastPatience, 2 * timeout_);
  const std::uint64_t largest = largest_;
  begin_wait();
  return announce(Type::release, largest, passed_);
}

Result<> RollCall::poll() {
  Group& group = session_.group();
  for (const auto& [peer, bytes] : group.receive(kRollCallTopic)) {
    Reader reader(bytes);
    const Message message{reader.get<Type>(), reader.get<std::uint64_t>(), reader.get<std::uint64_t>(),
                          reader.get<std::uint8_t>(), Duration(reader.get<std::int64_t>())};
    if (!reader.ok()) return fail(Errc::corrupt, "received a malformed roll call");
    group.rank() == 0 ? handle_from_peer(peer, message) : handle_from_caller(message);
  }
  GOSSAMER_TRY(answer());
  if (group.rank() == 0) return awaited_ == Awaited::release ? decide_barrier() : decide_call();
  GOSSAMER_TRY(give_up_if_overdue());
  return requested_ == 0 ? Result<>() : send(0, {.flags = std::exchange(requested_, 0)});
}

Result<> RollCall::ask(Type type) {
  ++number_;
  asked_ = type;
  suspended_ = withdrawn_ = false;
  timeout_ = next_timeout();
  begin_wait();
  GOSSAMER_TRY(announce(type, session_.group().collectives_begun(), requested_));
  return poll();
}

// Runs at a boundary.
Result<> RollCall::call_if_ready() {
  const Group& group = session_.group();
  if (requested_ != 0 && !asked_ && !is_urgent(requested_)) GOSSAMER_TRY(ask(Type::probe));
  if (requested_ == 0 || group.collectives_begun() < needed_) return {};
  const bool needs_answers = asked_ == Type::probe ? !is_urgent(requested_) : suspended_;
  return needs_answers && answered_.size() < group.size() ? Result<>() : ask(Type::call);
}

// The session may sleep for longer than a short timeout, so it is told when the wait ends. That is at
// `leave_at` unless peer 0 has a decision to make.
Result<> RollCall::wait_until(const std::function<bool()>& done, Time leave_at) {
  const auto end_of_wait = [&]() -> std::optional<Time> {
    const Time end = awaited_ == Awaited::nothing ? leave_at : deadline_;
    const bool is_unbounded = is_urgent(called_for_) && session_.group().rank() != 0;
    if (is_unbounded || clock_.now() >= end) return std::nullopt;
    return end;
  };
  Result<> status;
  while (status && !done()) {
    const std::optional<Time> end = end_of_wait();
    const auto poll_and_check = [&] {
      if (status) status = poll();
      return !status || done() || end != end_of_wait();
    };
    GOSSAMER_TRY(session_.group().wait(poll_and_check, end));
  }
  return status;
}

Result<> RollCall::wait_at_boundary() {
  Group& group = session_.group();
  GOSSAMER_TRY(poll());
  const std::uint64_t collectives = group.collectives_begun();
  if (group.rank() == 0) GOSSAMER_TRY(call_if_ready());
  // A peer that did not wait for the next call would be in the next collective by the time of that call.
  Time leave_at = clock_.now();
  if (group.rank() != 0 && retry_after_ && collectives >= *retry_after_) {
    retry_after_.reset();
    leave_at = leave_at + timeout_;
  }
  const auto may_leave = [&, last_call = number_] {
    return awaited_ == Awaited::nothing &&
           (outcome_.reasons != 0 || number_ != last_call || clock_.now() >= leave_at);
  };
  return wait_until(may_leave, leave_at);
}

Result<RollCall::Outcome> RollCall::reached() {
  if (left_boundary_)
    shortest_step_ = std::min(shortest_step_.value_or(Duration::max()), clock_.now() - *left_boundary_);
  at_boundary_ = true;
  const Result<> status = wait_at_boundary();
  at_boundary_ = false;
  left_boundary_ = clock_.now();
  return status.map([this] { return std::exchange(outcome_, {}); });
}

Result<std::optional<std::uint64_t>> RollCall::barrier(bool ready, std::uint64_t value) {
  GOSSAMER_TRY(poll());
  if (cancelled_) return std::nullopt;
  GOSSAMER_TRY(send(0, {ready ? Type::arrive : Type::withdraw, number_, value}));
  if (!ready && session_.group().rank() != 0) return std::nullopt;
  awaited_ = Awaited::release;
  GOSSAMER_TRY(wait_until([this] { return awaited_ != Awaited::release; }, clock_.now()));
  return std::exchange(released_, std::nullopt);
}

}  // namespace gossamer
