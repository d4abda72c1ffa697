#include "transports/channel.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <atomic>
#include <functional>
#include <limits>
#include <utility>

#include "base/check.h"
#include "transports/channel/peer.h"
#include "transports/device_memory.h"

namespace gossamer {
namespace {

// The handshake overestimates the round-trip time if the peer was busy. In that case the first kPings
// payloads are each preceded by a ping.
constexpr Sequence kPings = 8;

bool contains_address(const std::byte* memory, std::size_t size, const std::byte* at) {
  return !std::less<>{}(at, memory) && std::less<>{}(at, memory + size);
}

// Whether an arrival at this address belongs to a current or a retired peer.
bool holds_arrival(const auto& peer, const std::byte* at) {
  const auto is_in = [at](const std::unique_ptr<Region>& mailbox) {
    return mailbox && contains_address(mailbox->memory().data, mailbox->memory().size, at);
  };
  return is_in(peer.mailbox) || std::ranges::any_of(peer.replaced_mailboxes, is_in) ||
         std::ranges::any_of(peer.mapped_buffers, [at](const auto& item) {
           const std::span<const std::byte> memory = item.second.mapping->bytes();
           return contains_address(memory.data(), memory.size(), at);
         });
}

}  // namespace

Result<std::uint32_t> payload_checksum(PayloadBytes<const std::byte> bytes) {
  const auto nonzero = [](XXH64_hash_t hash) { return std::max(static_cast<std::uint32_t>(hash), 1u); };
  if (bytes.device() == nullptr) return nonzero(XXH3_64bits(bytes.data(), bytes.size()));
  constexpr std::size_t kChunkSize = std::size_t{1} << 20;
  const std::unique_ptr<XXH3_state_t, decltype(&XXH3_freeState)> state(XXH3_createState(), &XXH3_freeState);
  GOSSAMER_CHECK(state && XXH3_64bits_reset(state.get()) == XXH_OK, "cannot allocate the checksum state");
  std::vector<std::byte> chunk(std::min(kChunkSize, bytes.size()));
  for (std::size_t at = 0; at < bytes.size(); at += chunk.size()) {
    const std::size_t size = std::min(chunk.size(), bytes.size() - at);
    GOSSAMER_TRY(bytes.device()->copy(bytes.address() + at, chunk.data(), size));
    (void)XXH3_64bits_update(state.get(), chunk.data(), size);
  }
  return nonzero(XXH3_64bits_digest(state.get()));
}

Channels::Channels(ChannelsSetup setup, Fabric& fabric, const Clock& clock)
    : setup_(setup), fabric_(fabric), clock_(clock), reliable_(fabric.limits().reliable) {
  GOSSAMER_CHECK(setup_.window >= 1 && setup_.window <= 64, "window out of range");
  GOSSAMER_CHECK(setup_.self < setup_.peers, "rank out of range");
}

// A region must outlive the puts that read from it. Destroying the links aborts their puts; poll until all
// completions have arrived.
Channels::~Channels() {
  for (auto& [id, peer] : peers_) {
    peer->target.reset();
    peer->link.reset();
  }
  // A virtual clock does not advance here, so the number of polls is limited instead.
  const Time start = clock_.now();
  for (int polls = 0; !puts_.empty(); ++polls) {
    const Time now = clock_.now();
    if (now - start >= std::chrono::seconds(2) || (now == start && polls == 1'000'000)) break;
    fabric_events_.clear();
    fabric_.poll(&fabric_events_);
    for (const Completion& completion : fabric_events_.completions) puts_.erase(completion.token);
  }
  // The fabric may still read the buffer of an incomplete put, so leak it instead of freeing it.
  for (const auto& [token, put] : puts_) (void)buffers_[put.buffer]->region.release();
}

Result<> Channels::check_memory() const {
  if (setup_.memory == MemoryKind::host || fabric_.device() != nullptr) return {};
  return fail(Errc::unsupported,
              fmt::format("cannot keep payloads in device memory: the {} fabric has no device; create it "
                          "with a Device, or set ChannelsSetup::memory to host memory",
                          fabric_.name()));
}

Result<std::unique_ptr<Region>> Channels::allocate(std::size_t size) {
  GOSSAMER_TRY(check_memory());
  return setup_.memory == MemoryKind::host ? fabric_.allocate(size) : fabric_.allocate_device(size);
}

Result<> Channels::reserve(std::size_t mailboxes, std::size_t send_buffers) {
  while (assigned_mailboxes() + free_mailboxes_.size() < mailboxes) {
    GOSSAMER_TRY_ASSIGN(auto mailbox, allocate(slot_size(setup_) * setup_.window));
    free_mailboxes_.push_back(std::move(mailbox));
  }
  while (buffers_.size() < std::min(send_buffers, setup_.send_buffers_max)) {
    auto buffer = std::make_unique<Buffer>();
    GOSSAMER_TRY_ASSIGN(buffer->region, allocate(slot_size(setup_)));
    free_buffers_.push_back(static_cast<std::uint32_t>(buffers_.size()));
    buffers_.push_back(std::move(buffer));
  }
  return {};
}

PayloadBytes<std::byte> Channels::bytes_of(const Region& region) const {
  const MemoryView memory = region.memory();
  return {memory.data, memory.size, memory.kind == MemoryKind::host ? nullptr : fabric_.device()};
}

Channels::Peer* Channels::find(PeerId peer) const {
  const auto at = peers_.find(peer);
  return at == peers_.end() ? nullptr : at->second.get();
}

Result<> Channels::set_peer(PeerId peer, std::string address, Incarnation incarnation) {
  if (peer >= setup_.peers || peer == setup_.self)
    return fail(Errc::invalid_argument,
                fmt::format("invalid remote rank {}: it must differ from the local rank and be less than {}",
                            peer, setup_.peers));
  bool receive = false;
  if (const Peer* known = find(peer)) {
    if (incarnation < known->incarnation || (incarnation == known->incarnation && !known->gone)) return {};
    receive = known->receive;
    drop_peer(peer);
  }
  auto entry = std::make_unique<Peer>();
  entry->id = peer;
  entry->generation = next_generation_++;
  entry->address = std::move(address);
  entry->incarnation = incarnation;
  entry->receive = receive;
  entry->payload_size = setup_.payload_size_max;
  entry->remote_payload_size = setup_.payload_size_max;
  peers_[peer] = std::move(entry);
  return {};
}

Incarnation Channels::incarnation(PeerId id) const {
  const Peer* const peer = find(id);
  return peer ? peer->incarnation : 0;
}

void Channels::drop_peer(PeerId id) {
  const auto found = peers_.find(id);
  if (found == peers_.end()) return;
  Peer& peer = *found->second;
  fail_sends(peer, &dropped_);
  const auto read = static_cast<std::size_t>(std::count_if(
      peer.held.begin(), peer.held.end(), [](const auto& arrival) { return !arrival.second.released; }));
  if (read > 0)
    retired_.push_back(
        {std::move(peer.mailbox), std::move(peer.mapped_buffers), read, std::move(peer.replaced_mailboxes)});
  if (peer.link) links_.erase(peer.link->id());
  peer.target.reset();
  peer.link.reset();
  peers_.erase(found);
}

Result<> Channels::open(PeerId id, bool receive) {
  Peer* const found = find(id);
  if (!found)
    return fail(Errc::invalid_argument, fmt::format("peer {} is unknown; call set_peer() first", id));
  Peer& peer = *found;
  if (peer.gone) return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}", id));
  GOSSAMER_TRY(check_memory());
  if (!peer.link) {
    GOSSAMER_TRY_ASSIGN(peer.link, fabric_.connect(peer.address));
    links_[peer.link->id()] = id;
    peer.resettable = setup_.reconnect_timeout > Duration::zero() && peer.link->can_reset();
    peer.hello_due = true;
  }
  if (receive) peer.receive = true;
  if (peer.receive) GOSSAMER_TRY(grant_mailbox(peer));
  send_pending(peer);
  return {};
}

