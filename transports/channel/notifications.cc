// The receive path of Channels. All validation of incoming notifications happens in this file.
#include <fmt/format.h>
#include <algorithm>
#include <cstddef>
#include <utility>

#include "base/check.h"
#include "transports/channel/peer.h"

namespace gossamer {

// Reports a protocol violation. `peer` is the sender claimed by the notification.
void Channels::fault(PeerId peer, Errc code, std::string text, TransportEvents* events) const {
  events->faults.push_back({peer < setup_.peers ? peer : setup_.self, {code, std::move(text)}});
}

void Channels::mark_lost(Peer& peer, TransportEvents* events) {
  if (peer.gone) return;
  peer.gone = true;
  fail_sends(peer, &events->deliveries);
  for (const auto& [sequence, payload] : peer.out_of_order)
    if (payload.from) --payload.from->held;
  peer.out_of_order.clear();
  events->gone.push_back(peer.id);
}

void Channels::on_notification(std::span<const std::byte> notification, TransportEvents* events) {
  Reader reader(notification);
  const auto magic = reader.get<std::uint32_t>();
  if (magic == kPayloadMagic) {
    const auto header = load_payload_header(notification);
    if (!header) return fault(setup_.self, header.error().code, header.error().message, events);
    if (Peer* const peer = check_payload(*header, events))
      arrive(*peer,
             {.header = *header,
              .offset = (header->sequence - 1) % setup_.window * slot_size(peer->payload_size)},
             events);
    return;
  }
  const auto version = reader.get<std::uint16_t>();
  const auto kind = reader.get<NotificationKind>();
  Prefix prefix{.sender = reader.get<PeerId>()};
  if (!reader.ok() || magic != kControlMagic)
    return fault(setup_.self, Errc::corrupt,
                 fmt::format("received a notification of {} bytes without a valid Gossamer header",
                             notification.size()),
                 events);
  if (version != kWireVersion)
    return fault(prefix.sender, Errc::version,
                 fmt::format("received a notification with wire version {}, expected {}; run the same "
                             "Gossamer version on all peers",
                             version, kWireVersion),
                 events);
  prefix.incarnation = reader.get<Incarnation>();
  prefix.to = reader.get<Incarnation>();
  if (!reader.ok())
    return fault(prefix.sender, Errc::corrupt,
                 fmt::format("peer {} sent a malformed notification", prefix.sender), events);
  // Only a hello may come from another incarnation. Messages from a lost peer are ignored, because all sends
  // to it were already reported as peer_gone.
  Peer* const peer = find(prefix.sender);
  const bool current =
      peer && !peer->gone && prefix.incarnation == peer->incarnation && prefix.to == setup_.incarnation;
  switch (kind) {
    case NotificationKind::hello: return on_hello(prefix, reader, events);
    case NotificationKind::zero_copy: return on_zero_copy(prefix, reader, events);
    case NotificationKind::ack:
      if (current) on_ack(*peer, reader, events);
      return;
    case NotificationKind::declined:
      if (current) on_declined(*peer, reader, events);
      return;
    case NotificationKind::request:
      if (current) on_request(*peer, reader, events);
      return;
    case NotificationKind::grant:
      if (current) on_grant(*peer, reader, events);
      return;
    case NotificationKind::grant_ack:
      if (current) on_grant_ack(*peer, reader, events);
      return;
    case NotificationKind::ping:
      if (current) on_ping(*peer, reader, events);
      return;
  }
  fault(prefix.sender, Errc::corrupt,
        fmt::format("received a notification of unknown kind {}", static_cast<int>(kind)), events);
}

void Channels::on_hello(const Prefix& prefix, Reader& reader, TransportEvents* events) {
  const auto run = reader.get<std::uint64_t>();
  const auto payload_size_max = reader.get<std::uint64_t>();
  const auto flags = reader.get<std::uint32_t>();
  const bool opened_our_mailbox = flags & 1;  // the peer has opened our mailbox
  const bool handshake_done = flags & 2;      // the peer needs no reply
  const auto slots = reader.get<std::uint32_t>();
  const auto size = reader.get<std::uint64_t>();
  const RemoteRegion region = read_region(reader);
  Peer* peer = find(prefix.sender);
  const auto fault = [&](Errc code, std::string text) {
    this->fault(prefix.sender, code, std::move(text), events);
  };
  if (!reader.ok() || slots > 64 || (slots > 0 && (size == 0 || size > region.size / slots)))
    return fault(Errc::corrupt, fmt::format("peer {} sent a malformed hello", prefix.sender));
  if (!peer) return;  // unknown until set_peer(); the peer will retransmit
  if (run != setup_.run)
    return fault(
        Errc::version,
        fmt::format("peer {} belongs to another run; start all peers with the same config file", peer->id));
  if (payload_size_max != setup_.payload_size_max)
    return fault(Errc::version, fmt::format("peer {} has a maximum payload size of {} bytes, but this peer "
                                            "has {}; check that all peers use the same model size",
                                            peer->id, payload_size_max, setup_.payload_size_max));
  if (slots > 0 && size < payload_size_max)
    return fault(Errc::corrupt,
                 fmt::format("peer {} granted mailbox slots of {} bytes, but payloads need up to {} bytes",
                             peer->id, size, payload_size_max));
  if (prefix.incarnation < peer->incarnation || (prefix.to != 0 && prefix.to != setup_.incarnation)) return;
  if (prefix.incarnation > peer->incarnation) {
    // The peer has restarted. Ignore its messages until set_peer() provides its new address.
    if (!peer->gone) mark_lost(*peer, events);
    if (prefix.incarnation > std::exchange(peer->announced, std::max(peer->announced, prefix.incarnation)))
      events->restarted.push_back(peer->id);
    return;
  }
  if (peer->gone) return;
  if (!peer->link)
    if (const auto opened = open(peer->id, false); !opened)
      return fault(opened.error().code, opened.error().message);
  if (slots > 0 && peer->slots == 0) {
    if (!open_target(*peer, region, events)) return;
    peer->slots = slots;
    peer->slot_size = size;
  }
  if (opened_our_mailbox && !peer->hello_confirmed && peer->hellos == 0 && peer->granted) {
    peer->record_round_trip(clock_.now() - *peer->granted);
    peer->round_trip_valid = peer->hello_received;
  }
  peer->hello_received = true;
  // Our hello is confirmed once the peer has opened our mailbox, or immediately if we granted none.
  if (opened_our_mailbox || !peer->mailbox) peer->hello_confirmed = true;
  if (!handshake_done) peer->hello_due = true;
  send_pending(*peer);
}

bool Channels::open_target(Peer& peer, const RemoteRegion& mailbox, TransportEvents* events) {
  auto target = peer.link->open(mailbox);
  if (target) {
    peer.target = std::move(*target);
    peer.remote_mailbox = mailbox;
  } else if (target.error().code == Errc::peer_gone) {
    on_link_down(peer, events);  // a live peer retransmits the grant
  } else {
    fault(peer.id, target.error().code,
          fmt::format("cannot open the mailbox of peer {}: {}", peer.id, target.error().message), events);
  }
  return peer.target != nullptr;
}

void Channels::on_grant(Peer& peer, Reader& reader, TransportEvents* events) {
  const Peer::Grant grant{.epoch = reader.get<std::uint64_t>(), .acknowledged = false};
  const RemoteRegion mailbox = read_region(reader);
  const auto payload_size = reader.get<std::uint64_t>();
  const bool is_outdated = grant.epoch < peer.remote_grant.epoch;
  const bool has_valid_size = (is_outdated || payload_size >= peer.remote_payload_size) &&
                              payload_size <= std::max(setup_.payload_size_max, setup_.mailbox_size_max);
  if (!reader.ok() || peer.slots == 0 || !has_valid_size ||
      (!grant.revoked() && mailbox.size / peer.slots < slot_size(payload_size)))
    return fault(peer.id, Errc::corrupt, fmt::format("peer {} sent an invalid mailbox grant", peer.id),
                 events);
  if (is_outdated) return;
  // If the target is still open, the revocation was never acknowledged, so the mailbox is unchanged.
  if (!grant.revoked() && !peer.target) {
    if (!open_target(peer, mailbox, events)) return;
    peer.remote_payload_size = payload_size;
    peer.slot_size = slot_size(payload_size);
  }
  peer.remote_grant = grant;
}

void Channels::on_grant_ack(Peer& peer, Reader& reader, TransportEvents* events) {
  const auto epoch = reader.get<std::uint64_t>();
  if (!reader.ok() || epoch > peer.grant.epoch)
    return fault(peer.id, Errc::corrupt,
                 fmt::format("peer {} acknowledged an unknown mailbox grant", peer.id), events);
  if (epoch == peer.grant.epoch) peer.grant.acknowledged = true;
}

void Channels::on_ack(Peer& peer, Reader& reader, TransportEvents* events) {
  const auto received = reader.get<Sequence>();
  const auto consumed = reader.get<Sequence>();
  if (!reader.ok())
    return fault(peer.id, Errc::corrupt, fmt::format("peer {} sent a malformed acknowledgement", peer.id),
                 events);
  if (received > peer.sent || consumed > received)
    return fault(peer.id, Errc::corrupt,
                 fmt::format("peer {} sent an invalid acknowledgement for payload {} (last sent: {})",
                             peer.id, received, peer.sent),
                 events);
  peer.probed = clock_.now();
  peer.probes = 0;
  if (!peer.reconnection) peer.restart_pings(peer.probed);
  peer.remote_consumed = std::max(peer.remote_consumed, consumed);
  unpin_zero_copy(peer, peer.remote_consumed);
  while (peer.remote_received < received)
    events->deliveries.push_back({peer.id, ++peer.remote_received, Errc::ok});
  drop_acknowledged(peer);
}

// Checks a payload's header. Returns the sender if the payload is new and within its credit, else null.
Channels::Peer* Channels::check_payload(const PayloadHeader& header, TransportEvents* events) {
  Peer* peer = find(header.sender);
  // Ignore unknown peers, lost peers and other incarnations.
  if (!peer || peer->gone || header.incarnation != peer->incarnation) return nullptr;
  const auto fault = [&](std::string text) {
    this->fault(header.sender, Errc::corrupt, std::move(text), events);
  };
  // A duplicate may arrive after its mailbox was revoked, which is not an error.
  if (!peer->mailbox && header.sequence > peer->received) {
    fault(fmt::format("peer {} sent a payload, but has no mailbox on this peer", header.sender));
  } else if (header.used > peer->payload_size) {
    fault(fmt::format("peer {} sent a payload of {} bytes, but the maximum is {}", header.sender, header.used,
                      peer->payload_size));
  } else if (header.sequence > peer->consumed + setup_.window || header.sequence == 0) {
    fault(fmt::format("peer {} sent payload {} without credit (the window ends at payload {})", header.sender,
                      header.sequence, peer->consumed + setup_.window));
  } else if (header.sequence <= peer->received || peer->out_of_order.contains(header.sequence)) {
    peer->ack_due = true;  // duplicate: the acknowledgement was lost or is late
  } else {
    return peer;
  }
  return nullptr;
}

void Channels::on_zero_copy(const Prefix& prefix, Reader& reader, TransportEvents* events) {
  const auto fault = [&](std::string text) {
    this->fault(prefix.sender, Errc::corrupt, std::move(text), events);
  };
  const auto header = load_payload_header(reader.bytes(kPayloadHeaderSize));
  const auto offset = reader.get<std::uint64_t>();
  const RemoteRegion region = read_region(reader);
  if (!reader.ok() || reader.left() != 0 || !header || header->sender != prefix.sender ||
      header->incarnation != prefix.incarnation)
    return fault(fmt::format("peer {} sent a malformed zero-copy notification", prefix.sender));
  if (prefix.to != setup_.incarnation) return;  // addressed to another incarnation
  // All peers use the same send buffer size. A zero-copy payload is aligned and never empty.
  if (header->used == 0 || region.size != slot_size(setup_) || offset % alignof(std::max_align_t) != 0 ||
      offset > region.size || header->used > region.size - offset)
    return fault(
        fmt::format("peer {} sent an invalid zero-copy payload: {} bytes at offset {} in a buffer of {} "
                    "bytes (send buffers have {} bytes)",
                    prefix.sender, header->used, offset, region.size, slot_size(setup_)));
  Peer* const peer = check_payload(*header, events);
  if (!peer) return;
  Error error;
  MappedBuffer* const from = map_buffer(*peer, region, &error);
  if (!from) {
    // peer_gone means that the sender died, or dropped us and freed the buffer. For other errors, request a
    // copy.
    if (error.code != Errc::peer_gone) peer->declined.insert(header->sequence);
    return send_pending(*peer);
  }
  ++from->held;
  from->used = ++peer->lru_clock;
  zero_copy_bytes_received_ += header->used;
  arrive(*peer, {.header = *header, .from = from, .offset = static_cast<std::size_t>(offset)}, events);
}

Channels::MappedBuffer* Channels::map_buffer(Peer& peer, const RemoteRegion& region, Error* error) {
  if (setup_.memory != MemoryKind::host) {
    *error = {Errc::unsupported, "zero-copy is not supported with device memory"};
    return nullptr;
  }
  if (const auto known = peer.mapped_buffers.find(region.key); known != peer.mapped_buffers.end())
    return &known->second;
  if (!peer.link) {
    if (const auto opened = open(peer.id, false); !opened) {
      *error = opened.error();
      return nullptr;
    }
  }
  auto mapping = peer.link->map(region);
  if (!mapping) {
    *error = mapping.error();
    return nullptr;
  }
  MappedBuffer& buffer = peer.mapped_buffers[region.key];
  buffer.mapping = std::move(*mapping);
  evict_mappings(peer);
  return &buffer;
}

// Evicts the least recently used mappings. A sender cycles through about `window` buffers, so older mappings
// may refer to memory that it has freed.
void Channels::evict_mappings(Peer& peer) {
  while (peer.mapped_buffers.size() > 2 * setup_.window + 2) {
    auto oldest = peer.mapped_buffers.end();
    for (auto item = peer.mapped_buffers.begin(); item != peer.mapped_buffers.end(); ++item)
      if (item->second.held == 0 && item->second.used > 0 &&
          (oldest == peer.mapped_buffers.end() || item->second.used < oldest->second.used))
        oldest = item;
    if (oldest == peer.mapped_buffers.end()) return;
    peer.mapped_buffers.erase(oldest);
  }
}

// The peer cannot map our send buffers, so copy this payload and all later ones.
void Channels::on_declined(Peer& peer, Reader& reader, TransportEvents* events) {
  const auto sequence = reader.get<Sequence>();
  if (!reader.ok() || sequence == 0 || sequence > peer.sent)
    return fault(peer.id, Errc::corrupt,
                 fmt::format("peer {} declined payload {}, which was never sent (last sent: {})", peer.id,
                             sequence, peer.sent),
                 events);
  peer.copy_only = true;
  for (Unacked& sent : peer.unacked) {
    if (!sent.zero_copy || sent.sequence <= peer.remote_received) continue;
    sent.zero_copy = false;
    if (sent.sent) zero_copy_bytes_sent_ -= sent.header.used;
    sent.sent.reset();
    if (!std::exchange(sent.retained, true)) ++buffers_[sent.buffer]->pins;
    // The entry exists, because an unacknowledged payload cannot have been released.
    const auto zero_copy =
        std::ranges::find(peer.zero_copy_sends, sent.sequence, &std::pair<Sequence, std::uint32_t>::first);
    unpin_zero_copy(zero_copy->second);
    peer.zero_copy_sends.erase(zero_copy);
  }
  send_pending(peer);
}

void Channels::on_request(Peer& peer, Reader& reader, TransportEvents* events) {
  Request request{.peer = peer.id};
  request.bucket = reader.get<std::uint32_t>();
  request.view = reader.get<std::uint32_t>();
  request.round = reader.get<Round>();
  if (!reader.ok())
    return fault(peer.id, Errc::corrupt, fmt::format("peer {} sent a malformed request", peer.id), events);
  events->requests.push_back(request);
}

void Channels::on_ping(Peer& peer, Reader& reader, TransportEvents* events) {
  const auto time = reader.get<std::int64_t>();
  const auto is_reply = reader.get<std::uint32_t>();
  if (!reader.ok())
    return fault(peer.id, Errc::corrupt, fmt::format("peer {} sent a malformed ping", peer.id), events);
  if (is_reply == 0) return ping(peer, time, true);
  const Time now = clock_.now();
  if (time < 0 || time > now.ns) return;
  peer.record_round_trip(Duration(now.ns - time));
  if (peer.reconnection && !peer.link_down() && time >= peer.reconnection->attempt_at.ns) end_outage(peer);
}

void Channels::arrive(Peer& peer, const StoredPayload& payload, TransportEvents* events) {
  peer.out_of_order.emplace(payload.header.sequence, payload);
  for (auto next = peer.out_of_order.begin();
       next != peer.out_of_order.end() && next->first == peer.received + 1;
       next = peer.out_of_order.erase(next))
    deliver(peer, next->second, events);
}

void Channels::deliver(Peer& peer, const StoredPayload& payload, TransportEvents* events) {
  const PayloadHeader& header = payload.header;
  peer.received = header.sequence;
  // The acknowledgement can wait until release(), unless the sender keeps the payload for retransmission, or
  // has to give up its mailbox.
  if (may_lose_messages(peer) || peer.needs_larger_mailbox()) peer.ack_due = true;
  peer.held.emplace(header.sequence, payload);
  Arrival arrival{peer.id, header, {}};
  arrival.bytes = payload.from ? PayloadBytes(payload.from->mapping->bytes())
                               : PayloadBytes<const std::byte>(bytes_of(*peer.mailbox));
  arrival.bytes = arrival.bytes.subspan(payload.offset, header.used);
  if (auto fault = checksum_fault(arrival)) {
    events->faults.push_back(std::move(*fault));
    release(arrival);
    return;
  }
  events->arrivals.push_back(arrival);
}

std::optional<Fault> Channels::checksum_fault(const Arrival& arrival) const {
  const PayloadHeader& header = arrival.header;
  if (!setup_.checksum && header.checksum == 0) return std::nullopt;
  const auto fault = [&](PeerId blamed, Errc code, std::string_view what) {
    return Fault{blamed,
                 {code, fmt::format("payload {} from peer {} {}", header.sequence, arrival.from, what)}};
  };
  if (header.checksum == 0)
    return fault(arrival.from, Errc::corrupt,
                 "arrived without a checksum; use the same checksum setting on all peers");
  const auto checksum = payload_checksum(arrival.bytes);
  if (!checksum)
    return fault(setup_.self, checksum.error().code, "cannot be verified: " + checksum.error().message);
  if (*checksum != header.checksum)
    return fault(arrival.from, Errc::corrupt, "is corrupt (checksum mismatch)");
  return std::nullopt;
}

}  // namespace gossamer
