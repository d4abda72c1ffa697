// Channels connects the classes of this directory. It forwards calls and incoming notifications to them, and
// decides in which order they send.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/check.h"
#include "transports/channel.h"
#include "transports/channel/handshake.h"
#include "transports/channel/link_monitor.h"
#include "transports/channel/mailbox_pool.h"
#include "transports/channel/notifications.h"
#include "transports/channel/pacer.h"
#include "transports/channel/receiver.h"
#include "transports/channel/send_buffer_pool.h"
#include "transports/channel/sender.h"

namespace gossamer {

Channels::Channels(ChannelsSetup setup, Fabric& fabric, const Clock& clock)
    : setup_(setup),
      environment_(std::make_unique<channel::Environment>(
          channel::Environment{setup_, fabric, clock, fabric.limits().reliable})),
      peers_(std::make_unique<channel::PeerTable>()),
      buffers_(std::make_unique<channel::SendBufferPool>(*environment_)),
      mailboxes_(std::make_unique<channel::MailboxPool>(*environment_, *peers_)),
      pacer_(std::make_unique<channel::Pacer>(*environment_, *peers_)),
      sender_(std::make_unique<channel::Sender>(*environment_, *peers_, *buffers_, *pacer_)),
      receiver_(std::make_unique<channel::Receiver>(*environment_, *peers_)),
      link_monitor_(std::make_unique<channel::LinkMonitor>(*environment_, *peers_, *sender_)),
      handshake_(std::make_unique<channel::Handshake>(*environment_, *peers_, *link_monitor_)) {
  GOSSAMER_CHECK(setup_.window >= 1 && setup_.window <= channel::kMaxWindow, "window out of range");
  GOSSAMER_CHECK(setup_.self < setup_.peers, "rank out of range");
}

// A send buffer must outlive the puts that read from it.
Channels::~Channels() {
  peers_->close_links();
  sender_->wait_for_aborted_puts();
}

Result<> Channels::reserve(std::size_t mailboxes, std::size_t send_buffers) {
  GOSSAMER_TRY(mailboxes_->reserve(mailboxes));
  return buffers_->reserve(send_buffers);
}

Result<> Channels::set_peer(PeerId id, std::string address, Incarnation incarnation) {
  if (id >= setup_.peers || id == setup_.self)
    return fail(Errc::invalid_argument,
                fmt::format("invalid remote rank {}: it must differ from the local rank and be less than {}",
                            id, setup_.peers));
  bool wants_mailbox = false;
  if (const channel::Peer* const known = peers_->find(id)) {
    if (incarnation < known->incarnation || (incarnation == known->incarnation && !known->gone)) return {};
    wants_mailbox = known->mailbox.is_wanted;
    drop_peer(id);
  }
  channel::Peer& peer = peers_->add(id);
  peer.address = std::move(address);
  peer.incarnation = incarnation;
  peer.mailbox.is_wanted = wants_mailbox;
  peer.mailbox.payload_size = setup_.payload_size_max;
  peer.remote_mailbox.payload_size = setup_.payload_size_max;
  return {};
}

Result<> Channels::register_if_new(PeerId id) const {
  if (!setup_.register_peer || id >= setup_.peers || id == setup_.self || peers_->find(id)) return {};
  return setup_.register_peer(id);
}

Incarnation Channels::incarnation(PeerId id) const {
  if (!register_if_new(id)) return 0;
  const channel::Peer* const peer = peers_->find(id);
  return peer ? peer->incarnation : 0;
}

void Channels::drop_peer(PeerId id) {
  channel::Peer* const peer = peers_->find(id);
  if (!peer) return;
  sender_->fail_sends(*peer, &dropped_);
  receiver_->retire(*peer);
  peers_->remove(*peer);
}

void Channels::stop_reconnecting(PeerId id, Incarnation incarnation) {
  channel::Peer* const peer = peers_->find(id);
  if (peer && peer->incarnation <= incarnation) peer->departed = true;
}

void Channels::set_excluded(PeerId id, bool excluded) {
  if (channel::Peer* const peer = peers_->find(id)) peer->excluded = excluded;
}

std::vector<Outage> Channels::take_outages() { return link_monitor_->take_outages(); }

bool Channels::has_outages() const { return link_monitor_->has_outages(); }

Result<> Channels::open(PeerId id, bool receive) {
  GOSSAMER_TRY(register_if_new(id));
  channel::Peer* const peer = peers_->find(id);
  if (!peer)
    return fail(Errc::invalid_argument, fmt::format("peer {} is unknown; call set_peer() first", id));
  if (peer->gone) return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}", id));
  GOSSAMER_TRY(environment_->check_memory());
  if (!peer->link) {
    GOSSAMER_TRY(link_monitor_->connect(*peer));
    peer->hello.due = true;
  }
  if (receive) peer->mailbox.is_wanted = true;
  if (peer->mailbox.is_wanted) GOSSAMER_TRY(mailboxes_->grant(*peer));
  send_pending(*peer);
  return {};
}

