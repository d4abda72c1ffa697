#include "transports/channel/sender.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

#include "base/check.h"
#include "transports/channel/notifications.h"

namespace gossamer::channel {
namespace {

// The handshake overestimates the round-trip time if the peer was busy. In that case, a ping precedes each
// of this many payloads.
constexpr Sequence kPingedPayloads = 8;

std::array<std::byte, kPayloadHeaderSize> encode_header(const PayloadHeader& header) {
  std::array<std::byte, kPayloadHeaderSize> bytes;
  store(header, bytes);
  return bytes;
}

bool fills_remote_mailbox(const Peer& peer) {
  return peer.outgoing.sent >= peer.outgoing.consumed + peer.remote_mailbox.slots;
}

// The payload bytes that go through the fabric.
std::size_t copied_size(const Unacked& payload) { return payload.zero_copy ? 0 : payload.header.used; }

}  // namespace

bool Sender::has_credit(const Peer& peer) const {
  const RemoteMailbox& mailbox = peer.remote_mailbox;
  if (peer.gone || !mailbox.target || mailbox.grant.revoked() || fills_remote_mailbox(peer)) return false;
  if (!may_lose_messages(environment_, peer) || peer.outgoing.unacked.empty()) return true;
  // A retransmission that is still in flight would overwrite the next payload in its slot.
  const Sequence oldest = peer.outgoing.unacked.front().header.sequence;
  return peer.outgoing.sent + 1 < oldest + mailbox.slots;
}

void Sender::send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to,
                  std::optional<std::uint32_t> hop) {
  GOSSAMER_CHECK(header.used <= buffer.bytes.size(), "payload larger than its buffer");
  const ChannelsSetup& setup = environment_.setup;
  PayloadHeader full = header;
  full.magic = kPayloadMagic;
  full.version = kWireVersion;
  full.sender = setup.self;
  full.incarnation = setup.incarnation;
  // If the device cannot be read, start_put() tries again and reports the error.
  full.checksum = setup.checksum ? checksum_of(buffer.index, header.used).value_or(0) : 0;
  for (const PeerId id : to) {
    Peer* const peer = peers_.find(id);
    GOSSAMER_CHECK(peer && has_credit(*peer), "send without credit");
    send_to(*peer, full, buffer.index, hop);
  }
}

void Sender::send_to(Peer& peer, PayloadHeader header, std::uint32_t buffer,
                     std::optional<std::uint32_t> hop) {
  GOSSAMER_CHECK(header.used <= peer.remote_mailbox.payload_size, "payload larger than its slot");
  const Clock& clock = environment_.clock;
  SendState& outgoing = peer.outgoing;
  header.sequence = ++outgoing.sent;
  if (header.sequence <= kPingedPayloads && !peer.hello.timed_round_trip)
    send_ping(environment_, peer, clock.now().ns, /*is_reply=*/false);
  sent_to_[peer.id] += header.used;
  outgoing.newest = header;
  if (!peer.reconnection) peer.restart_pings(clock.now());

  outgoing.unacked.push_back({.header = header, .buffer = buffer, .ready = clock.now()});
  Unacked& payload = outgoing.unacked.back();
  buffers_.pin(buffer);
  if (can_zero_copy(peer, buffer, header.used)) {
    payload.zero_copy = true;
    buffers_.pin_zero_copy(buffer);
    outgoing.zero_copy_sends.push_back({header.sequence, buffer});
  } else {
    payload.pending_hop = hop;
  }
  start_put(peer, payload);
}

bool Sender::can_zero_copy(const Peer& peer, std::uint32_t buffer, std::size_t size) const {
  if (!environment_.uses_host_memory() || peer.outgoing.copy_only) return false;
  if (size == 0 || size < environment_.setup.zero_copy_min_bytes) return false;
  return peer.remote_mailbox.target->mapped() && buffers_.allows_zero_copy(buffer);
}

Result<std::uint32_t> Sender::checksum_of(std::uint32_t buffer, std::size_t size) const {
  return payload_checksum(environment_.bytes_of(buffers_.region(buffer)).first(size));
}

