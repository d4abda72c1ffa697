#include "runtime/session/group/control_all_reduce.h"

#include <fmt/format.h>

#include "base/serial.h"

namespace gossamer {

void ControlAllReduce::begin(CallId id, std::vector<Incarnation> participants, std::string value) {
  if (calls_.size() == 2) calls_.pop_front();
  values_[self_] = {id, value};
  calls_.push_back({id, std::move(participants), std::move(value)});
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
  Reader reader(bytes);
  const CallId id{reader.get<std::uint64_t>(), reader.get<std::uint64_t>()};
  const bool is_result = reader.get<std::uint8_t>() != 0;
  std::string content = reader.text();
  if (!reader.ok())
    return fail(Errc::corrupt, fmt::format("peer {} sent a malformed collective message", from));
  if (!is_result) {
    values_[from] = {id, std::move(content)};
    return {};
  }
  // A late result from a failed coordinator is ignored, because its successor may compute a different one.
  if (!calls_.empty() && calls_.back().id == id && !result() && takes_part(calls_.back(), from))
    decide(std::move(content));
  return {};
}

std::vector<std::pair<PeerId, std::string>> ControlAllReduce::take_messages() {
  std::vector<std::pair<PeerId, std::string>> messages;
  for (Call& call : calls_) {
    const PeerId to = coordinator(call);
    if (call.reported_to == to || (to == self_ && !call.result)) continue;
    call.reported_to = to;
    Writer writer;
    writer.put(call.id.step);
    writer.put(call.id.number);
    writer.put<std::uint8_t>(call.result.has_value());
    writer.text(call.result ? *call.result : call.value);
    for (PeerId peer = 0; peer < call.participants.size(); ++peer)
      if (peer != self_ && (to == self_ ? takes_part(call, peer) : peer == to))
        messages.emplace_back(peer, writer.string());
  }
  return messages;
}

}  // namespace gossamer
