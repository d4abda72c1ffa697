#include "gossip/inbox.h"

#include <algorithm>
#include <span>

#include "gossip/vector_io.h"

namespace gossamer {

bool Inbox::insert(const Arrival& arrival) {
  return entries_.emplace(key_of(arrival), Entry{arrival, std::nullopt}).second;
}

const Arrival* Inbox::find(const Key& key) const {
  const auto found = entries_.find(key);
  return found == entries_.end() ? nullptr : &found->second.arrival;
}

const Arrival* Inbox::first_from_round(Round round) const {
  const auto found = entries_.lower_bound({.round = round});
  return found == entries_.end() ? nullptr : &found->second.arrival;
}

std::optional<Round> Inbox::latest_round() const {
  if (entries_.empty()) return std::nullopt;
  return entries_.rbegin()->first.round;
}

std::vector<PeerId> Inbox::senders(Round round) const {
  std::vector<PeerId> peers;
  const auto end = entries_.lower_bound({.round = round + 1});
  for (auto entry = entries_.lower_bound({.round = round}); entry != end; ++entry)
    peers.push_back(entry->first.from);
  return peers;
}

void Inbox::release(Key key) {
  const auto node = entries_.extract(key);
  if (node && !node.mapped().copy) channels_.release(node.mapped().arrival);
}

void Inbox::release_all(PeerId from) {
  for (auto next = entries_.begin(); next != entries_.end();) {
    const Key key = next->first;
    ++next;  // before release() erases the entry
    if (key.from == from) release(key);
  }
}

Result<> Inbox::spill(PeerId from) {
  for (auto& [key, entry] : entries_) {
    if (key.from != from || entry.copy) continue;
    const std::span<const std::byte> bytes = entry.arrival.bytes.range();
    const std::span<std::byte> to = entry.copy.emplace(&stream_, bytes.size()).span();
    GOSSAMER_TRY(copy_bytes(stream_, bytes, to));
    channels_.release(entry.arrival);
    entry.arrival.bytes = {to.data(), to.size(), entry.arrival.bytes.device()};
  }
  return {};
}

}  // namespace gossamer
