#include "transports/channel/receiver.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <functional>
#include <utility>

#include "base/check.h"

namespace gossamer::channel {
namespace {

bool contains_address(const std::byte* memory, std::size_t size, const std::byte* address) {
  return !std::less<>{}(address, memory) && std::less<>{}(address, memory + size);
}

// Whether an address lies in the memory that holds the payloads of one sender.
bool holds_arrival(const LocalMailbox& mailbox, const MappedBuffers& mapped_buffers,
                   const std::byte* address) {
  const auto is_in_region = [address](const std::unique_ptr<Region>& region) {
    return region && contains_address(region->memory().data, region->memory().size, address);
  };
  if (is_in_region(mailbox.region) || std::ranges::any_of(mailbox.replaced, is_in_region)) return true;
  for (const auto& [key, buffer] : mapped_buffers) {
    const std::span<const std::byte> memory = buffer.mapping->bytes();
    if (contains_address(memory.data(), memory.size(), address)) return true;
  }
  return false;
}

}  // namespace

// Returns the sender if the payload is new and within its credit, and null otherwise.
Peer* Receiver::check_payload(const PayloadHeader& header, TransportEvents* events) {
  Peer* const peer = peers_.find(header.sender);
  // Ignore unknown peers, lost peers and other incarnations.
  if (!peer || peer->gone || header.incarnation != peer->incarnation) return nullptr;
  const auto reject = [&](std::string text) -> Peer* {
    environment_.report_fault(header.sender, Errc::corrupt, std::move(text), events);
    return nullptr;
  };
  ReceiveState& incoming = peer->incoming;
  // A duplicate may arrive after its mailbox was revoked, which is not an error.
  if (!peer->mailbox.region && header.sequence > incoming.received)
    return reject(fmt::format("peer {} sent a payload, but has no mailbox on this peer", header.sender));
  if (header.used > peer->mailbox.payload_size)
    return reject(fmt::format("peer {} sent a payload of {} bytes, but the maximum is {}", header.sender,
                              header.used, peer->mailbox.payload_size));
  const Sequence window_end = incoming.consumed + environment_.setup.window;
  if (header.sequence > window_end || header.sequence == 0)
    return reject(fmt::format("peer {} sent payload {} without credit (the window ends at payload {})",
                              header.sender, header.sequence, window_end));
  if (header.sequence <= incoming.received || incoming.out_of_order.contains(header.sequence)) {
    incoming.ack_due = true;  // a duplicate, so the acknowledgement was lost or is late
    return nullptr;
  }
  return peer;
}

Peer* Receiver::on_payload(const PayloadHeader& header, TransportEvents* events) {
  Peer* const peer = check_payload(header, events);
  if (!peer) return nullptr;
  const std::size_t slot = (header.sequence - 1) % environment_.setup.window;
  const StoredPayload payload{.header = header, .offset = slot * slot_size(peer->mailbox.payload_size)};
  peer->incoming.out_of_order.emplace(header.sequence, payload);
  return peer;
}

Receiver::ZeroCopyOutcome Receiver::on_zero_copy(const Prefix& prefix, Reader& reader,
                                                 TransportEvents* events) {
  const auto reject = [&](std::string text) {
    environment_.report_fault(prefix.sender, Errc::corrupt, std::move(text), events);
    return ZeroCopyOutcome{};
  };
  const auto header = load_payload_header(reader.bytes(kPayloadHeaderSize));
  const auto offset = reader.get<std::uint64_t>();
  const RemoteRegion region = read_region(reader);
  const bool is_complete = reader.ok() && reader.left() == 0 && header;
  if (!is_complete || header->sender != prefix.sender || header->incarnation != prefix.incarnation)
    return reject(fmt::format("peer {} sent a malformed zero-copy notification", prefix.sender));
  if (prefix.to != environment_.setup.incarnation) return {};  // addressed to another incarnation

  // All peers use the same send buffer size. A zero-copy payload is aligned and never empty.
  const std::size_t buffer_size = environment_.ordinary_slot_size();
  const bool is_inside = offset <= region.size && header->used <= region.size - offset;
  const bool is_aligned = offset % alignof(std::max_align_t) == 0;
  if (header->used == 0 || region.size != buffer_size || !is_aligned || !is_inside)
    return reject(
        fmt::format("peer {} sent an invalid zero-copy payload: {} bytes at offset {} in a buffer of {} "
                    "bytes (send buffers have {} bytes)",
                    prefix.sender, header->used, offset, region.size, buffer_size));
  Peer* const peer = check_payload(*header, events);
  if (!peer) return {};

  ReceiveState& incoming = peer->incoming;
  const Result<MappedBuffer*> mapped = map_buffer(*peer, region);
  if (!mapped) {
    // peer_gone means that the sender died, or dropped us and freed the buffer. For other errors, request a
    // copy.
    if (mapped.error().code != Errc::peer_gone) incoming.declined.insert(header->sequence);
    return {.sender = peer, .is_stored = false};
  }
  MappedBuffer* const buffer = *mapped;
  ++buffer->held;
  buffer->last_use = ++incoming.lru_clock;
  zero_copy_bytes_ += header->used;
  const StoredPayload payload{
      .header = *header, .mapped = buffer, .offset = static_cast<std::size_t>(offset)};
  incoming.out_of_order.emplace(header->sequence, payload);
  return {.sender = peer, .is_stored = true};
}

// REQUIRES: the peer has a link, as every peer with a mailbox does.
Result<MappedBuffer*> Receiver::map_buffer(Peer& peer, const RemoteRegion& region) {
  if (!environment_.uses_host_memory())
    return fail(Errc::unsupported, "zero-copy is not supported with device memory");
  MappedBuffers& buffers = peer.incoming.mapped_buffers;
  if (const auto known = buffers.find(region.key); known != buffers.end()) return &known->second;
  GOSSAMER_TRY_ASSIGN(auto mapping, peer.link->map(region));
  MappedBuffer& buffer = buffers[region.key];
  buffer.mapping = std::move(mapping);
  evict_mappings(peer);
  return &buffer;
}

// Evicts the least recently used mappings. A sender cycles through about `window` buffers, so older mappings
// may refer to memory that it has freed.
void Receiver::evict_mappings(Peer& peer) {
  MappedBuffers& buffers = peer.incoming.mapped_buffers;
  while (buffers.size() > 2 * environment_.setup.window + 2) {
    auto oldest = buffers.end();
    for (auto candidate = buffers.begin(); candidate != buffers.end(); ++candidate) {
      const MappedBuffer& buffer = candidate->second;
      const bool is_needed = buffer.held > 0 || buffer.last_use == 0;
      if (is_needed) continue;
      if (oldest == buffers.end() || buffer.last_use < oldest->second.last_use) oldest = candidate;
    }
    if (oldest == buffers.end()) return;
    buffers.erase(oldest);
  }
}

std::optional<Arrival> Receiver::take_next(Peer& peer) {
  ReceiveState& incoming = peer.incoming;
  const auto next = incoming.out_of_order.begin();
  if (next == incoming.out_of_order.end() || next->first != incoming.received + 1) return std::nullopt;
  const StoredPayload& payload = incoming.held.insert(incoming.out_of_order.extract(next)).position->second;
  incoming.received = payload.header.sequence;
  // The acknowledgement can wait until release(), unless the sender keeps the payload for retransmission, or
  // has to give up its mailbox.
  if (may_lose_messages(environment_, peer) || peer.mailbox.is_too_small()) incoming.ack_due = true;

  PayloadBytes<const std::byte> memory;
  if (payload.mapped) {
    memory = PayloadBytes(payload.mapped->mapping->bytes());
  } else {
    memory = environment_.bytes_of(*peer.mailbox.region);
  }
  return Arrival{peer.id, payload.header, memory.subspan(payload.offset, payload.header.used)};
}

std::optional<Fault> Receiver::verify_checksum(const Arrival& arrival) const {
  const PayloadHeader& header = arrival.header;
  if (!environment_.setup.checksum && header.checksum == 0) return std::nullopt;
  const auto fault = [&](PeerId blamed, Errc code, std::string_view what) {
    return Fault{blamed,
                 {code, fmt::format("payload {} from peer {} {}", header.sequence, arrival.from, what)}};
  };
  if (header.checksum == 0)
    return fault(arrival.from, Errc::corrupt,
                 "arrived without a checksum; use the same checksum setting on all peers");
  const auto checksum = payload_checksum(arrival.bytes);
  if (!checksum)
    return fault(environment_.setup.self, checksum.error().code,
                 "cannot be verified: " + checksum.error().message);
  if (*checksum != header.checksum)
    return fault(arrival.from, Errc::corrupt, "is corrupt (checksum mismatch)");
  return std::nullopt;
}

Peer* Receiver::release(const Arrival& arrival) {
  Peer* const peer = peers_.find(arrival.from);
  if (!peer || !holds_arrival(peer->mailbox, peer->incoming.mapped_buffers, arrival.bytes.address())) {
    release_retired(arrival.bytes.address());
    return nullptr;
  }
  ReceiveState& incoming = peer->incoming;
  const auto held = incoming.held.find(arrival.header.sequence);
  GOSSAMER_CHECK(held != incoming.held.end() && !held->second.released, "arrival released twice");
  held->second.released = true;
  if (MappedBuffer* const buffer = held->second.mapped) {
    --buffer->held;
    evict_mappings(*peer);
    // All reads of the payload must finish before the sender may reuse the buffer.
    std::atomic_thread_fence(std::memory_order_release);
  }
  // Slots are returned in sequence order.
  while (!incoming.held.empty() && incoming.held.begin()->second.released) {
    incoming.consumed = incoming.held.begin()->first;
    incoming.held.erase(incoming.held.begin());
    incoming.ack_due = true;
  }
  if (incoming.held.empty()) peer->mailbox.replaced.clear();
  return peer;
}

void Receiver::release_retired(const std::byte* address) {
  const auto owner = std::ranges::find_if(retired_, [&](const Retired& retired) {
    return holds_arrival(retired.mailbox, retired.mapped_buffers, address);
  });
  if (owner == retired_.end()) return;
  --owner->unreleased;
  if (owner->unreleased == 0) retired_.erase(owner);
}

void Receiver::retire(Peer& peer) {
  std::size_t unreleased = 0;
  for (const auto& [sequence, payload] : peer.incoming.held)
    if (!payload.released) ++unreleased;
  if (unreleased > 0)
    retired_.push_back({std::move(peer.mailbox), std::move(peer.incoming.mapped_buffers), unreleased});
}

void Receiver::discard_out_of_order(Peer& peer) {
  for (const auto& [sequence, payload] : peer.incoming.out_of_order)
    if (payload.mapped) --payload.mapped->held;
  peer.incoming.out_of_order.clear();
}

void Receiver::send_ack(Peer& peer) {
  ReceiveState& incoming = peer.incoming;
  if (!incoming.ack_due) return;
  Writer writer = begin_notification(NotificationKind::ack, environment_.setup, peer.incarnation);
  writer.put(incoming.received);
  writer.put(incoming.consumed);
  if (peer.link->notify(writer.view()) == Errc::ok) incoming.ack_due = false;
}

void Receiver::send_declined(Peer& peer) {
  std::set<Sequence>& declined = peer.incoming.declined;
  while (!declined.empty()) {
    Writer writer = begin_notification(NotificationKind::declined, environment_.setup, peer.incarnation);
    writer.put(*declined.begin());
    if (peer.link->notify(writer.view()) != Errc::ok) return;
    declined.erase(declined.begin());
  }
}

Time Receiver::next_deadline(const Peer& peer) const {
  if (peer.incoming.ack_due || !peer.incoming.declined.empty()) return environment_.next_offer();
  return kNoDeadline;
}

}  // namespace gossamer::channel
