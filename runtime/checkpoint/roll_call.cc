#include "runtime/checkpoint/roll_call.h"

#include <algorithm>
#include <utility>

#include "base/serial.h"

namespace gossamer {
namespace {

constexpr std::string_view kRollCallTopic = "roll-call";
constexpr int kMaxDoublings = 6;

}  // namespace

Result<> RollCall::send(PeerId to, const Message& message) {
  if (to == session_.group().rank()) {
    handle(to, message);
    return {};
  }
  Writer writer;
  writer.put(message.type);
  writer.put(message.number);
  writer.put(message.collectives);
  writer.put(message.flags);
  return session_.group().send(to, kRollCallTopic, writer.string());
}

Result<> RollCall::announce(Type type, std::uint64_t collectives, std::uint8_t flags) {
  const Message message{type, number_, collectives, flags};
  for (PeerId peer = 0; peer < session_.group().size(); ++peer) GOSSAMER_TRY(send(peer, message));
  return {};
}

void RollCall::handle(PeerId from, const Message& message) {
  switch (message.type) {
    case Type::request: requested_ |= message.flags; break;
    case Type::probe:
    case Type::call:
      open_ = message.type == Type::call;
      number_ = message.number;
      unanswered_ = message;
      retry_after_.reset();
      break;
    case Type::present:
    case Type::blocked:
    case Type::finished:
      if (message.number == number_) answered_.insert(from);
      if (message.type == Type::blocked) needed_ = std::max(needed_, message.collectives);
      has_absentee_ |= message.type == Type::finished;
      break;
    case Type::complete:
    case Type::incomplete:
      open_ = postponed_ = timed_out_ = suspended_ = false;
      doublings_ = 0;
      asked_.reset();
      retry_after_.reset();
      outcome_.reasons |= message.flags;
      outcome_.complete = message.type == Type::complete;
      break;
    case Type::retry: retry_after_ = message.collectives; [[fallthrough]];
    case Type::suspend:
      open_ = false;
      postponed_ = true;
      doublings_ = std::min<int>(message.flags, kMaxDoublings);
  }
}

// A call is answered even after its timeout, because peer 0 may be waiting for that.
Result<> RollCall::answer() {
  if (!unanswered_) return {};
  const std::uint64_t collectives = session_.group().collectives_begun();
  if (!ended_ && !at_boundary_ &&
      (collectives <= unanswered_->collectives || session_.stats().waiting == Duration::zero()))
    return {};
  unanswered_.reset();
  return send(0, {ended_         ? Type::finished
                  : at_boundary_ ? Type::present
                                 : Type::blocked,
                  number_, collectives});
}

// Runs on peer 0.
Result<> RollCall::decide() {
  if (requested_ == 0) return {};
  if (ended_ || has_absentee_) return announce(Type::incomplete, 0, std::exchange(requested_, 0));
  if (!open_) return {};
  const std::uint64_t collectives = session_.group().collectives_begun();
  if (needed_ > collectives) return announce(Type::retry, needed_, doublings_);
  if (answered_.size() == session_.group().size())
    return announce(Type::complete, 0, std::exchange(requested_, 0));
  if (clock_.now() < deadline_) return {};
  timed_out_ = !timed_out_;
  suspended_ = !timed_out_;
  return suspended_ ? announce(Type::suspend, 0, doublings_ + 1)
                    : announce(Type::retry, collectives, doublings_);
}

Result<> RollCall::poll() {
  Group& group = session_.group();
  for (const auto& [peer, bytes] : group.receive(kRollCallTopic)) {
    Reader reader(bytes);
    const Message message{reader.get<Type>(), reader.get<std::uint64_t>(), reader.get<std::uint64_t>(),
                          reader.get<std::uint8_t>()};
    if (!reader.ok()) return fail(Errc::corrupt, "received a malformed roll call");
    handle(peer, message);
  }
  GOSSAMER_TRY(answer());
  if (group.rank() == 0) return decide();
  return requested_ == 0 ? Result<>() : send(0, {.flags = std::exchange(requested_, 0)});
}

Duration RollCall::timeout() const {
  return (stall_ + shortest_step_.value_or(Duration())) * (1 << doublings_);
}

Result<> RollCall::ask(Type type) {
  ++number_;
  asked_ = type;
  answered_.clear();
  suspended_ = false;
  deadline_ = clock_.now() + timeout();
  GOSSAMER_TRY(announce(type, session_.group().collectives_begun(), 0));
  return poll();
}

// Runs on peer 0, at a boundary.
Result<> RollCall::call_if_ready() {
  const Group& group = session_.group();
  if (requested_ != 0 && !asked_ && (requested_ & urgent_) == 0) GOSSAMER_TRY(ask(Type::probe));
  if (requested_ == 0 || group.collectives_begun() < needed_) return {};
  const bool needs_answers = asked_ == Type::probe ? (requested_ & urgent_) == 0 : suspended_;
  return needs_answers && answered_.size() < group.size() ? Result<>() : ask(Type::call);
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
    leave_at = leave_at + timeout();
  }
  const auto may_leave = [&, last_call = number_] {
    return !open_ && (outcome_.reasons != 0 || number_ != last_call || clock_.now() >= leave_at);
  };
  if (may_leave()) return {};
  Result<> status;
  GOSSAMER_TRY(group.wait([&] {
    if (status) status = poll();
    return !status || may_leave();
  }));
  return status;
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

}  // namespace gossamer