bool Sender::start_put(Peer& peer, Unacked& payload) {
  if (peer.reconnection) return false;
  if (environment_.setup.checksum && payload.header.checksum == 0) {
    const auto checksum = checksum_of(payload.buffer, payload.header.used);
    if (!checksum) {
      report_unreadable(peer, payload, checksum.error().message);
      return false;
    }
    payload.header.checksum = *checksum;
  }
  if (is_held_back(peer, payload)) return false;

  const Errc status = payload.zero_copy ? put_zero_copy(peer, payload) : put_copy(peer, payload);
  if (status == Errc::io) report_unreadable(peer, payload, environment_.fabric.description());
  if (status != Errc::ok) return false;  // would_block is retried; a lost link is reported by the fabric
  record_put(peer, payload);
  return true;
}

// Asks the Pacer whether the payload must wait. If the wait for the oldest put has timed out, marks that put,
// so that no other payload waits for it.
bool Sender::is_held_back(const Peer& peer, const Unacked& payload) {
  if (copied_size(payload) == 0) return false;
  if (environment_.clock.now() < pacer_.previous_hop_deadline(peer.id, payload)) return true;
  if (puts_.empty()) return false;
  PutInFlight& oldest = puts_.begin()->second;
  const Time deadline = pacer_.previous_round_deadline(payload, oldest);
  if (environment_.clock.now() < deadline) return true;
  if (deadline > Time{}) oldest.overtaken = true;
  return false;
}

Errc Sender::put_copy(Peer& peer, const Unacked& payload) {
  const RemoteMailbox& mailbox = peer.remote_mailbox;
  const std::uint64_t slot = (payload.header.sequence - 1) % mailbox.slots;
  const auto header = encode_header(payload.header);
  return peer.link->put({.source = &buffers_.region(payload.buffer),
                         .source_offset = 0,
                         .size = payload.header.used,
                         .target = mailbox.target.get(),
                         .target_offset = slot * mailbox.slot_size,
                         .notification = header,
                         .token = next_token_,
                         .retransmission = payload.attempts > 0});
}

Errc Sender::put_zero_copy(Peer& peer, const Unacked& payload) {
  const auto header = encode_header(payload.header);
  Writer writer = begin_notification(NotificationKind::zero_copy, environment_.setup, peer.incarnation);
  writer.bytes(header);
  writer.put<std::uint64_t>(0);  // offset in the region
  write_region(writer, buffers_.region(payload.buffer).remote());
  return peer.link->put({.notification = writer.view(), .token = next_token_});
}

void Sender::record_put(Peer& peer, Unacked& payload) {
  puts_[next_token_++] = {.peer = peer.id,
                          .generation = peer.generation,
                          .sequence = payload.header.sequence,
                          .buffer = payload.buffer,
                          .size = copied_size(payload),
                          .round = payload.header.round,
                          .ready = payload.ready};
  buffers_.pin(payload.buffer);
  payload.in_flight = true;
  payload.last_attempt = environment_.clock.now();
  ++payload.attempts;
  payload.awaits_ack = environment_.is_reliable && peer.resettable;
  if (payload.zero_copy) {
    zero_copy_bytes_ += payload.header.used;
  } else if (!peer.pacing.sending_since) {
    peer.pacing.sending_since = payload.last_attempt;
  }
  // Only the completion tells whether device memory could be read.
  if (!may_lose_messages(environment_, peer) && environment_.uses_host_memory()) release_retained(payload);
}

// Reports once that a payload cannot be read from the local device. send_pending() retries, so the channel
// resumes if the device recovers.
void Sender::report_unreadable(const Peer& peer, Unacked& payload, std::string_view cause) {
  payload.last_attempt = environment_.clock.now();
  ++payload.attempts;
  if (payload.unreadable) return;
  payload.unreadable = true;
  const Error error{Errc::io, fmt::format("payload {} to peer {} cannot be read from the device: {}",
                                          payload.header.sequence, peer.id, cause)};
  device_faults_.push_back({environment_.setup.self, error});
}

void Sender::take_device_faults(std::vector<Fault>* faults) {
  faults->insert(faults->end(), device_faults_.begin(), device_faults_.end());
  device_faults_.clear();
}