std::size_t Channels::assigned_mailboxes() const {
  return static_cast<std::size_t>(
      std::ranges::count_if(peers_, [](const auto& peer) { return peer.second->mailbox != nullptr; }));
}

Result<> Channels::grant_mailbox(Peer& peer) {
  // The first mailbox, which the hello grants, always has the ordinary size.
  const bool is_first = !peer.mailbox && !peer.grant.revoked();
  if (peer.needs_larger_mailbox() && !is_first) return replace_small_mailbox(peer);
  if (peer.mailbox && !peer.grant.revoked()) return {};
  if (!peer.mailbox && !free_mailboxes_.empty() && peer.payload_size == setup_.payload_size_max) {
    peer.mailbox = std::move(free_mailboxes_.back());
    free_mailboxes_.pop_back();
  } else if (!peer.mailbox) {
    GOSSAMER_TRY_ASSIGN(peer.mailbox, allocate(slot_size(peer.payload_size) * setup_.window));
  }
  peer.receive = true;
  if (peer.grant.revoked()) {
    peer.grant.advance();
  } else {
    peer.hello_due = true;
    peer.hello_confirmed = false;
  }
  return {};
}

// A message takes half of the slots, because the credit for the previous one is still on its way back.
std::size_t Channels::payload_size_for(std::size_t message_size) const {
  const std::size_t slots = std::max<std::size_t>(setup_.window / 2, 1);
  const std::size_t size =
      std::min((message_size + slots - 1) / slots, setup_.mailbox_size_max / setup_.window);
  return std::max(size, setup_.payload_size_max);
}

void Channels::enlarge_mailbox(PeerId from, std::size_t payload_size) {
  Peer* const peer = find(from);
  if (!peer || payload_size <= std::max(peer->payload_size, peer->wanted_payload_size)) return;
  // With some room to spare, messages that grow slowly do not replace the mailbox every time.
  peer->wanted_payload_size =
      std::min(payload_size + payload_size / 4, setup_.mailbox_size_max / setup_.window);
  peer->ack_due = true;  // the sender confirms a revocation only once its payloads are acknowledged
}

