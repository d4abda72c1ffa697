// Recovery of a Channels object from broken links; see "Reconnection" in gossip/PROTOCOL.md.
#include <limits>

#include "transports/channel/peer.h"

namespace gossamer {
namespace {

constexpr Duration kFirstReconnectDelay = std::chrono::milliseconds(20);
constexpr Duration kMaxReconnectDelay = std::chrono::seconds(1);
// Elapsed time alone does not show that a peer is unreachable, because a busy process does not poll.
constexpr unsigned kMinReconnectAttempts = 8;

}  // namespace

void Channels::stop_reconnecting(PeerId id, Incarnation incarnation) {
  if (Peer* const peer = find(id); peer && peer->incarnation <= incarnation) peer->departed = true;
}

void Channels::set_excluded(PeerId id, bool excluded) {
  if (Peer* const peer = find(id)) peer->excluded = excluded;
}

std::vector<Outage> Channels::take_outages() {
  has_outages_ = false;
  return std::exchange(outages_, {});
}

void Channels::report_outage(const Peer& peer, bool restored) {
  const Peer::Reconnection& state = *peer.reconnection;
  outages_.push_back({peer.id, peer.incarnation, restored, clock_.now() - state.since,
                      restored ? state.cause : fabric_.last_error()});
  has_outages_ = true;
}

void Channels::end_outage(Peer& peer) {
  report_outage(peer, true);
  peer.reconnection.reset();
  peer.ack_due = true;
  peer.restart_pings(clock_.now());
}

// Keeps the broken link and its target until they are replaced, so that credits remain valid.
void Channels::on_link_down(Peer& peer, TransportEvents* events) {
  if (!peer.resettable || peer.gone) return mark_lost(peer, events);
  if (peer.link_down()) return;
  const Time now = clock_.now();
  if (!peer.reconnection) peer.reconnection = Peer::Reconnection{.since = now, .cause = fabric_.last_error()};
  Peer::Reconnection& state = *peer.reconnection;
  if (state.attempts >= (setup_.keeps_reconnecting ? 1 : kMinReconnectAttempts) &&
      now - state.since >= setup_.reconnect_timeout && !std::exchange(state.timed_out, true))
    report_outage(peer, false);
  if (state.timed_out && !setup_.keeps_reconnecting) {
    peer.reconnection.reset();
    return mark_lost(peer, events);
  }
  state.connected = false;
  state.attempt_at =
      now + std::min(kFirstReconnectDelay * (1 << std::min(state.attempts, 16u)), kMaxReconnectDelay);
  for (Unacked& sent : peer.unacked) {
    sent.awaits_ack = false;
    sent.sent.reset();
  }
}

void Channels::reconnect(Peer& peer, TransportEvents* events) {
  if (peer.departed) return mark_lost(peer, events);
  Peer::Reconnection& state = *peer.reconnection;
  if (state.connected || clock_.now() < state.attempt_at) return;
  state.connected = true;
  ++state.attempts;
  auto link = fabric_.connect(peer.address);
  if (!link) return on_link_down(peer, events);
  if (peer.target) {
    auto target = (*link)->open(peer.remote_mailbox);
    if (!target) return on_link_down(peer, events);
    peer.target = std::move(*target);
  }
  links_.erase(peer.link->id());
  peer.link = std::move(*link);
  links_[peer.link->id()] = peer.id;
  peer.restart_pings(clock_.now());
  ping(peer, clock_.now().ns, false);
}

// A fabric may notice a broken link only when it is used, so a peer that waits for an acknowledgement sends
// pings. The ping tests the outgoing link, and its reply the incoming one.
Time Channels::ping_deadline(const Peer& peer) const {
  // A full send queue drops pings and replies. If most are lost, doubling the interval after each one would
  // keep a working link unused for seconds.
  constexpr unsigned kPingsPerDoubling = 8;
  if (peer.reconnection) return peer.pinged + retry_interval(peer.pings / kPingsPerDoubling) / 4;
  if (peer.resettable && peer.remote_consumed < peer.sent) return peer.pinged + retry_interval(peer.pings);
  return Time{std::numeric_limits<std::int64_t>::max()};
}

}  // namespace gossamer