// Unpins the buffer of a payload that needs no further put.
void Sender::release_retained(Unacked& payload) {
  if (!payload.retained) return;
  payload.retained = false;
  buffers_.unpin(payload.buffer);
}

// True if an acknowledgement may have been lost: all payloads were delivered, but there is no credit or a
// zero-copy buffer is still pinned.
bool Sender::needs_probe(const Peer& peer) const {
  const SendState& outgoing = peer.outgoing;
  if (environment_.is_reliable || outgoing.sent == 0 || !outgoing.unacked.empty()) return false;
  return fills_remote_mailbox(peer) || !outgoing.zero_copy_sends.empty();
}

// Repeats the header of the latest payload. The peer detects the duplicate and acknowledges it again.
void Sender::send_probe(Peer& peer, Time now) {
  const auto header = encode_header(peer.outgoing.newest);
  if (peer.link->notify(header) != Errc::ok) return;
  peer.outgoing.probed = now;
  ++peer.outgoing.probes;
}

void Sender::send_pending(Peer& peer, Time now) {
  SendState& outgoing = peer.outgoing;
  for (Unacked& payload : outgoing.unacked) {
    if (!payload.awaits_put()) continue;
    const bool is_due = !payload.last_attempt ||
                        now - *payload.last_attempt >= environment_.retry_interval(payload.attempts - 1);
    if (is_due && !start_put(peer, payload)) break;
  }
  if (needs_probe(peer) && now - outgoing.probed >= environment_.retry_interval(outgoing.probes))
    send_probe(peer, now);
}

Time Sender::next_put_time(const Peer& peer, const Unacked& payload) const {
  if (payload.last_attempt) return *payload.last_attempt + environment_.retry_interval(payload.attempts - 1);
  Time due = environment_.next_offer();
  if (payload.zero_copy) return due;
  due = std::max(due, pacer_.previous_hop_deadline(peer.id, payload));
  if (!puts_.empty()) due = std::max(due, pacer_.previous_round_deadline(payload, puts_.begin()->second));
  return due;
}

Time Sender::next_deadline(const Peer& peer) const {
  const SendState& outgoing = peer.outgoing;
  if (needs_probe(peer)) return outgoing.probed + environment_.retry_interval(outgoing.probes);
  if (peer.reconnection) return kNoDeadline;
  Time next = kNoDeadline;
  for (const Unacked& payload : outgoing.unacked)
    if (payload.awaits_put()) next = std::min(next, next_put_time(peer, payload));
  return next;
}

void Sender::on_completion(const Completion& completion) {
  const auto found = puts_.find(completion.token);
  if (found == puts_.end()) return;  // started by an earlier Channels on this fabric
  const PutInFlight put = found->second;
  puts_.erase(found);
  buffers_.unpin(put.buffer);
  Peer* const peer = peers_.find(put.peer);
  if (!peer || peer->generation != put.generation) return;  // the peer was dropped

  if (put.size > 0) Pacer::update_pipeline_depth(*peer, environment_.clock.now() - put.ready);
  for (Unacked& payload : peer->outgoing.unacked) {
    if (payload.header.sequence != put.sequence) continue;
    payload.in_flight = false;
    if (completion.status != Errc::ok) {
      payload.awaits_ack = false;
    } else if (!payload.awaits_ack) {
      pacer_.on_arrival(*peer, payload);
    }
    if (completion.status == Errc::io) {
      report_unreadable(*peer, payload, environment_.fabric.description());
    } else if (!may_lose_messages(environment_, *peer) && !environment_.uses_host_memory()) {
      release_retained(payload);
    }
  }
  drop_acknowledged(*peer);
}