std::size_t Channels::payload_size_to(PeerId to) const {
  const Peer* const peer = find(to);
  return peer ? peer->remote_payload_size : setup_.payload_size_max;
}

// Revokes the mailbox, and grants a larger one in a later call, once the sender has confirmed. It does not
// wait for the release of arrivals, which may belong to a round that starts only after the large message.
Result<> Channels::replace_small_mailbox(Peer& peer) {
  peer.receive = true;
  if (!peer.grant.revoked()) {
    if (peer.mailbox && peer.hello_confirmed) peer.grant.advance();
    return {};
  }
  if (!peer.grant.acknowledged || !peer.out_of_order.empty()) return {};
  GOSSAMER_TRY_ASSIGN(auto larger, allocate(slot_size(peer.wanted_payload_size) * setup_.window));
  if (!peer.held.empty()) peer.replaced_mailboxes.push_back(std::move(peer.mailbox));
  peer.mailbox = std::move(larger);
  peer.payload_size = peer.wanted_payload_size;
  peer.grant.advance();
  return {};
}

void Channels::set_active_senders(const std::set<PeerId>& senders) {
  const bool scarce = assigned_mailboxes() + senders.size() > setup_.mailboxes_max;
  awaiting_mailbox_.clear();
  for (auto& [id, peer] : peers_) {
    if (senders.contains(id)) {
      if (peer->grant.revoked()) awaiting_mailbox_.push_back(id);
    } else if (scarce && peer->mailbox && peer->hello_confirmed && !peer->grant.revoked()) {
      peer->receive = false;
      peer->grant.advance();
    }
  }
}

// Returns revoked mailboxes to the pool once they are unused, and grants them to active senders. The mailbox
// of a lost peer is never reused, because that peer might still write to it.
void Channels::reassign_mailboxes() {
  for (auto& [id, peer] : peers_) {
    if (!peer->mailbox || !peer->grant.revoked() || !peer->grant.acknowledged) continue;
    if (!peer->held.empty() || !peer->out_of_order.empty()) continue;
    free_mailboxes_.push_back(std::move(peer->mailbox));
    const bool has_other_size = peer->payload_size != setup_.payload_size_max;
    if (has_other_size || assigned_mailboxes() + free_mailboxes_.size() > setup_.mailboxes_max)
      free_mailboxes_.pop_back();
  }
  std::erase_if(awaiting_mailbox_, [&](PeerId id) {
    Peer* const peer = find(id);
    if (!peer || peer->gone || !peer->grant.revoked()) return true;
    return (peer->mailbox || assigned_mailboxes() < setup_.mailboxes_max) && grant_mailbox(*peer);
  });
}

// The time at which the current grant or revocation must be sent or retransmitted.
Time Channels::grant_deadline(const Peer& peer) const {
  const Peer::Grant& grant = peer.grant;
  if (grant.acknowledged || (grant.sent && !may_lose_messages(peer)))
    return Time{std::numeric_limits<std::int64_t>::max()};
  return grant.sent ? *grant.sent + retry_interval(grant.attempts - 1) : Time{};
}

void Channels::send_grant(Peer& peer) {
  Writer writer = begin_notification(NotificationKind::grant, setup_, peer.incarnation);
  writer.put(peer.grant.epoch);
  write_region(writer, peer.grant.revoked() ? RemoteRegion{} : peer.mailbox->remote());
  writer.put<std::uint64_t>(peer.payload_size);
  if (peer.link->notify(writer.view()) != Errc::ok) return;
  peer.grant.sent = clock_.now();
  ++peer.grant.attempts;
}

bool Channels::may_lose_messages(const Peer& peer) const { return !reliable_ || peer.resettable; }

bool Channels::has_credit(PeerId to) const {
  const auto found = peers_.find(to);
  if (found == peers_.end()) return false;
  const Peer& peer = *found->second;
  if (peer.gone || !peer.target || peer.remote_grant.revoked() ||
      peer.sent >= peer.remote_consumed + peer.slots)
    return false;
  // A retransmission that is still in flight would overwrite the next payload in its slot.
  return !may_lose_messages(peer) || peer.unacked.empty() ||
         peer.sent < peer.unacked.front().sequence - 1 + peer.slots;
}

std::size_t Channels::count_in_flight(const Peer& peer) {
  return static_cast<std::size_t>(std::ranges::count_if(peer.unacked, [](const Unacked& sent) {
    return !sent.zero_copy && (sent.in_flight || (sent.retained && !sent.awaits_ack));
  }));
}

bool Channels::busy(PeerId to) const {
  const Peer* const peer = find(to);
  return peer && count_in_flight(*peer) >= peer->pipeline_depth;
}

// Adapts the pipeline depth. A put completes one round trip after its last byte is sent. If it took little
// more than a round trip, the link was partly idle; if it took much longer, it was queued behind other puts.
void Channels::update_pipeline_depth(Peer& peer, Duration elapsed) {
  const Duration trip = peer.round_trip.value_or(Duration{});
  if (elapsed < 2 * trip && peer.pipeline_depth < kMaxPipelineDepth &&
      count_in_flight(peer) >= peer.pipeline_depth)
    ++peer.pipeline_depth;
  else if (elapsed > 4 * trip && peer.pipeline_depth > kMinPipelineDepth)
    --peer.pipeline_depth;
}

