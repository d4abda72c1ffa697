#include "runtime/group/data_plane/messenger.h"

#include <fmt/format.h>

#include <set>
#include <utility>

namespace gossamer {

Failure malformed_topic(PeerId sender, std::string_view topic) {
  return fail(Errc::corrupt, fmt::format("peer {} sent a malformed '{}' message", sender, topic));
}

void Messenger::send(PeerId to, std::string_view topic, std::string bytes) {
  const std::lock_guard lock(mutex_);
  bytes_[std::string(topic)].sent += bytes.size();
  outbox_.push_back({to, std::string(topic), std::move(bytes)});
  flush();
}

void Messenger::flush() {
  const std::lock_guard lock(mutex_);
  std::set<PeerId> blocked;
  for (std::size_t left = outbox_.size(); left > 0; --left) {
    Queued message = std::move(outbox_.front());
    outbox_.pop_front();
    if (!blocked.contains(message.to)) {
      const auto sent = control_.send(message.to, message.topic, std::move(message.bytes));
      if (sent || sent.error().code != Errc::would_block) continue;  // failures are reported as events
      blocked.insert(message.to);
    }
    outbox_.push_back(std::move(message));
  }
}

bool Messenger::flushed() const {
  const std::lock_guard lock(mutex_);
  return outbox_.empty();
}

void Messenger::fetch() {
  const std::lock_guard lock(mutex_);
  for (Message& message : control_.receive())
    inbox_[message.topic].push_back({message.from, std::move(message.bytes), clock_.now()});
}

Messenger::Messages Messenger::take(std::string_view topic) {
  Messages messages;
  for (ArrivedMessage& message : take_with_times(topic))
    messages.emplace_back(message.sender, std::move(message.bytes));
  return messages;
}

std::vector<ArrivedMessage> Messenger::take_with_times(std::string_view topic) {
  const std::lock_guard lock(mutex_);
  const auto found = inbox_.find(topic);
  if (found == inbox_.end()) return {};
  for (const ArrivedMessage& message : found->second) bytes_[found->first].received += message.bytes.size();
  return std::exchange(found->second, {});
}

Messenger::Bytes Messenger::bytes(std::string_view topic) const {
  const std::lock_guard lock(mutex_);
  const auto found = bytes_.find(topic);
  return found == bytes_.end() ? Bytes() : found->second;
}

Messenger::Bytes Messenger::all_bytes() const {
  const std::lock_guard lock(mutex_);
  Bytes all;
  for (const auto& [topic, bytes] : bytes_) {
    all.sent += bytes.sent;
    all.received += bytes.received;
  }
  return all;
}

}  // namespace gossamer
