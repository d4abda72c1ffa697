#include "transports/channel/link_monitor.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "transports/channel/receiver.h"

namespace gossamer::channel {
namespace {

// The pause before the next attempt to reconnect, which doubles with every failed one.
Duration reconnect_delay(unsigned attempts) {
  constexpr Duration kFirstDelay = std::chrono::milliseconds(20);
  constexpr Duration kMaxDelay = std::chrono::seconds(1);
  constexpr unsigned kMaxDoublings = 16;
  return std::min(kFirstDelay * (1 << std::min(attempts, kMaxDoublings)), kMaxDelay);
}

}  // namespace

Result<> LinkMonitor::connect(Peer& peer) {
  GOSSAMER_TRY_ASSIGN(auto link, environment_.fabric.connect(peer.address));
  peers_.set_link(peer, std::move(link));
  peer.resettable = environment_.setup.reconnect_timeout > Duration::zero() && peer.link->can_reset();
  return {};
}

void LinkMonitor::mark_lost(Peer& peer, TransportEvents* events) {
  if (peer.gone) return;
  peer.gone = true;
  sender_.fail_sends(peer, &events->deliveries);
  Receiver::discard_out_of_order(peer);
  events->gone.push_back(peer.id);
}

std::vector<Outage> LinkMonitor::take_outages() {
  has_outages_ = false;
  return std::exchange(outages_, {});
}

void LinkMonitor::report_outage(const Peer& peer, bool restored) {
  const Reconnection& reconnection = *peer.reconnection;
  outages_.push_back({.peer = peer.id,
                      .incarnation = peer.incarnation,
                      .restored = restored,
                      .duration = environment_.clock.now() - reconnection.since,
                      .cause = restored ? reconnection.cause : environment_.fabric.last_error()});
  has_outages_ = true;
}

void LinkMonitor::end_outage(Peer& peer) {
  report_outage(peer, /*restored=*/true);
  peer.reconnection.reset();
  peer.incoming.ack_due = true;  // the last acknowledgement may have been lost with the link
  peer.restart_pings(environment_.clock.now());
}

// Elapsed time alone does not show that a peer is unreachable, because a busy process does not poll. Several
// attempts must have failed before a peer is given up. One is enough to report an outage that may still end.
bool LinkMonitor::has_timed_out(const Reconnection& reconnection, Time now) const {
  constexpr unsigned kAttemptsBeforeGivingUp = 8;
  const unsigned min_attempts = environment_.setup.keeps_reconnecting ? 1 : kAttemptsBeforeGivingUp;
  return reconnection.attempts >= min_attempts &&
         now - reconnection.since >= environment_.setup.reconnect_timeout;
}

// Keeps the broken link and its target until they are replaced, so that credits remain valid.
void LinkMonitor::on_link_down(Peer& peer, TransportEvents* events) {
  if (!peer.resettable || peer.gone) return mark_lost(peer, events);
  if (peer.link_down()) return;
  const Time now = environment_.clock.now();
  if (!peer.reconnection)
    peer.reconnection = Reconnection{.since = now, .cause = environment_.fabric.last_error()};
  Reconnection& reconnection = *peer.reconnection;
  if (!reconnection.timed_out && has_timed_out(reconnection, now)) {
    reconnection.timed_out = true;
    report_outage(peer, /*restored=*/false);
  }
  if (reconnection.timed_out && !environment_.setup.keeps_reconnecting) {
    peer.reconnection.reset();
    return mark_lost(peer, events);
  }
  reconnection.connected = false;
  reconnection.attempt_at = now + reconnect_delay(reconnection.attempts);
  Sender::prepare_retransmission(peer);
}

void LinkMonitor::reconnect(Peer& peer, TransportEvents* events) {
  if (peer.departed) return mark_lost(peer, events);
  const Clock& clock = environment_.clock;
  Reconnection& reconnection = *peer.reconnection;
  if (reconnection.connected || clock.now() < reconnection.attempt_at) return;
  reconnection.connected = true;
  ++reconnection.attempts;

  auto link = environment_.fabric.connect(peer.address);
  if (!link) return on_link_down(peer, events);
  RemoteMailbox& mailbox = peer.remote_mailbox;
  if (mailbox.target) {
    auto target = (*link)->open(mailbox.region);
    if (!target) return on_link_down(peer, events);
    mailbox.target = std::move(*target);
  }
  peers_.set_link(peer, std::move(*link));
  peer.restart_pings(clock.now());
  send_ping(environment_, peer, clock.now().ns, /*is_reply=*/false);
}

// A fabric may notice a broken link only when it is used, so a peer that waits for an acknowledgement sends
// pings. The ping tests the outgoing link, and its reply the incoming one.
Time LinkMonitor::ping_deadline(const Peer& peer) const {
  // A full send queue drops pings and replies. If most are lost, doubling the interval after each one would
  // keep a working link unused for seconds.
  constexpr unsigned kPingsPerDoubling = 8;
  if (peer.reconnection) return peer.pinged + environment_.retry_interval(peer.pings / kPingsPerDoubling) / 4;
  const bool awaits_ack = peer.outgoing.consumed < peer.outgoing.sent;
  if (peer.resettable && awaits_ack) return peer.pinged + environment_.retry_interval(peer.pings);
  return kNoDeadline;
}

void LinkMonitor::send_pending(Peer& peer, Time now) {
  if (now < ping_deadline(peer)) return;
  send_ping(environment_, peer, now.ns, /*is_reply=*/false);
  peer.pinged = now;
  ++peer.pings;
}

Time LinkMonitor::next_deadline(const Peer& peer) const {
  if (peer.link_down()) return peer.reconnection->attempt_at;
  return ping_deadline(peer);
}

void LinkMonitor::on_ping(Peer& peer, Reader& reader, TransportEvents* events) {
  const auto time = reader.get<std::int64_t>();
  const bool is_reply = reader.get<std::uint32_t>() != 0;
  if (!reader.ok())
    return environment_.report_fault(peer.id, Errc::corrupt,
                                     fmt::format("peer {} sent a malformed ping", peer.id), events);
  if (!is_reply) return send_ping(environment_, peer, time, /*is_reply=*/true);
  const Time now = environment_.clock.now();
  if (time < 0 || time > now.ns) return;
  peer.record_round_trip(Duration(now.ns - time));
  // Only a ping that was sent over the new link shows that it works.
  if (peer.reconnection && !peer.link_down() && time >= peer.reconnection->attempt_at.ns) end_outage(peer);
}

}  // namespace gossamer::channel