// True if an acknowledgement may have been lost: all payloads were delivered, but there is no credit or a
// zero-copy buffer is still pinned.
bool Channels::needs_probe(const Peer& peer) const {
  return !reliable_ && peer.sent > 0 && peer.unacked.empty() &&
         (peer.sent >= peer.remote_consumed + peer.slots || !peer.zero_copy_sends.empty());
}

bool Channels::is_enlarged(const Buffer& buffer) const {
  return buffer.region && buffer.region->memory().size > slot_size(setup_);
}

Result<SendBuffer> Channels::lease(std::size_t size) {
  size = std::max(size, setup_.payload_size_max);
  // If ordinary payloads occupied the enlarged buffers, more and more of the pool would be enlarged.
  const bool is_large = slot_size(size) > slot_size(setup_);
  const auto suitable = std::find_if(free_buffers_.rbegin(), free_buffers_.rend(), [&](std::uint32_t index) {
    return is_enlarged(*buffers_[index]) == is_large;
  });
  if (suitable != free_buffers_.rend()) {
    std::swap(*suitable, free_buffers_.back());
  } else if (buffers_.size() < setup_.send_buffers_max) {
    buffers_.push_back(std::make_unique<Buffer>());
    free_buffers_.push_back(static_cast<std::uint32_t>(buffers_.size() - 1));
  }
  if (free_buffers_.empty()) return fail(Errc::would_block, "");

  const std::uint32_t index = free_buffers_.back();
  Buffer& buffer = *buffers_[index];
  if (!buffer.region || buffer.region->memory().size < size) {
    GOSSAMER_TRY_ASSIGN(buffer.region, allocate(slot_size(size)));
  }
  free_buffers_.pop_back();
  buffer.pins = 1;
  return SendBuffer{index, bytes_of(*buffer.region).first(size)};
}

void Channels::return_buffer(SendBuffer buffer) { unpin(buffer.index); }

void Channels::unpin(std::uint32_t index) {
  Buffer& buffer = *buffers_[index];
  GOSSAMER_CHECK(buffer.pins > 0, "send buffer returned twice");
  if (--buffer.pins > 0) return;
  // Safe even if a receiver is still reading, because its mapping keeps the memory alive.
  if (std::exchange(buffer.tainted, false)) buffer.region.reset();
  free_buffers_.push_back(index);
}

void Channels::send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to,
                    bool last, std::optional<std::uint32_t> hop) {
  GOSSAMER_CHECK(header.used <= buffer.bytes.size(), "payload larger than its buffer");
  PayloadHeader full = header;
  full.magic = kPayloadMagic;
  full.version = kWireVersion;
  full.sender = setup_.self;
  full.incarnation = setup_.incarnation;
  full.checksum = setup_.checksum ? checksum_of(buffer.index, header.used).value_or(0) : 0;
  for (const PeerId id : to) {
    GOSSAMER_CHECK(has_credit(id), "send without credit");
    Peer& peer = *find(id);
    GOSSAMER_CHECK(header.used <= peer.remote_payload_size, "payload larger than its slot");
    full.sequence = ++peer.sent;
    if (full.sequence <= kPings && !peer.round_trip_valid) ping(peer, clock_.now().ns, false);
    sent_to_[id] += header.used;
    peer.newest = full;
    if (!peer.reconnection) peer.restart_pings(clock_.now());
    const bool zero_copy = can_zero_copy(peer, *buffers_[buffer.index], header.used);
    if (zero_copy) pin_zero_copy(peer, full.sequence, buffer.index);
    peer.unacked.push_back({.sequence = full.sequence,
                            .header = full,
                            .buffer = buffer.index,
                            .zero_copy = zero_copy,
                            .ready = clock_.now()});
    if (!zero_copy) peer.unacked.back().pending_hop = hop;
    ++buffers_[buffer.index]->pins;
    put(peer, peer.unacked.back());
  }
  if (last) unpin(buffer.index);
}

Result<std::uint32_t> Channels::checksum_of(std::uint32_t buffer, std::size_t size) const {
  return payload_checksum(bytes_of(*buffers_[buffer]->region).first(size));
}

