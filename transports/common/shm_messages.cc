#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "transports/common/shm_transport.h"

namespace gossamer {

// --- Sending.

Errc ShmTransport::room(Neighbour& neighbour) {
  if (!neighbour.out) return Errc::peer_gone;
  const Errc status = neighbour.out->room();
  if (status == Errc::would_block) neighbour.starved = true;
  if (status != Errc::corrupt) return status;
  ++rejected_;
  drop_ring(neighbour);
  return Errc::peer_gone;
}

Errc ShmTransport::put(const std::shared_ptr<LinkState>& link, const Put& put, const std::byte* data,
                     DeviceMemory* device, std::uint64_t region, std::span<std::byte> to) {
  if (link->down || !open_) return Errc::peer_gone;
  if (link->puts >= puts_in_flight_max_) return Errc::would_block;
  Neighbour& neighbour = *link->endpoint;
  if (const Errc status = room(neighbour); status != Errc::ok) return status;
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
      if (!copy_bytes(device, data, staged.data(), put.size, &device_trouble_)) return Errc::io;
      data = staged.data();
    }
  } else {
    message.kind = wire::Kind::landed;
    if (!copy_bytes(device, data, to.data() + put.target_offset, put.size, &device_trouble_)) return Errc::io;
  }
  neighbour.out->write(message, put.notification, {data, message.body_size});
  neighbour.bell->ring();
  ended_.push_back({{put.token, Errc::ok}, link.get()});
  ++link->puts;
  traffic_.count(put);
  return Errc::ok;
}

Errc ShmTransport::notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
  if (link->down || !open_) return Errc::peer_gone;
  Neighbour& neighbour = *link->endpoint;
  if (const Errc status = room(neighbour); status != Errc::ok) return status;
  neighbour.out->write({.notification_size = static_cast<std::uint16_t>(notification.size())}, notification, {});
  neighbour.bell->ring();
  traffic_.count_notification(notification);
  return Errc::ok;
}

void ShmTransport::hand_out(FabricEvents* events) {
  for (const EndedPut& put : ended_) {
    if (put.link != nullptr) --put.link->puts;
    events->ended.push_back(put.ended);
  }
  ended_.clear();
  events->down.insert(events->down.end(), down_.begin(), down_.end());
  down_.clear();
}

// --- Receiving.

// Wakes the writer if it is waiting for space. The reliable check needs an expensive fence, so read_ring()
// defers it until the ring is empty or this fabric is about to sleep.
void ShmTransport::settle_room(Neighbour& neighbour) {
  if (std::exchange(neighbour.settle_room_due, false) && neighbour.in && neighbour.in->give_room(true))
    neighbour.bell->ring();
}

void ShmTransport::read_ring(Neighbour& neighbour, FabricEvents* events) {
  for (std::size_t i = 0; i < ring::kSlots; ++i) {
    ring::Message message;
    std::span<const std::byte> bytes;
    const Errc status = neighbour.in->look(&message, &bytes);
    if (status == Errc::would_block) break;
    if (status == Errc::corrupt) return reject(neighbour, ring::Verdict::corrupt);
    if (!deliver(message, bytes, events)) return reject(neighbour, ring::Verdict::rejected);
    neighbour.in->done();
  }
  neighbour.settle_room_due = true;
  if (neighbour.in->give_room(false)) neighbour.bell->ring();
  if (!neighbour.active) mark_active(neighbour);
}

// Returns the destination address of a message, or null if the range is outside every region.
std::byte* ShmTransport::reached(const ring::Message& message) {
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
    case wire::Kind::landed:
      if (!body.empty() || reached(message) == nullptr) return false;
      break;
    case wire::Kind::put:
      if (message.size != body.size()) return false;
      if (body.empty()) break;
      if (std::byte* const to = reached(message); to != nullptr) {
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
void ShmTransport::reject(Neighbour& neighbour, ring::Verdict verdict) {
  ++rejected_;
  neighbour.in->judge(verdict);
  neighbour.in.reset();
  neighbour.in_memory = {};
  neighbour.settle_room_due = false;
  neighbour.bell->ring();
  if (verdict == ring::Verdict::corrupt) drop_ring(neighbour);
}

}  // namespace gossamer