void Sender::on_ack(Peer& peer, Reader& reader, TransportEvents* events) {
  SendState& outgoing = peer.outgoing;
  const auto received = reader.get<Sequence>();
  const auto consumed = reader.get<Sequence>();
  if (!reader.ok())
    return environment_.report_fault(
        peer.id, Errc::corrupt, fmt::format("peer {} sent a malformed acknowledgement", peer.id), events);
  if (received > outgoing.sent || consumed > received)
    return environment_.report_fault(
        peer.id, Errc::corrupt,
        fmt::format("peer {} sent an invalid acknowledgement for payload {} (last sent: {})", peer.id,
                    received, outgoing.sent),
        events);

  const Time now = environment_.clock.now();
  outgoing.probed = now;
  outgoing.probes = 0;
  if (!peer.reconnection) peer.restart_pings(now);

  outgoing.consumed = std::max(outgoing.consumed, consumed);
  auto& zero_copy_sends = outgoing.zero_copy_sends;
  while (!zero_copy_sends.empty() && zero_copy_sends.front().sequence <= outgoing.consumed) {
    buffers_.unpin_zero_copy(zero_copy_sends.front().buffer);
    zero_copy_sends.pop_front();
  }
  while (outgoing.received < received) {
    ++outgoing.received;
    events->deliveries.push_back({peer.id, outgoing.received, Errc::ok});
  }
  drop_acknowledged(peer);
}

// A payload is kept while its put is in flight, because that put can still write to its slot.
void Sender::drop_acknowledged(Peer& peer) {
  std::erase_if(peer.outgoing.unacked, [&](Unacked& payload) {
    if (payload.header.sequence > peer.outgoing.received) return false;
    pacer_.on_arrival(peer, payload);
    release_retained(payload);
    return !payload.in_flight;
  });
}

bool Sender::on_declined(Peer& peer, Reader& reader, TransportEvents* events) {
  SendState& outgoing = peer.outgoing;
  const auto sequence = reader.get<Sequence>();
  if (!reader.ok() || sequence == 0 || sequence > outgoing.sent) {
    environment_.report_fault(peer.id, Errc::corrupt,
                              fmt::format("peer {} declined payload {}, which was never sent (last sent: {})",
                                          peer.id, sequence, outgoing.sent),
                              events);
    return false;
  }
  outgoing.copy_only = true;
  for (Unacked& payload : outgoing.unacked)
    if (payload.zero_copy && payload.header.sequence > outgoing.received) switch_to_copy(peer, payload);
  return true;
}

void Sender::switch_to_copy(Peer& peer, Unacked& payload) {
  payload.zero_copy = false;
  if (payload.last_attempt) zero_copy_bytes_ -= payload.header.used;
  payload.last_attempt.reset();
  if (!payload.retained) {
    payload.retained = true;
    buffers_.pin(payload.buffer);
  }
  // The entry exists, because an unacknowledged payload cannot have been released.
  auto& zero_copy_sends = peer.outgoing.zero_copy_sends;
  const auto entry =
      std::ranges::find(zero_copy_sends, payload.header.sequence, &SendState::ZeroCopySend::sequence);
  buffers_.unpin_zero_copy(entry->buffer);
  zero_copy_sends.erase(entry);
}

void Sender::prepare_retransmission(Peer& peer) {
  for (Unacked& payload : peer.outgoing.unacked) {
    payload.awaits_ack = false;
    payload.last_attempt.reset();
  }
}

void Sender::fail_sends(Peer& peer, std::vector<Delivery>* deliveries) {
  SendState& outgoing = peer.outgoing;
  for (Unacked& payload : outgoing.unacked) {
    release_retained(payload);
    if (payload.header.sequence > outgoing.received)
      deliveries->push_back({peer.id, payload.header.sequence, Errc::peer_gone});
  }
  outgoing.unacked.clear();
  for (const auto& [sequence, buffer] : outgoing.zero_copy_sends) buffers_.abandon_zero_copy(buffer);
  outgoing.zero_copy_sends.clear();
}

void Sender::wait_for_aborted_puts() {
  constexpr Duration kTimeout = std::chrono::seconds(2);
  // A virtual clock does not advance here, so the number of polls is limited instead.
  constexpr int kMaxPollsWithoutTime = 1'000'000;
  const Time start = environment_.clock.now();
  FabricEvents events;
  for (int polls = 0; !puts_.empty(); ++polls) {
    const Time now = environment_.clock.now();
    if (now - start >= kTimeout || (now == start && polls == kMaxPollsWithoutTime)) break;
    events.clear();
    environment_.fabric.poll(&events);
    for (const Completion& completion : events.completions) puts_.erase(completion.token);
  }
  for (const auto& [token, put] : puts_) buffers_.leak(put.buffer);
}

}  // namespace gossamer::channel