// Starts the put for an unacknowledged payload. Returns false on failure; send_pending() retries.
bool Channels::put(Peer& peer, Unacked& sent) {
  if (peer.reconnection) return false;
  if (setup_.checksum && sent.header.checksum == 0) {
    const auto checksum = checksum_of(sent.buffer, sent.header.used);
    if (!checksum) return report_unreadable(peer, sent, checksum.error().message);
    sent.header.checksum = *checksum;
  }
  std::array<std::byte, kPayloadHeaderSize> header;
  store(sent.header, header);
  Put request{.source = buffers_[sent.buffer]->region.get(),
              .source_offset = 0,
              .size = sent.header.used,
              .target = peer.target.get(),
              .target_offset = (sent.sequence - 1) % peer.slots * peer.slot_size,
              .notification = header,
              .token = next_token_,
              .retransmission = sent.attempts > 0};
  Writer zero_copy;
  if (sent.zero_copy) {
    zero_copy = begin_notification(NotificationKind::zero_copy, setup_, peer.incarnation);
    zero_copy.bytes(header);
    zero_copy.put<std::uint64_t>(0);  // offset in the region
    write_region(zero_copy, request.source->remote());
    request = {.notification = zero_copy.view(), .token = next_token_};
  }
  if (request.size > 0 && clock_.now() < previous_hop_deadline(peer.id, sent)) return false;
  if (request.size > 0 && !puts_.empty()) {
    const Time from = earliest_start(sent);
    if (clock_.now() < from) return false;
    puts_.begin()->second.overtaken |= from > Time{};
  }
  const Errc status = peer.link->put(request);
  if (status == Errc::io) return report_unreadable(peer, sent, fabric_.description());
  if (status != Errc::ok) return false;  // would_block is retried; a lost link is reported by the fabric
  if (sent.zero_copy) zero_copy_bytes_sent_ += sent.header.used;
  puts_[next_token_++] = {.peer = peer.id,
                          .generation = peer.generation,
                          .sequence = sent.sequence,
                          .buffer = sent.buffer,
                          .size = request.size,
                          .round = sent.header.round,
                          .ready = sent.ready};
  sent.in_flight = true;
  sent.sent = clock_.now();
  if (!peer.sending_since && !sent.zero_copy) peer.sending_since = sent.sent;
  ++sent.attempts;
  ++buffers_[sent.buffer]->pins;
  sent.awaits_ack = reliable_ && peer.resettable;
  // Only the completion tells whether device memory could be read.
  if (!may_lose_messages(peer) && setup_.memory == MemoryKind::host) release_retained(sent);
  return true;
}

// Returns the time until which a put is held back while the oldest put is still in flight. A NIC shares its
// bandwidth among connections, so a payload of the next round would slow down an unfinished payload of the
// current round and delay its receiver. Peers would drift apart, and rounds would take up to twice as long.
//
// A put completes one round trip after its last byte is sent, so waiting does not pay off when the round trip
// dominates the transfer time. A put to a stopped peer never completes, so each put is waited for only once.
Time Channels::earliest_start(const Unacked& sent) const {
  if (!setup_.shares_rounds) return Time{};
  const PutInFlight& oldest = puts_.begin()->second;
  if (oldest.size == 0 || oldest.overtaken || oldest.round >= sent.header.round) return Time{};
  const Duration ahead = sent.ready - oldest.ready;
  const Peer* const receiver = find(oldest.peer);
  if (!receiver || !receiver->reachable()) return Time{};
  if (!receiver->round_trip || ahead / 4 < *receiver->round_trip) return Time{};
  return sent.ready + 8 * ahead;
}

// Returns the time until which `payload` is held back, unless the previous hop arrives first.
//
// A late peer already has its neighbours' payloads, so it can send several hops at once. They would share its
// NIC, and the first one, for which a neighbour is waiting, would arrive with the last. That neighbour would
// be late in turn, and all further rounds would take up to twice as long. On a socket, it is not enough that
// the put has completed, because another connection can overtake the bytes that the kernel still holds.
//
// Waiting costs a round trip, so it applies only if most of a much longer transfer is still to come.
Time Channels::previous_hop_deadline(PeerId to, const Unacked& payload) const {
  constexpr int kMinRoundTrips = 4;  // per transfer
  constexpr int kTimeoutFactor = 8;  // a transfer to a stopped peer never ends
  Time deadline;
  if (!payload.pending_hop || payload.attempts > 0) return deadline;
  for (const auto& [id, peer] : peers_) {
    if (id == to || !peer->reachable() || !peer->round_trip) continue;
    if (peer->hop_transfer_time <= kMinRoundTrips * *peer->round_trip) continue;
    Duration expected{};  // for `earlier` and the payloads before it
    for (const Unacked& earlier : peer->unacked) {
      expected += peer->hop_transfer_time;
      if (!payload.follows(earlier)) continue;
      const Duration head_start = payload.ready - earlier.sent.value_or(payload.ready);
      if (head_start < expected / 2) deadline = std::max(deadline, earlier.ready + kTimeoutFactor * expected);
    }
  }
  return deadline;
}

// Ends the wait for a payload of a hop, and updates the estimate of its link. As in TCP (RFC 6298), only
// payloads that arrive at their first attempt are timed, so that an outage does not pass for a slow transfer.
void Channels::hop_arrived(Peer& peer, Unacked& payload) {
  constexpr int kAveragedTransfers = 32;
  if (!std::exchange(payload.pending_hop, std::nullopt)) return;
  const Time now = clock_.now();
  const std::optional<Time> previous_arrival = std::exchange(peer.last_hop_arrival, now);
  if (payload.attempts != 1 || !payload.sent) return;
  const Duration elapsed = now - *std::max(payload.sent, previous_arrival);
  peer.timed_transfers = std::min(peer.timed_transfers + 1, kAveragedTransfers);
  peer.hop_transfer_time += (elapsed - peer.hop_transfer_time) / peer.timed_transfers;
}