void Channels::set_active_senders(const std::set<PeerId>& senders) {
  mailboxes_->set_active_senders(senders);
}

std::size_t Channels::payload_size_for(std::size_t message_size) const {
  return mailboxes_->payload_size_for(message_size);
}

void Channels::enlarge_mailbox(PeerId from, std::size_t payload_size) {
  if (!register_if_new(from)) return;  // open() reports that
  if (channel::Peer* const peer = peers_->find(from)) mailboxes_->enlarge_mailbox(*peer, payload_size);
}

std::size_t Channels::payload_size_to(PeerId to) const {
  const channel::Peer* const peer = peers_->find(to);
  return peer ? peer->remote_mailbox.payload_size : setup_.payload_size_max;
}

bool Channels::has_credit(PeerId to) const {
  const channel::Peer* const peer = peers_->find(to);
  return peer && sender_->has_credit(*peer);
}

bool Channels::busy(PeerId to) const {
  const channel::Peer* const peer = peers_->find(to);
  return peer && channel::Pacer::is_saturated(*peer);
}

Result<SendBuffer> Channels::lease(std::size_t size) { return buffers_->lease(size); }

void Channels::return_buffer(SendBuffer buffer) { buffers_->unpin(buffer.index); }

void Channels::send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to,
                    bool last, std::optional<std::uint32_t> hop) {
  sender_->send(buffer, header, to, hop);
  if (last) buffers_->unpin(buffer.index);
}

bool Channels::mailbox_full(PeerId from) const {
  const channel::Peer* const peer = peers_->find(from);
  return peer && peer->incoming.received >= peer->incoming.consumed + setup_.window;
}

void Channels::request(const Request& request) {
  const channel::Peer* const peer = peers_->find(request.peer);
  // The peer may have restarted since open().
  if (!peer || peer->gone || !peer->link) return;
  Writer writer = channel::begin_notification(channel::NotificationKind::request, setup_, peer->incarnation);
  writer.put(request.bucket);
  writer.put(request.view);
  writer.put(request.round);
  (void)peer->link->notify(writer.view());
}

void Channels::release(const Arrival& arrival) {
  if (channel::Peer* const peer = receiver_->release(arrival)) send_pending(*peer);
}

// Sends all control messages, payloads and retransmissions that are due for a peer.
void Channels::send_pending(channel::Peer& peer) {
  if (!peer.link || peer.gone || peer.link_down()) return;
  const Time now = environment_->clock.now();
  link_monitor_->send_pending(peer, now);
  handshake_->send_hello(peer, now);
  receiver_->send_ack(peer);
  mailboxes_->send_pending(peer, now);
  handshake_->send_grant_ack(peer);
  receiver_->send_declined(peer);
  sender_->send_pending(peer, now);
}

Time Channels::next_deadline(const channel::Peer& peer) const {
  if (peer.gone || !peer.link) return channel::kNoDeadline;
  const Time of_link = link_monitor_->next_deadline(peer);
  if (peer.link_down()) return of_link;
  return std::min({of_link, handshake_->next_deadline(peer), mailboxes_->next_deadline(peer),
                   receiver_->next_deadline(peer), sender_->next_deadline(peer)});
}

Time Channels::next_deadline() const {
  Time next = channel::kNoDeadline;
  for (const auto& [id, peer] : peers_->active()) next = std::min(next, next_deadline(*peer));
  return next;
}

// Whether poll() has nothing to do for the peer until a call or a message concerns it.
bool Channels::is_idle(const channel::Peer& peer) const {
  return !peer.reconnection && !peer.mailbox.is_too_small() && !peer.pacing.sending_since &&
         peer.outgoing.unacked.empty() && next_deadline(peer) == channel::kNoDeadline;
}

