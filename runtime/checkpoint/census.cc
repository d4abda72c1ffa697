#include "runtime/checkpoint/census.h"

#include <algorithm>

#include "base/serial.h"

namespace gossamer {
namespace {

using Place = Standing::Place;

enum class CensusMessage : std::uint8_t { standing, query, decision };

template <class... Fields>
std::string pack_fields(Fields... fields) {
  Writer writer;
  (writer.put(fields), ...);
  return writer.string();
}

}  // namespace

BoundaryPlan decide_boundary(std::span<const std::optional<Standing>> answers, std::uint64_t target) {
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

  std::size_t present = 0, ended = 0, finished = 0;
  bool ends_apart = false, holds_others_up = false;
  for (const auto& peer : answers) {
    if (!peer) continue;
    const bool waits = peer->place == Place::at_boundary && peer->next_boundary == target;
    present += waits;
    ended += peer->place == Place::loop_ended;
    finished += peer->place == Place::finished;
    // A stalled peer may be in a collective that the others call only after their loops.
    ends_apart |= peer->earliest_end > loop_end || (peer->place == Place::training && peer->stalled);
    holds_others_up |= waits && (loop_end || peer->collectives < awaited_collective);
  }
  if (loop_end && (ends_apart || finished > 0)) return {target, BoundaryDecision{.loop_end = loop_end}};
  if (ended == answers.size()) return {target, BoundaryDecision{.loop_end = loop_end, .common = true}};
  if (present + finished == answers.size())
    return {target, BoundaryDecision{.reasons = reasons, .common = finished == 0}};
  return {holds_others_up ? target + 1 : target};
}

void Census::leave() {
  ++(own_.place == Place::at_boundary ? own_.next_boundary : own_.earliest_end);
  own_.place = Place::training;
  own_.stalled = false;
}

std::optional<BoundaryDecision> Census::try_leave() {
  if (decision_) return std::exchange(decision_, std::nullopt);
  if (own_.place == Place::loop_ended || (takes_part() && own_.next_boundary >= target_.value_or(0)))
    return std::nullopt;
  leave();
  return BoundaryDecision();
}

// A released peer leaves at once, so that the next census cannot find it in the same place.
void Census::close(const BoundaryDecision& decision) {
  ++number_;
  target_.reset();
  reported_.reset();
  std::ranges::fill(answers_, std::optional<Standing>());
  own_.wants &= static_cast<std::uint8_t>(~decision.reasons);
  if (own_.place != (decision.loop_end ? Place::loop_ended : Place::at_boundary)) return;
  if (decision.loop_end && decision.loop_end != own_.earliest_end) return;
  decision_ = decision;
  leave();
}

Result<> Census::receive(PeerId from, std::string_view bytes) {
  Reader in(bytes);
  const auto flag = [&] { return in.get<std::uint8_t>() != 0; };
  const auto count = [&] { return in.get<std::uint64_t>(); };
  const auto type = in.get<CensusMessage>();
  const bool is_current = count() == number_;
  const bool from_coordinator = from == 0 && self_ != 0 && is_current;
  if (type == CensusMessage::standing && from != self_ && from < answers_.size()) {
    const Standing standing{in.get<Place>(), count(), count(), count(), flag(), in.get<std::uint8_t>()};
    if (standing.place > Place::finished) in.fail();
    if (in.ok() && is_current) {  // a standing may have crossed the decision of its census
      answers_[from] = standing;
      has_news_ = true;
    }
  } else if (type == CensusMessage::query && from_coordinator) {
    if (const std::uint64_t target = count(); in.ok()) target_ = target;
  } else if (type == CensusMessage::decision && from_coordinator) {
    BoundaryDecision decision{count(), in.get<std::uint8_t>(), flag()};
    if (!flag()) decision.loop_end.reset();
    if (in.ok()) close(decision);
  } else {
    in.fail();
  }
  return in.ok() ? Result<>() : fail(Errc::corrupt, "received a malformed message about a step boundary");
}

void Census::report() {
  if (!takes_part() || std::exchange(reported_, own_) == own_) return;
  if (self_ == 0)
    has_news_ = true;
  else
    messages_.emplace_back(0, pack_fields(CensusMessage::standing, number_, own_.place, own_.next_boundary,
                                          own_.earliest_end, own_.collectives, own_.stalled, own_.wants));
}

void Census::coordinate() {
  answers_[0] = own_;
  const auto [target, decision] = decide_boundary(answers_, target_.value_or(0));
  if (!decision && std::exchange(target_, target) == target) return;
  const std::string message =
      decision ? pack_fields(CensusMessage::decision, number_, decision->loop_end.value_or(0),
                             decision->reasons, decision->common, decision->loop_end.has_value())
               : pack_fields(CensusMessage::query, number_, target);
  for (PeerId peer = 1; peer < answers_.size(); ++peer) messages_.emplace_back(peer, message);
  if (decision) close(*decision);
}

std::vector<std::pair<PeerId, std::string>> Census::take_messages() {
  for (report(); std::exchange(has_news_, false); report()) coordinate();
  return std::exchange(messages_, {});
}

}  // namespace gossamer