// Reports once that a payload cannot be read from the local device. send_pending() retries, so the channel
// resumes if the device recovers.
bool Channels::report_unreadable(Peer& peer, Unacked& sent, std::string_view cause) {
  sent.sent = clock_.now();
  ++sent.attempts;
  if (!std::exchange(sent.unreadable, true))
    device_faults_.push_back(
        {setup_.self,
         {Errc::io, fmt::format("payload {} to peer {} cannot be read from the device: {}", sent.sequence,
                                peer.id, cause)}});
  return false;
}

void Channels::release_retained(Unacked& sent) {
  if (std::exchange(sent.retained, false)) unpin(sent.buffer);
}

void Channels::request(const Request& request) {
  const Peer* const peer = find(request.peer);
  // The peer may have restarted since open().
  if (!peer || peer->gone || !peer->link) return;
  Writer writer = begin_notification(NotificationKind::request, setup_, peer->incarnation);
  writer.put(request.bucket);
  writer.put(request.view);
  writer.put(request.round);
  (void)peer->link->notify(writer.view());
}

void Channels::release(const Arrival& arrival) {
  Peer* peer = find(arrival.from);
  if (!peer || !holds_arrival(*peer, arrival.bytes.address())) {
    // The peer was dropped or has restarted since the payload arrived.
    const auto retired = std::find_if(retired_.begin(), retired_.end(), [&](const Retired& item) {
      return holds_arrival(item, arrival.bytes.address());
    });
    if (retired != retired_.end() && --retired->held == 0) retired_.erase(retired);
    return;
  }
  const auto held = peer->held.find(arrival.header.sequence);
  GOSSAMER_CHECK(held != peer->held.end() && !held->second.released, "arrival released twice");
  held->second.released = true;
  if (MappedBuffer* const from = held->second.from) {
    --from->held;
    evict_mappings(*peer);
    // All reads of the payload must finish before the sender may reuse the buffer.
    std::atomic_thread_fence(std::memory_order_release);
  }
  while (!peer->held.empty() && peer->held.begin()->second.released) {
    peer->consumed = peer->held.begin()->first;
    peer->held.erase(peer->held.begin());
    peer->ack_due = true;
  }
  if (peer->held.empty()) peer->replaced_mailboxes.clear();
  send_pending(*peer);
}

bool Channels::mailbox_full(PeerId from) const {
  const Peer* const peer = find(from);
  return peer && peer->received >= peer->consumed + setup_.window;
}

void Channels::send_hello(Peer& peer) {
  Writer writer = begin_notification(NotificationKind::hello, setup_, peer.incarnation);
  writer.put(setup_.run);
  writer.put<std::uint64_t>(setup_.payload_size_max);
  writer.put<std::uint32_t>((peer.slots > 0 ? 1u : 0u) | (peer.hello_confirmed ? 2u : 0u));
  writer.put<std::uint32_t>(peer.mailbox ? setup_.window : 0);
  writer.put<std::uint64_t>(peer.mailbox ? slot_size(setup_) : 0);
  write_region(writer, peer.mailbox ? peer.mailbox->remote() : RemoteRegion{});
  GOSSAMER_CHECK(writer.view().size() <= kNotificationSizeMax, "hello exceeds the maximum notification size");
  if (peer.link->notify(writer.view()) == Errc::ok) {
    peer.hello_due = false;
    peer.hello_sent = clock_.now();
    if (peer.mailbox && !peer.granted) peer.granted = peer.hello_sent;
  }
}

// Sends a best-effort ping or reply. `time` is in nanoseconds on the initiator's clock.
void Channels::ping(Peer& peer, std::int64_t time, bool is_reply) {
  Writer writer = begin_notification(NotificationKind::ping, setup_, peer.incarnation);
  writer.put(time);
  writer.put<std::uint32_t>(is_reply);
  if (peer.link) (void)peer.link->notify(writer.view());
}

void Channels::acknowledge(Peer& peer) {
  Writer writer = begin_notification(NotificationKind::ack, setup_, peer.incarnation);
  writer.put(peer.received);
  writer.put(peer.consumed);
  if (peer.link->notify(writer.view()) == Errc::ok) peer.ack_due = false;
}

// Zero-copy may pin at most half of the send buffers, so that slow readers cannot block sends to other peers.
// The other half is reserved for copies, which complete quickly.
bool Channels::can_zero_copy(const Peer& peer, const Buffer& buffer, std::size_t size) const {
  return setup_.memory == MemoryKind::host && size >= setup_.zero_copy_min_bytes && size > 0 &&
         !peer.copy_only && peer.target->mapped() && !is_enlarged(buffer) &&
         (buffer.zero_copy_readers > 0 || zero_copy_buffers_ < setup_.send_buffers_max / 2);
}

void Channels::pin_zero_copy(Peer& peer, Sequence sequence, std::uint32_t index) {
  Buffer& buffer = *buffers_[index];
  ++buffer.pins;
  if (buffer.zero_copy_readers++ == 0) ++zero_copy_buffers_;
  peer.zero_copy_sends.emplace_back(sequence, index);
}

