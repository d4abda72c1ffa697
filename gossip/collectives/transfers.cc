#include "gossip/collectives/transfers.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "base/input_limits.h"
#include "kernels/device/stream.h"

namespace gossamer {
namespace {

// Each peer that forwards a broadcast delays it by the time of one slice, so slices must not be too large.
constexpr std::size_t kTransferSliceMax = std::size_t{4} << 20;
constexpr Duration kFirstRequestInterval = std::chrono::milliseconds(10);
constexpr Duration kLastRequestInterval = std::chrono::seconds(1);
// The header of a smaller slice would be a large part of it.
constexpr std::size_t kDetachedSliceMin = 512;

std::size_t total_size(const Transfers::Buffers& buffers) {
  std::size_t size = 0;
  for (const MemoryView& buffer : buffers) size += buffer.size;
  return size;
}

// A copy that involves the device is complete after Stream::finish().
void copy_between(Stream& stream, MemoryView from, MemoryView to) {
  if (from.kind == MemoryKind::host && to.kind == MemoryKind::host) {
    std::copy_n(from.data, from.size, to.data);
    return;
  }
  auto& device = static_cast<DeviceStream&>(stream);
  if (from.kind == MemoryKind::host)
    device.upload(from.data, to.data, from.size);
  else if (to.kind == MemoryKind::host)
    device.download(from.data, to.data, from.size);
  else
    device.copy(from.data, to.data, from.size);
}

}  // namespace

void Transfers::send(PeerId to, Tag tag, Buffers data, std::optional<PeerId> source) {
  const std::size_t size = total_size(data);
  sends_[to] = {.tag = tag,
                .incarnation = channels_.incarnation(to),
                .buffers = std::move(data),
                .size = size,
                .source = source};
}

void Transfers::send_eagerly(PeerId to, Tag tag, Buffers data, std::size_t slices) {
  std::optional<Tag> previous;
  if (const auto last = sends_.find(to); last != sends_.end()) previous = last->second.tag;
  send(to, tag, std::move(data));
  sends_[to].previous = previous;
  sends_[to].slices_min = slices;
}

void Transfers::send_detached(PeerId to, Tag tag, Buffers data, Release release, Content content) {
  send(to, tag, std::move(data));
  const std::size_t slice_max =
      std::min(channels_.payload_size_max(), scaled_down(kTransferSliceMax, content));
  sends_[to].pacer.emplace(scaled_down(kDetachedSliceMin, content), slice_max, channels_.window());
  sends_[to].release = std::move(release);
  sends_[to].content = content;
}

void Transfers::receive(PeerId from, Tag tag, Allocate allocate, Release release) {
  receives_[from] = {.tag = tag,
                     .incarnation = channels_.incarnation(from),
                     .release = std::move(release),
                     .allocate = std::move(allocate),
                     .request_due = clock_.now(),
                     .request_interval = kFirstRequestInterval};
}

void Transfers::cancel(PeerId peer) {
  for (Messages* const messages : {&sends_, &receives_})
    if (const auto found = messages->find(peer); found != messages->end() && !found->second.status)
      found->second.status = Errc::peer_gone;
}

bool Transfers::has_detached() const {
  return std::ranges::any_of(sends_, [](const auto& entry) { return entry.second.is_detached(); });
}

std::vector<PeerId> Transfers::waiting_for() const {
  std::vector<PeerId> peers;
  for (const Messages* const messages : {&sends_, &receives_})
    for (const auto& [peer, message] : *messages)
      if (!message.status && !message.is_detached()) peers.push_back(peer);
  return peers;
}

std::vector<TransferProgress> Transfers::progress() const {
  using Kind = TransferProgress::Kind;
  std::vector<TransferProgress> all;
  for (const auto& [from, message] : receives_)
    if (!message.status) all.push_back({Kind::receive, from, message.tag, message.done, message.size});
  for (const auto& [to, message] : sends_) {
    if (message.status == Errc::peer_gone) continue;
    const std::uint64_t in_transit =
        std::min<std::uint64_t>(message.done, channels_.unacknowledged_bytes(to, bucket_));
    const std::uint64_t arrived = message.done - in_transit;
    if (arrived < message.size)
      all.push_back({Kind::send, to, message.tag, arrived, message.size, message.is_detached()});
  }
  return all;
}

Result<> Transfers::take(const Arrival& arrival) {
  const Result<> delivered = deliver(arrival);
  channels_.release(arrival);
  return delivered;
}

// Drops the slices of a message that was cancelled.
Result<> Transfers::deliver(const Arrival& arrival) {
  const MemoryView slice{const_cast<std::byte*>(arrival.bytes.address()), arrival.bytes.size(),
                         stream_.kind()};
  if (const auto found = receives_.find(arrival.from); found != receives_.end()) {
    Message& message = found->second;
    GOSSAMER_TRY(take_early(arrival.from, message));
    if (message.tag == arrival.header.round) {
      if (message.status) return {};
      return store(arrival.from, message, arrival.header.count, slice);
    }
  }
  if (arrival.header.kind == kEagerSlice) return keep_early(arrival, slice);
  return {};
}

Result<> Transfers::keep_early(const Arrival& arrival, MemoryView slice) {
  EarlyMessage& early = early_[arrival.from];
  const Incarnation incarnation = channels_.incarnation(arrival.from);
  if (early.tag != arrival.header.round || early.incarnation != incarnation) {
    GOSSAMER_TRY(check_announced_size(arrival.header.count, "the message of a peer"));
    early = {.tag = arrival.header.round, .incarnation = incarnation, .size = arrival.header.count};
    early.bytes.reserve(early.size);
    prefer_huge_pages(early.bytes.data(), early.size);
  }
  const std::size_t kept = early.bytes.size();
  if (slice.size > early.size - kept)
    return fail(Errc::corrupt,
                fmt::format("peer {} sent more than the {} bytes of its message", arrival.from, early.size));
  if (slice.size == 0) return {};
  early.bytes.resize(kept + slice.size);
  copy_between(stream_, slice, {early.bytes.data() + kept, slice.size});
  return stream_.finish();
}

// Passes on the slices that have arrived before the receive() of `message`.
Result<> Transfers::take_early(PeerId from, Message& message) {
  const auto found = early_.find(from);
  if (found == early_.end() || found->second.tag != message.tag) return {};
  EarlyMessage early = std::move(found->second);
  early_.erase(found);
  if (message.status || early.incarnation != message.incarnation) return {};
  return store(from, message, early.size, {early.bytes.data(), early.bytes.size()});
}

// `size` is that of the whole message, according to its sender.
Result<> Transfers::store(PeerId from, Message& message, std::size_t size, MemoryView slice) {
  if (message.allocate) {
    message.buffers = std::exchange(message.allocate, nullptr)(size);
    message.size = total_size(message.buffers);
  }
  if (size != message.size || slice.size > message.size - message.done)
    return fail(Errc::corrupt, fmt::format("peer {} is sending {} bytes, but this peer expects {}; all peers "
                                           "must use the same model",
                                           from, size, message.size));
  bytes_received_ += slice.size;
  return copy_slice(message, slice, false);
}

// Copies the next bytes of the message to or from a transport buffer, and completes it after the last ones.
Result<> Transfers::copy_slice(Message& message, MemoryView slice, bool to_slice) {
  Buffers copied;
  for (std::size_t at = 0; at < slice.size;) {
    const MemoryView& buffer = message.buffers[message.buffer];
    const std::size_t count = std::min(slice.size - at, buffer.size - message.offset);
    const MemoryView own{buffer.data + message.offset, count, buffer.kind};
    const MemoryView part{slice.data + at, count, slice.kind};
    if (count > 0) {
      if (to_slice)
        copy_between(stream_, own, part);
      else
        copy_between(stream_, part, own);
    }
    if (message.release) copied.push_back(own);
    at += count;
    message.offset += count;
    if (message.offset < buffer.size) continue;
    ++message.buffer;
    message.offset = 0;
  }
  GOSSAMER_TRY(stream_.finish());
  for (const MemoryView& range : copied) message.release(range);
  message.done += slice.size;
  if (message.done == message.size) message.status = Errc::ok;
  return {};
}

// Ends the message if its peer is lost. Repeating this also restores a mailbox that was revoked.
Result<> Transfers::open(PeerId peer, Message& message, bool receive) {
  if (message.status) return {};
  if (message.incarnation != 0 && message.incarnation == channels_.incarnation(peer)) {
    const Result<> opened = channels_.open(peer, receive);
    if (opened || opened.error().code != Errc::peer_gone) return opened;
  }
  message.status = Errc::peer_gone;
  ++failures_;
  return {};
}

// A message that has already arrived is still requested once, because that lets its sender start the next
// one.
void Transfers::request_if_due(PeerId from, Message& message) {
  if (message.status == Errc::peer_gone) return;
  const bool is_overdue = message.allocate && clock_.now() >= message.request_due;
  if (message.was_requested && !is_overdue) return;
  channels_.request({.peer = from, .bucket = bucket_, .round = message.tag});
  message.was_requested = true;
  message.request_due = clock_.now() + message.request_interval;
  message.request_interval = std::min(2 * message.request_interval, kLastRequestInterval);
}

bool Transfers::may_send(PeerId to, const Message& message) const {
  // The receiver stops repeating its request at the first slice, and an older request may still arrive.
  if (message.previous && message.done > 0) return true;
  const auto request = requested_.find(to);
  if (request == requested_.end()) return false;
  return request->second == message.tag || request->second == message.previous;
}

Result<> Transfers::advance() {
  for (auto& [from, message] : receives_) {
    GOSSAMER_TRY(take_early(from, message));
    GOSSAMER_TRY(open(from, message, true));
    request_if_due(from, message);
  }
  for (auto& [to, message] : sends_) {
    GOSSAMER_TRY(open(to, message, false));
    if (message.pacer) message.pacer->observe(observe_uplink(to));
    if (may_send(to, message)) GOSSAMER_TRY(send_slices(to, message));
  }
  std::erase_if(sends_, [this](const auto& entry) {
    return entry.second.is_detached() && has_ended(entry.first, entry.second);
  });
  return {};
}

// On a full link, the channels are never drained. That condition only covers a receiver that is out of use.
bool Transfers::has_ended(PeerId to, const Message& message) const {
  if (!message.status) return false;
  if (message.status != Errc::ok) return true;
  return channels_.unacknowledged_bytes(to, bucket_) == 0 || channels_.drained();
}

std::size_t Transfers::scaled_down(std::size_t bytes, Content content) const {
  if (content == Content::metadata) return bytes;
  return std::max<std::size_t>(1, static_cast<std::size_t>(static_cast<double>(bytes) / size_multiplier_));
}

// The receiver of a detached message is not a member yet, so it gets no other payloads.
TransferPacer::Uplink Transfers::observe_uplink(PeerId to) const {
  TransferPacer::Uplink uplink{.now = clock_.now(),
                               .round_trip = channels_.round_trip(to),
                               .in_flight = channels_.unacknowledged_bytes(to, bucket_)};
  std::uint64_t total = 0;
  for (const auto& [peer, bytes] : channels_.sent_to()) {
    total += bytes;
    const auto message = sends_.find(peer);
    const bool is_in_background = message != sends_.end() && message->second.is_detached();
    if (!is_in_background && channels_.is_sending_to(peer)) uplink.has_others = true;
  }
  uplink.other_bytes = total - std::min(total, detached_bytes_sent_);
  return uplink;
}

// An empty message has one empty slice.
Result<> Transfers::send_slices(PeerId to, Message& message) {
  // Nobody forwards an eager message, and a receiver enlarges its slots so that they are filled.
  std::size_t slice_max = channels_.payload_size_to(to);
  const bool fills_slots = message.previous || slice_max > channels_.payload_size_max();
  if (!fills_slots) slice_max = std::min(channels_.payload_size_max(), kTransferSliceMax);
  if (message.size > 0) slice_max = std::min(slice_max, (message.size - 1) / message.slices_min + 1);
  while (!message.status && channels_.has_credit(to)) {
    if (message.pacer) slice_max = message.pacer->next_slice();
    if (slice_max == 0) break;
    const std::size_t size = std::min(message.size - message.done, slice_max);
    if (message.source && receives_.at(*message.source).done < message.done + size) break;
    const auto buffer = channels_.lease(size);
    if (!buffer && buffer.error().code == Errc::would_block) break;
    if (!buffer) return Failure(buffer.error());
    GOSSAMER_TRY(copy_slice(message, {buffer->bytes.address(), size, stream_.kind()}, true));
    PayloadHeader header{.round = message.tag, .count = message.size, .used = size, .bucket = bucket_};
    if (message.previous) header.kind = kEagerSlice;
    if (message.content == Content::metadata) header.kind = kMetadataSlice;
    channels_.send(*buffer, header, {&to, 1}, true);
    if (message.pacer) {
      message.pacer->count_slice(size);
      detached_bytes_sent_ += size;
    }
  }
  return {};
}

Time Transfers::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  for (const auto& [from, message] : receives_)
    if (!message.status && message.allocate) next = std::min(next, message.request_due);
  for (const auto& [to, message] : sends_)
    if (message.pacer && !message.status) next = std::min(next, message.pacer->yields_until().value_or(next));
  return next;
}

}  // namespace gossamer
