#include "gossip/collectives/message_queues.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <set>
#include <utility>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr Duration kFirstQueryInterval = std::chrono::milliseconds(10);
constexpr Duration kLastQueryInterval = std::chrono::seconds(1);

}  // namespace

// A neighbour may send its model in every step to a peer that is ten times as slow.
std::size_t MessageQueues::unread_bytes_max(std::size_t model_bytes) {
  return std::max(std::size_t{64} << 20, 16 * model_bytes);
}

bool MessageQueues::has_room(std::size_t unread_messages, std::size_t unread_bytes,
                             std::uint64_t size) const {
  return unread_messages < kUnreadMessagesMax && size <= bytes_max_ - unread_bytes;
}

Result<> MessageQueues::send(PeerId to, MessageBytes bytes) {
  if (bytes.size() > bytes_max_)
    return fail(Errc::invalid_argument,
                fmt::format("a message of {} bytes exceeds the limit of {} bytes; send it in parts",
                            bytes.size(), bytes_max_));
  Outgoing& outgoing = outgoing_[to];
  if (!has_room(outgoing.unread_sizes.size(), outgoing.unread_bytes, bytes.size())) {
    outgoing.is_full = true;
    return fail(Errc::would_block,
                fmt::format("peer {} has not received the last {} messages of this peer ({} bytes), so there "
                            "is no room for another; call receive() on every peer, and send less often or "
                            "wait for replies",
                            to, outgoing.unread_sizes.size(), outgoing.unread_bytes));
  }
  outgoing.unread_sizes.push_back(bytes.size());
  outgoing.unread_bytes += bytes.size();
  outgoing.unsent.push_back(std::move(bytes));
  ++sending_;
  return {};
}

bool MessageQueues::has_message(std::optional<PeerId> from) const {
  if (!from) return !queued_.empty();
  return std::ranges::find(queued_, *from, &Message::from) != queued_.end();
}

std::vector<MessageQueues::Message> MessageQueues::receive(std::optional<PeerId> from) {
  std::vector<Message> taken;
  std::set<PeerId> senders;
  for (Message& message : std::exchange(queued_, {})) {
    if (from && message.from != *from) {
      queued_.push_back(std::move(message));
      continue;
    }
    if (!message.is_restored) {
      Incoming& incoming = incoming_.at(message.from);
      --incoming.unread_messages;
      incoming.unread_bytes -= message.bytes.size();
      ++incoming.taken;
      senders.insert(message.from);
    }
    taken.push_back(std::move(message));
  }
  for (const PeerId sender : senders) report(sender);
  return taken;
}

void MessageQueues::close() {
  is_closed_ = true;
  receive(std::nullopt);
}

void MessageQueues::restore(PeerId from, MessageBytes bytes) {
  queued_.push_back({.from = from, .bytes = std::move(bytes), .is_restored = true});
}

void MessageQueues::report(PeerId to) {
  channels_.request({.peer = to, .bucket = bucket_, .view = kReport, .round = incoming_[to].taken});
}

Result<> MessageQueues::take(const Request& request) {
  if (request.view == kReport) return take_report(request.peer, request.round);
  const Result<> opened = channels_.open(request.peer, /*receive=*/true);
  if (!opened && opened.error().code != Errc::peer_gone) return opened;
  report(request.peer);
  return {};
}

Result<> MessageQueues::take_report(PeerId from, std::uint64_t taken) {
  Outgoing& outgoing = outgoing_[from];
  if (taken <= outgoing.taken) return {};  // a later report may have overtaken it
  if (taken - outgoing.taken > outgoing.unread_sizes.size() - outgoing.unsent.size())
    return fail(Errc::corrupt, fmt::format("peer {} has confirmed messages that were never sent", from));
  for (; outgoing.taken < taken; ++outgoing.taken) {
    outgoing.unread_bytes -= outgoing.unread_sizes.front();
    outgoing.unread_sizes.pop_front();
  }
  outgoing.is_full = false;
  return {};
}

Result<> MessageQueues::take(const Arrival& arrival) {
  const Result<> stored = store(arrival);
  channels_.release(arrival);
  return stored;
}

Result<> MessageQueues::store(const Arrival& arrival) {
  Incoming& incoming = incoming_[arrival.from];
  const std::uint64_t size = arrival.header.count;
  if (!incoming.size) {
    if (!has_room(incoming.unread_messages, incoming.unread_bytes, size))
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent more messages or bytes than its queue holds", arrival.from));
    incoming.bytes.reserve(size);
    incoming.size = size;
    ++incoming.unread_messages;
    incoming.unread_bytes += size;
    channels_.enlarge_mailbox(arrival.from, channels_.payload_size_for(size));
  }
  if (size != *incoming.size || arrival.bytes.size() > size - incoming.bytes.size())
    return fail(Errc::corrupt, fmt::format("peer {} sent a slice that does not fit its message of {} bytes",
                                           arrival.from, *incoming.size));
  const OnHost<std::byte> slice(&stream_, arrival.bytes.range());
  GOSSAMER_TRY(stream_.finish());
  incoming.bytes.append(reinterpret_cast<const char*>(slice.span().data()), slice.span().size());
  if (incoming.bytes.size() < size) return {};

  incoming.size.reset();
  queued_.push_back({.from = arrival.from, .bytes = std::exchange(incoming.bytes, {})});
  ++arrivals_;
  if (is_closed_) receive(std::nullopt);
  return {};
}

Result<> MessageQueues::advance() {
  for (auto& [to, outgoing] : outgoing_) {
    if (!outgoing.unsent.empty()) {
      // With a mailbox for the opposite direction, a reply needs no handshake of its own.
      GOSSAMER_TRY(channels_.open(to, /*receive=*/true));
      GOSSAMER_TRY(send_slices(to, outgoing));
    }
    if (!outgoing.needs_answer() || clock_.now() < outgoing.query_due) continue;
    channels_.request({.peer = to, .bucket = bucket_, .view = kQuery});
    outgoing.query_interval =
        std::clamp(2 * outgoing.query_interval, kFirstQueryInterval, kLastQueryInterval);
    outgoing.query_due = clock_.now() + outgoing.query_interval;
  }
  return {};
}

// An empty message has one empty slice.
Result<> MessageQueues::send_slices(PeerId to, Outgoing& outgoing) {
  while (!outgoing.unsent.empty() && channels_.has_credit(to)) {
    const MessageBytes& message = outgoing.unsent.front();
    const std::size_t size = std::min(message.size() - outgoing.sent_bytes, channels_.payload_size_to(to));
    const auto buffer = channels_.lease(size);
    if (!buffer && buffer.error().code == Errc::would_block) break;
    GOSSAMER_TRY(buffer);
    const auto slice = std::as_bytes(std::span(message)).subspan(outgoing.sent_bytes, size);
    from_host<std::byte>(&stream_, slice, {buffer->bytes.address(), size});
    GOSSAMER_TRY(stream_.finish());
    channels_.send(*buffer, {.count = message.size(), .used = size, .bucket = bucket_}, {&to, 1}, true);
    outgoing.query_due = clock_.now() + kLastQueryInterval;  // the receiver has granted a mailbox

    outgoing.sent_bytes += size;
    if (outgoing.sent_bytes < message.size()) continue;
    outgoing.sent_bytes = 0;
    outgoing.unsent.pop_front();
    --sending_;
  }
  return {};
}

Time MessageQueues::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  for (const auto& [to, outgoing] : outgoing_)
    if (outgoing.needs_answer()) next = std::min(next, outgoing.query_due);
  return next;
}

}  // namespace gossamer