void Channels::unpin_zero_copy(std::uint32_t index) {
  if (--buffers_[index]->zero_copy_readers == 0) --zero_copy_buffers_;
  unpin(index);
}

// Unpins the zero-copy buffers of all payloads that the peer has released.
void Channels::unpin_zero_copy(Peer& peer, Sequence consumed) {
  for (; !peer.zero_copy_sends.empty() && peer.zero_copy_sends.front().first <= consumed;
       peer.zero_copy_sends.pop_front())
    unpin_zero_copy(peer.zero_copy_sends.front().second);
}

Traffic Channels::traffic() const {
  Traffic traffic = fabric_.traffic();
  traffic.bytes_sent += zero_copy_bytes_sent_ - traffic_at_reset_.bytes_sent;
  traffic.bytes_received += zero_copy_bytes_received_ - traffic_at_reset_.bytes_received;
  return traffic;
}

void Channels::reset_traffic() {
  traffic_at_reset_ = {};
  traffic_at_reset_ = traffic();
  sent_to_.clear();
}

// A put over a socket completes once the kernel has its bytes, so there the acknowledgement marks the
// arrival.
void Channels::count_sending_time(Peer& peer) {
  if (!peer.sending_since) return;
  const Time now = clock_.now();
  peer.sending_time += now - *peer.sending_since;
  const auto is_on_its_way = [](const Unacked& sent) { return sent.in_flight || sent.awaits_ack; };
  if (std::ranges::any_of(peer.unacked, is_on_its_way))
    peer.sending_since = now;
  else
    peer.sending_since.reset();
}

std::map<PeerId, Duration> Channels::sending_times() const {
  std::map<PeerId, Duration> times;
  for (const auto& [id, peer] : peers_)
    if (peer->sending_time > Duration::zero()) times[id] = peer->sending_time;
  return times;
}

bool Channels::is_sending_to(PeerId to) const {
  const Peer* const peer = find(to);
  return peer && peer->reachable() && peer->sending_since;
}

Duration Channels::round_trip(PeerId to) const {
  const Peer* const peer = find(to);
  return peer ? peer->round_trip.value_or(Duration{}) : Duration{};
}

std::uint64_t Channels::unacknowledged_bytes(PeerId to, std::uint32_t bucket) const {
  const Peer* const peer = find(to);
  if (!peer) return 0;
  std::uint64_t bytes = 0;
  for (const Unacked& sent : peer->unacked)
    if (sent.header.bucket == bucket) bytes += sent.header.used;
  return bytes;
}

// Exponential backoff, because retransmissions and their acknowledgements alone could saturate a slow link.
Duration Channels::retry_interval(unsigned repeated) const {
  constexpr Duration kMaxInterval = std::chrono::seconds(10);
  return std::min(setup_.resend_after * (1 << std::min(repeated, 16u)),
                  std::max(kMaxInterval, setup_.resend_after));
}

// Sends all pending control messages, payloads and retransmissions to a peer.
void Channels::send_pending(Peer& peer) {
  if (!peer.link || peer.gone || peer.link_down()) return;
  const Time now = clock_.now();
  if (now >= ping_deadline(peer)) {
    ping(peer, now.ns, false);
    peer.pinged = now;
    ++peer.pings;
  }
  // Retransmit the hello until it is confirmed. It may be lost, or arrive before the peer's set_peer() call.
  if (!peer.hello_confirmed && peer.hello_sent && now - *peer.hello_sent >= retry_interval(peer.hellos)) {
    peer.hello_due = true;
    ++peer.hellos;
  }
  if (peer.hello_due) send_hello(peer);
  if (peer.ack_due) acknowledge(peer);
  if (now >= grant_deadline(peer)) send_grant(peer);
  if (peer.grant_ack_due()) {
    if (peer.remote_grant.revoked()) peer.target.reset();
    Writer writer = begin_notification(NotificationKind::grant_ack, setup_, peer.incarnation);
    writer.put(peer.remote_grant.epoch);
    peer.remote_grant.acknowledged = peer.link->notify(writer.view()) == Errc::ok;
  }
  while (!peer.declined.empty()) {
    Writer writer = begin_notification(NotificationKind::declined, setup_, peer.incarnation);
    writer.put(*peer.declined.begin());
    if (peer.link->notify(writer.view()) != Errc::ok) break;
    peer.declined.erase(peer.declined.begin());
  }
  for (Unacked& sent : peer.unacked) {
    if (sent.in_flight || !sent.retained || sent.awaits_ack) continue;
    if (!sent.sent || now - *sent.sent >= retry_interval(sent.attempts - 1))
      if (!put(peer, sent)) break;
  }
  // The probe repeats the header of the latest payload. The peer detects the duplicate and acknowledges it
  // again.
  if (needs_probe(peer) && now - peer.probed >= retry_interval(peer.probes)) {
    std::array<std::byte, kPayloadHeaderSize> notification;
    store(peer.newest, notification);
    if (peer.link->notify(notification) == Errc::ok) {
      peer.probed = now;
      ++peer.probes;
    }
  }
}

