#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "transports/common/shm_transport.h"

namespace gossamer {

// --- Sending.

Errc ShmTransport::check_space(LocalPeer& peer) {
  if (!peer.out) return Errc::peer_gone;
  const Errc status = peer.out->check_space();
  if (status == Errc::would_block) peer.blocked = true;
  if (status != Errc::corrupt) return status;
  ++rejected_;
  drop_ring(peer);
  return Errc::peer_gone;
}

Errc ShmTransport::put(const std::shared_ptr<LinkState>& link, const Put& put, const std::byte* data,
                     DeviceMemory* device, std::uint64_t region, std::span<std::byte> to) {
  if (link->down || !open_) return Errc::peer_gone;
  if (link->puts >= puts_in_flight_max_) return Errc::would_block;
  LocalPeer& peer = *link->endpoint;
  if (const Errc status = check_space(peer); status != Errc::ok) return status;
  ring::Message message{.kind = wire::Kind::put,
                        .notification_size = static_cast<std::uint16_t>(put.notification.size()),
                        .region = region,
                        .offset = put.target_offset,
                        .size = put.size};
  std::array<std::byte, ring::kBytesMax> staged;
  // Inline small puts in the ring. Copying them to the target would move more cache lines between cores.
  if (put.size <= ring::kBytesMax - put.notification.size()) {
    message.body_size = static_cast<std::uint32_t>(put.size);
    if (device != nullptr && put.size > 0) {
      if (!copy_bytes(device, data, staged.data(), put.size, &device_error_)) return Errc::io;
      data = staged.data();
    }
  } else {
    message.kind = wire::Kind::written;
    if (!copy_bytes(device, data, to.data() + put.target_offset, put.size, &device_error_)) return Errc::io;
  }
  peer.out->write(message, put.notification, {data, message.body_size});
  peer.bell->ring();
  completions_.push_back({{put.token, Errc::ok}, link.get()});
  ++link->puts;
  traffic_.count(put);
  return Errc::ok;
}

Errc ShmTransport::notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
  if (link->down || !open_) return Errc::peer_gone;
  LocalPeer& peer = *link->endpoint;
  if (const Errc status = check_space(peer); status != Errc::ok) return status;
  peer.out->write({.notification_size = static_cast<std::uint16_t>(notification.size())}, notification, {});
  peer.bell->ring();
  traffic_.count_notification(notification);
  return Errc::ok;
}

void ShmTransport::flush_events(FabricEvents* events) {
  for (const CompletedPut& put : completions_) {
    if (put.link != nullptr) --put.link->puts;
    events->completions.push_back(put.completion);
  }
  completions_.clear();
  events->down.insert(events->down.end(), down_.begin(), down_.end());
  down_.clear();
}

// --- Receiving.

// Wakes the writer if it is waiting for space. The reliable check needs an expensive fence, so read_ring()
// defers it until the ring is empty or this fabric is about to sleep.
void ShmTransport::wake_blocked_writer(LocalPeer& peer) {
  if (std::exchange(peer.wake_check_due, false) && peer.in && peer.in->publish_read_count(true))
    peer.bell->ring();
}

void ShmTransport::read_ring(LocalPeer& peer, FabricEvents* events) {
  for (std::size_t i = 0; i < ring::kSlots; ++i) {
    ring::Message message;
    std::span<const std::byte> bytes;
    const Errc status = peer.in->peek(&message, &bytes);
    if (status == Errc::would_block) break;
    if (status == Errc::corrupt) return reject(peer, ring::ReaderStatus::corrupt);
    if (!deliver(message, bytes, events)) return reject(peer, ring::ReaderStatus::rejected);
    peer.in->pop();
  }
  peer.wake_check_due = true;
  if (peer.in->publish_read_count(false)) peer.bell->ring();
  if (!peer.active) mark_active(peer);
}

// Returns the destination address of a message, or null if the range is outside every region.
std::byte* ShmTransport::destination(const ring::Message& message) {
  if (message.region != last_region_.first) {
    const auto found = regions_.find(message.region);
    if (found == regions_.end()) return nullptr;
    last_region_ = *found;
  }
  const MemoryView& memory = last_region_.second;
  const bool inside = message.offset <= memory.size && message.size <= memory.size - message.offset;
  return inside ? memory.data + message.offset : nullptr;
}

// Returns false if the message is invalid or addresses an unknown region.
bool ShmTransport::deliver(const ring::Message& message, std::span<const std::byte> bytes,
                         FabricEvents* events) {
  const auto notification = bytes.first(message.notification_size), body = bytes.subspan(message.notification_size);
  switch (message.kind) {
    case wire::Kind::notification:
      if (!body.empty() || message.size != 0) return false;
      break;
    case wire::Kind::written:
      if (!body.empty() || destination(message) == nullptr) return false;
      break;
    case wire::Kind::put:
      if (message.size != body.size()) return false;
      if (body.empty()) break;
      if (std::byte* const to = destination(message); to != nullptr) {
        std::memcpy(to, body.data(), body.size());
        break;
      }
      return false;
    default: return false;
  }
  traffic_.bytes_received += message.size + notification.size();
  events->notifications.emplace_back(notification);
  return true;
}

// Stops reading from a peer after a protocol violation, and reports this through the ring's status. If the
// ring is corrupt, also stops writing to that peer.
void ShmTransport::reject(LocalPeer& peer, ring::ReaderStatus reader_status) {
  ++rejected_;
  peer.in->set_reader_status(reader_status);
  peer.in.reset();
  peer.in_memory = {};
  peer.wake_check_due = false;
  peer.bell->ring();
  if (reader_status == ring::ReaderStatus::corrupt) drop_ring(peer);
}

}  // namespace gossamer