void Channels::poll(TransportEvents* events) {
  events->deliveries.insert(events->deliveries.end(), dropped_.begin(), dropped_.end());
  dropped_.clear();
  poll_fabric(events);
  if (shares_mailboxes()) mailboxes_->reassign();
  Duration longest_sending{};  // these intervals all end now, so the longest contains the others
  for (const auto& [id, peer] : peers_->active()) {
    if (peer->reconnection && !peer->gone) link_monitor_->reconnect(*peer, events);
    if (peer->mailbox.is_too_small() && peer->mailbox.is_wanted && !peer->gone) {
      const Result<> replaced = mailboxes_->replace_small_mailbox(*peer);
      if (!replaced) events->faults.push_back({setup_.self, replaced.error()});
    }
    longest_sending = std::max(longest_sending, pacer_->count_sending_time(*peer));
    send_pending(*peer);
  }
  peers_->deactivate_if([this](const channel::Peer& peer) { return is_idle(peer); });
  sending_time_ += longest_sending;
  sender_->take_device_faults(&events->faults);
}

// Handles the fabric's completions, notifications and link failures, in this order.
void Channels::poll_fabric(TransportEvents* events) {
  const auto count_payload_events = [events] { return events->arrivals.size() + events->deliveries.size(); };
  const std::size_t events_before = count_payload_events();
  fabric_events_.clear();
  environment_->fabric.poll(&fabric_events_);
  for (const Completion& completion : fabric_events_.completions) sender_->on_completion(completion);
  for (const Notification& notification : fabric_events_.notifications)
    on_notification(notification.bytes(), events);
  if (fabric_events_.moved_data || count_payload_events() > events_before)
    last_moved_ = environment_->clock.now();
  for (const std::uint32_t link : fabric_events_.down)
    if (channel::Peer* const peer = peers_->find_by_link(link)) link_monitor_->on_link_down(*peer, events);
}

// A notification is either the header of a payload that is now in a mailbox, or a control notification.
void Channels::on_notification(std::span<const std::byte> notification, TransportEvents* events) {
  const auto reject = [&](PeerId sender, Errc code, std::string text) {
    environment_->report_fault(sender, code, std::move(text), events);
  };
  Reader reader(notification);
  const auto magic = reader.get<std::uint32_t>();
  if (magic == kPayloadMagic) {
    const auto header = load_payload_header(notification);
    if (!header) return reject(setup_.self, header.error().code, header.error().message);
    if (channel::Peer* const peer = receiver_->on_payload(*header, events)) deliver_arrivals(*peer, events);
    return;
  }

  const auto version = reader.get<std::uint16_t>();
  channel::Prefix prefix;
  prefix.kind = reader.get<channel::NotificationKind>();
  prefix.sender = reader.get<PeerId>();
  if (!reader.ok() || magic != channel::kControlMagic)
    return reject(setup_.self, Errc::corrupt,
                  fmt::format("received a notification of {} bytes without a valid Gossamer header",
                              notification.size()));
  if (version != kWireVersion)
    return reject(prefix.sender, Errc::version,
                  fmt::format("received a notification with wire version {}, expected {}; run the same "
                              "Gossamer version on all peers",
                              version, kWireVersion));
  prefix.incarnation = reader.get<Incarnation>();
  prefix.to = reader.get<Incarnation>();
  if (!reader.ok())
    return reject(prefix.sender, Errc::corrupt,
                  fmt::format("peer {} sent a malformed notification", prefix.sender));
  on_control(prefix, reader, events);
}

void Channels::on_control(const channel::Prefix& prefix, Reader& reader, TransportEvents* events) {
  using Kind = channel::NotificationKind;
  // Only a hello may come from another incarnation. Messages from a lost peer are ignored, because all sends
  // to it were already reported as peer_gone.
  channel::Peer* const peer = peers_->find(prefix.sender);
  const bool is_current =
      peer && !peer->gone && prefix.incarnation == peer->incarnation && prefix.to == setup_.incarnation;
  switch (prefix.kind) {
    case Kind::hello: return on_hello(prefix, reader, events);
    case Kind::zero_copy: return on_zero_copy(prefix, reader, events);
    case Kind::ack:
      if (is_current) sender_->on_ack(*peer, reader, events);
      return;
    case Kind::declined:
      if (is_current && sender_->on_declined(*peer, reader, events)) send_pending(*peer);
      return;
    case Kind::request:
      if (is_current) on_request(peer->id, reader, events);
      return;
    case Kind::grant:
      if (is_current) handshake_->on_grant(*peer, reader, events);
      return;
    case Kind::grant_ack:
      if (is_current) mailboxes_->on_grant_ack(*peer, reader, events);
      return;
    case Kind::ping:
      if (is_current) link_monitor_->on_ping(*peer, reader, events);
      return;
  }
  environment_->report_fault(
      prefix.sender, Errc::corrupt,
      fmt::format("received a notification of unknown kind {}", static_cast<int>(prefix.kind)), events);
}

