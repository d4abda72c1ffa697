#include "runtime/group/control_all_reduce.h"

#include <fmt/format.h>

#include "base/message.h"
#include "runtime/group/group.pb.h"

namespace gossamer {

Failure malformed_contribution(PeerId sender) {
  return fail(Errc::corrupt, fmt::format("peer {} sent a malformed collective message", sender));
}

Failure malformed_result() { return fail(Errc::corrupt, "received a malformed collective result"); }

Failure result_omits_this_peer(bool is_elastic) {
  if (!is_elastic) return malformed_result();
  return fail(Errc::evicted, "the other peers have completed a collective call without this peer");
}

void ControlAllReduce::begin(CallId id, const SharedVector<Incarnation>& participants, std::string value) {
  if (calls_.size() == 2) calls_.pop_front();
  values_[self_] = {id, value};
  calls_.push_back({id, participants, std::move(value)});
}

bool ControlAllReduce::takes_part(const Call& call, PeerId peer) const {
  return peer == self_ || (call.participants[peer] != 0 && is_alive_(peer, call.participants[peer]));
}

PeerId ControlAllReduce::coordinator(const Call& call) const {
  PeerId peer = 0;
  while (!takes_part(call, peer)) ++peer;
  return peer;
}

std::optional<ControlAllReduce::Values> ControlAllReduce::take_values() {
  const Call& call = calls_.back();
  if (call.result || coordinator(call) != self_) return std::nullopt;
  for (PeerId peer = 0; peer < call.participants.size(); ++peer)
    if (takes_part(call, peer) && values_[peer].first != call.id) return std::nullopt;
  Values values;
  for (auto& [peer, entry] : values_)
    if (takes_part(call, peer)) values[peer] = std::move(entry.second);
  return values;
}

void ControlAllReduce::decide(std::string result) { calls_.back().result = std::move(result); }

Result<> ControlAllReduce::receive(PeerId from, std::string_view bytes) {
  auto message = parse_message<wire::ControlAllReduceMessage>(bytes);
  if (!message || message->call_number() == 0) return malformed_contribution(from);
  const CallId id{message->call_step(), message->call_number()};
  if (message->has_value()) {
    values_[from] = {id, std::move(*message->mutable_value())};
    return {};
  }
  if (!message->has_result()) return malformed_contribution(from);
  // A late result from a failed coordinator is ignored, because its successor may compute a different one.
  if (!calls_.empty() && calls_.back().id == id && !result() && takes_part(calls_.back(), from))
    decide(std::move(*message->mutable_result()));
  return {};
}

std::vector<std::pair<PeerId, std::string>> ControlAllReduce::take_messages() {
  std::vector<std::pair<PeerId, std::string>> messages;
  for (Call& call : calls_) {
    const PeerId to = coordinator(call);
    if (call.reported_to == to || (to == self_ && !call.result)) continue;
    call.reported_to = to;
    wire::ControlAllReduceMessage message;
    message.set_call_step(call.id.step);
    message.set_call_number(call.id.number);
    if (call.result)
      message.set_result(*call.result);
    else
      message.set_value(call.value);
    const std::string bytes = message.SerializeAsString();
    if (to != self_) {
      messages.emplace_back(to, bytes);
      continue;
    }
    // This peer is the coordinator, and distributes the result.
    for (PeerId peer = 0; peer < call.participants.size(); ++peer)
      if (peer != self_ && takes_part(call, peer)) messages.emplace_back(peer, bytes);
  }
  return messages;
}

}  // namespace gossamer