void Channels::poll(TransportEvents* events) {
  events->deliveries.insert(events->deliveries.end(), dropped_.begin(), dropped_.end());
  dropped_.clear();
  const std::size_t payload_events = events->arrivals.size() + events->deliveries.size();
  fabric_events_.clear();
  fabric_.poll(&fabric_events_);
  for (const Completion& completion : fabric_events_.completions) {
    const auto found = puts_.find(completion.token);
    if (found == puts_.end()) continue;  // started by an earlier Channels on this fabric
    const PutInFlight put = found->second;
    puts_.erase(found);
    unpin(put.buffer);
    Peer* peer = find(put.peer);
    if (!peer || peer->generation != put.generation) continue;  // the peer was dropped
    if (put.size > 0) update_pipeline_depth(*peer, clock_.now() - put.ready);
    for (Unacked& sent : peer->unacked) {
      if (sent.sequence != put.sequence) continue;
      sent.in_flight = false;
      if (completion.status != Errc::ok)
        sent.awaits_ack = false;
      else if (!sent.awaits_ack)
        hop_arrived(*peer, sent);
      if (completion.status == Errc::io)
        report_unreadable(*peer, sent, fabric_.description());
      else if (!may_lose_messages(*peer) && setup_.memory != MemoryKind::host)
        release_retained(sent);
    }
    drop_acknowledged(*peer);
  }
  for (const Notification& notification : fabric_events_.notifications)
    on_notification(notification.bytes(), events);
  if (fabric_events_.moved_data || events->arrivals.size() + events->deliveries.size() > payload_events)
    last_moved_ = clock_.now();
  for (const std::uint32_t link : fabric_events_.down)
    if (const auto found = links_.find(link); found != links_.end())
      if (Peer* peer = find(found->second)) on_link_down(*peer, events);
  if (shares_mailboxes()) reassign_mailboxes();
  for (auto& [id, peer] : peers_) {
    if (peer->reconnection && !peer->gone) reconnect(*peer, events);
    if (peer->needs_larger_mailbox() && peer->receive && !peer->gone)
      if (const Result<> replaced = replace_small_mailbox(*peer); !replaced)
        events->faults.push_back({setup_.self, replaced.error()});
    count_sending_time(*peer);
    send_pending(*peer);
  }
  events->faults.insert(events->faults.end(), device_faults_.begin(), device_faults_.end());
  device_faults_.clear();
}

void Channels::drop_acknowledged(Peer& peer) {
  std::erase_if(peer.unacked, [&](Unacked& sent) {
    if (sent.sequence > peer.remote_received) return false;
    hop_arrived(peer, sent);
    release_retained(sent);
    return !sent.in_flight;
  });
}

// Reports all unacknowledged payloads as peer_gone.
void Channels::fail_sends(Peer& peer, std::vector<Delivery>* deliveries) {
  for (Unacked& sent : peer.unacked) {
    release_retained(sent);
    if (sent.sequence > peer.remote_received)
      deliveries->push_back({peer.id, sent.sequence, Errc::peer_gone});
  }
  peer.unacked.clear();
  // The peer's process may still be reading its zero-copy buffers, even though it is disconnected.
  for (const auto& [sequence, buffer] : peer.zero_copy_sends) {
    buffers_[buffer]->tainted = true;
    unpin_zero_copy(buffer);
  }
  peer.zero_copy_sends.clear();
}

bool Channels::drained() const {
  for (const auto& [id, peer] : peers_) {
    if (peer->gone || peer->departed || peer->excluded || !peer->link) continue;
    if (peer->remote_received < peer->sent || peer->ack_due || peer->hello_due) return false;
    if (!peer->unacked.empty()) return false;
  }
  return true;
}

Time Channels::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  for (const auto& [id, peer] : peers_) {
    if (peer->gone || !peer->link) continue;
    next = std::min(next, peer->link_down() ? peer->reconnection->attempt_at : ping_deadline(*peer));
    if (peer->link_down()) continue;
    if (peer->hello_due) next = std::min(next, clock_.now() + std::chrono::milliseconds(1));
    if (!peer->hello_confirmed && peer->hello_sent)
      next = std::min(next, *peer->hello_sent + retry_interval(peer->hellos));
    if (!peer->grant.acknowledged)
      next = std::min(next, std::max(grant_deadline(*peer), clock_.now() + std::chrono::milliseconds(1)));
    if (peer->ack_due || peer->grant_ack_due() || !peer->declined.empty())
      next = std::min(next, clock_.now() + std::chrono::milliseconds(1));
    for (const Unacked& sent : peer->unacked) {
      if (sent.in_flight || !sent.retained || sent.awaits_ack || peer->reconnection) continue;
      Time due = clock_.now() + std::chrono::milliseconds(1);
      if (sent.sent) {
        due = *sent.sent + retry_interval(sent.attempts - 1);
      } else if (!sent.zero_copy) {
        due = std::max(due, previous_hop_deadline(id, sent));
        if (!puts_.empty()) due = std::max(due, earliest_start(sent));
      }
      next = std::min(next, due);
    }
    if (needs_probe(*peer)) next = std::min(next, peer->probed + retry_interval(peer->probes));
  }
  return next;
}

}  // namespace gossamer