void Channels::on_hello(const channel::Prefix& prefix, Reader& reader, TransportEvents* events) {
  if (const Result<> registered = register_if_new(prefix.sender); !registered)
    return environment_->report_fault(prefix.sender, registered.error().code, registered.error().message,
                                      events);
  channel::Hello hello;
  channel::Peer* const peer = handshake_->check_hello(prefix, reader, &hello, events);
  if (!peer) return;
  if (!peer->link) {
    const Result<> opened = open(peer->id, /*receive=*/false);
    if (!opened)
      return environment_->report_fault(peer->id, opened.error().code, opened.error().message, events);
  }
  if (handshake_->accept_hello(*peer, hello, events)) send_pending(*peer);
}

void Channels::on_zero_copy(const channel::Prefix& prefix, Reader& reader, TransportEvents* events) {
  const auto [peer, is_stored] = receiver_->on_zero_copy(prefix, reader, events);
  if (!peer) return;
  if (is_stored) {
    deliver_arrivals(*peer, events);
  } else {
    send_pending(*peer);  // asks for a copy
  }
}

void Channels::on_request(PeerId sender, Reader& reader, TransportEvents* events) {
  Request request{.peer = sender};
  request.bucket = reader.get<std::uint32_t>();
  request.view = reader.get<std::uint32_t>();
  request.round = reader.get<Round>();
  if (!reader.ok())
    return environment_->report_fault(sender, Errc::corrupt,
                                      fmt::format("peer {} sent a malformed request", sender), events);
  events->requests.push_back(request);
}

// Reports the payloads that are next in sequence. A corrupt one becomes a Fault, and frees its slot.
void Channels::deliver_arrivals(channel::Peer& peer, TransportEvents* events) {
  while (const std::optional<Arrival> arrival = receiver_->take_next(peer)) {
    if (std::optional<Fault> fault = receiver_->verify_checksum(*arrival)) {
      events->faults.push_back(std::move(*fault));
      release(*arrival);
    } else {
      events->arrivals.push_back(*arrival);
    }
  }
}

bool Channels::must_poll_for_sends() const {
  if (!environment_->fabric.limits().puts_need_polling) return false;
  if (sender_->has_puts_in_flight()) return true;
  for (const auto& [id, peer] : *peers_)
    if (std::ranges::any_of(peer->outgoing.unacked, &channel::Unacked::awaits_put)) return true;
  return false;
}

bool Channels::drained() const {
  for (const auto& [id, peer] : *peers_) {
    if (peer->gone || peer->departed || peer->excluded || !peer->link) continue;
    if (peer->outgoing.received < peer->outgoing.sent || !peer->outgoing.unacked.empty()) return false;
    if (peer->incoming.ack_due || peer->hello.due) return false;
  }
  return true;
}

Traffic Channels::traffic() const {
  Traffic traffic = environment_->fabric.traffic();
  traffic.bytes_sent += sender_->zero_copy_bytes() - traffic_at_reset_.bytes_sent;
  traffic.bytes_received += receiver_->zero_copy_bytes() - traffic_at_reset_.bytes_received;
  return traffic;
}

const std::map<PeerId, std::uint64_t>& Channels::sent_to() const { return sender_->sent_to(); }

void Channels::reset_traffic() {
  traffic_at_reset_ = {};  // so that traffic() returns the totals
  traffic_at_reset_ = traffic();
  sender_->reset_sent_to();
}

std::map<PeerId, Duration> Channels::sending_times() const {
  std::map<PeerId, Duration> times;
  for (const auto& [id, peer] : *peers_)
    if (peer->pacing.sending_time > Duration::zero()) times[id] = peer->pacing.sending_time;
  return times;
}

bool Channels::is_sending_to(PeerId to) const {
  const channel::Peer* const peer = peers_->find(to);
  if (!peer || !peer->reachable()) return false;
  const auto is_held_back = [](const channel::Unacked& each) {
    return !each.zero_copy && each.attempts == 0;
  };
  return peer->pacing.sending_since || std::ranges::any_of(peer->outgoing.unacked, is_held_back);
}

Duration Channels::round_trip(PeerId to) const {
  const channel::Peer* const peer = peers_->find(to);
  if (!peer) return Duration{};
  return peer->round_trip.value_or(Duration{});
}

std::uint64_t Channels::unacknowledged_bytes(PeerId to, std::uint32_t bucket) const {
  const channel::Peer* const peer = peers_->find(to);
  if (!peer) return 0;
  std::uint64_t bytes = 0;
  for (const channel::Unacked& payload : peer->outgoing.unacked)
    if (payload.header.bucket == bucket) bytes += payload.header.used;
  return bytes;
}

}  // namespace gossamer
