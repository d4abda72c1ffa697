#include "transports/channel/handshake.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer::channel {
namespace {

bool has_valid_slots(const Hello& hello) {
  if (hello.slots == 0) return true;
  return hello.slots <= kMaxWindow && hello.slot_size > 0 &&
         hello.slot_size <= hello.mailbox.size / hello.slots;
}

// A revocation is confirmed only after the last put into the mailbox has completed and arrived.
bool is_grant_ack_due(const Peer& peer) {
  const Grant& grant = peer.remote_mailbox.grant;
  if (grant.acknowledged) return false;
  return !grant.revoked() || peer.outgoing.unacked.empty();
}

}  // namespace

Result<> Handshake::check_compatible(const Peer& peer, const Hello& hello) const {
  const ChannelsSetup& setup = environment_.setup;
  if (hello.run != setup.run)
    return fail(
        Errc::version,
        fmt::format("peer {} belongs to another run; start all peers with the same config file", peer.id));
  if (hello.payload_size_max != setup.payload_size_max)
    return fail(Errc::version, fmt::format("peer {} has a maximum payload size of {} bytes, but this peer "
                                           "has {}; check that all peers use the same model size",
                                           peer.id, hello.payload_size_max, setup.payload_size_max));
  if (hello.slots > 0 && hello.slot_size < hello.payload_size_max)
    return fail(Errc::corrupt,
                fmt::format("peer {} granted mailbox slots of {} bytes, but payloads need up to {} bytes",
                            peer.id, hello.slot_size, hello.payload_size_max));
  return {};
}

Peer* Handshake::check_hello(const Prefix& prefix, Reader& reader, Hello* hello, TransportEvents* events) {
  *hello = read_hello(reader);
  if (!reader.ok() || !has_valid_slots(*hello)) {
    environment_.report_fault(prefix.sender, Errc::corrupt,
                              fmt::format("peer {} sent a malformed hello", prefix.sender), events);
    return nullptr;
  }
  Peer* const peer = peers_.find(prefix.sender);
  if (!peer) return nullptr;  // unknown until set_peer(); the peer will retransmit
  if (const Result<> compatible = check_compatible(*peer, *hello); !compatible) {
    environment_.report_fault(prefix.sender, compatible.error().code, compatible.error().message, events);
    return nullptr;
  }
  const bool is_for_other_incarnation = prefix.to != 0 && prefix.to != environment_.setup.incarnation;
  if (prefix.incarnation < peer->incarnation || is_for_other_incarnation) return nullptr;
  if (prefix.incarnation > peer->incarnation) on_restart(*peer, prefix.incarnation, events);
  return peer->gone ? nullptr : peer;
}

// The peer counts as lost until set_peer() provides its new address.
void Handshake::on_restart(Peer& peer, Incarnation incarnation, TransportEvents* events) {
  link_monitor_.mark_lost(peer, events);
  if (incarnation <= peer.announced) return;
  peer.announced = incarnation;
  events->restarted.push_back(peer.id);
}

bool Handshake::accept_hello(Peer& peer, const Hello& hello, TransportEvents* events) {
  RemoteMailbox& mailbox = peer.remote_mailbox;
  if (hello.slots > 0 && mailbox.slots == 0) {
    if (!open_mailbox(peer, hello.mailbox, events)) return false;
    mailbox.slots = hello.slots;
    mailbox.slot_size = hello.slot_size;
  }
  HelloState& state = peer.hello;
  // After a retransmission, it is unknown which of our hellos the peer has answered.
  if (hello.has_opened_mailbox && !state.confirmed && state.retransmissions == 0 && state.first_grant) {
    peer.record_round_trip(environment_.clock.now() - *state.first_grant);
    state.timed_round_trip = state.received;
  }
  state.received = true;
  // Our hello is confirmed once the peer has opened our mailbox, or immediately if we granted none.
  if (hello.has_opened_mailbox || !peer.mailbox.region) state.confirmed = true;
  if (!hello.needs_no_reply) state.due = true;
  return true;
}

bool Handshake::open_mailbox(Peer& peer, const RemoteRegion& region, TransportEvents* events) {
  auto target = peer.link->open(region);
  if (target) {
    peer.remote_mailbox.target = std::move(*target);
    peer.remote_mailbox.region = region;
  } else if (target.error().code == Errc::peer_gone) {
    link_monitor_.on_link_down(peer, events);  // a live peer retransmits the grant
  } else {
    environment_.report_fault(
        peer.id, target.error().code,
        fmt::format("cannot open the mailbox of peer {}: {}", peer.id, target.error().message), events);
  }
  return peer.remote_mailbox.target != nullptr;
}

void Handshake::on_grant(Peer& peer, Reader& reader, TransportEvents* events) {
  const ChannelsSetup& setup = environment_.setup;
  RemoteMailbox& mailbox = peer.remote_mailbox;
  const Grant grant{.epoch = reader.get<std::uint64_t>(), .acknowledged = false};
  const RemoteRegion region = read_region(reader);
  const auto payload_size = reader.get<std::uint64_t>();

  const bool is_outdated = grant.epoch < mailbox.grant.epoch;
  const auto is_valid = [&] {
    if (!reader.ok() || mailbox.slots == 0) return false;
    if (!is_outdated && payload_size < mailbox.payload_size) return false;  // mailboxes never shrink
    if (payload_size > std::max(setup.payload_size_max, setup.mailbox_size_max)) return false;
    return grant.revoked() || region.size / mailbox.slots >= slot_size(payload_size);
  };
  if (!is_valid())
    return environment_.report_fault(peer.id, Errc::corrupt,
                                     fmt::format("peer {} sent an invalid mailbox grant", peer.id), events);
  if (is_outdated) return;
  // If the target is still open, the revocation was never confirmed, so the mailbox is unchanged.
  if (!grant.revoked() && !mailbox.target) {
    if (!open_mailbox(peer, region, events)) return;
    mailbox.payload_size = payload_size;
    mailbox.slot_size = slot_size(payload_size);
  }
  mailbox.grant = grant;
}

// When our hello is repeated. It may have been lost, or have arrived before the peer's set_peer() call.
Time Handshake::hello_deadline(const Peer& peer) const {
  const HelloState& state = peer.hello;
  if (state.confirmed || !state.last_attempt) return kNoDeadline;
  return *state.last_attempt + environment_.retry_interval(state.retransmissions);
}

void Handshake::send_hello(Peer& peer, Time now) {
  HelloState& state = peer.hello;
  if (now >= hello_deadline(peer)) {
    state.due = true;
    ++state.retransmissions;
  }
  if (!state.due) return;

  const ChannelsSetup& setup = environment_.setup;
  Hello hello{.run = setup.run,
              .payload_size_max = setup.payload_size_max,
              .has_opened_mailbox = peer.remote_mailbox.slots > 0,
              .needs_no_reply = state.confirmed};
  if (peer.mailbox.region) {
    hello.slots = setup.window;
    hello.slot_size = environment_.ordinary_slot_size();
    hello.mailbox = peer.mailbox.region->remote();
  }
  Writer writer = begin_notification(NotificationKind::hello, setup, peer.incarnation);
  write_hello(writer, hello);
  GOSSAMER_CHECK(writer.view().size() <= kNotificationSizeMax, "hello exceeds the maximum notification size");
  if (peer.link->notify(writer.view()) != Errc::ok) return;
  state.due = false;
  state.last_attempt = environment_.clock.now();
  if (peer.mailbox.region && !state.first_grant) state.first_grant = state.last_attempt;
}

void Handshake::send_grant_ack(Peer& peer) {
  if (!is_grant_ack_due(peer)) return;
  RemoteMailbox& mailbox = peer.remote_mailbox;
  if (mailbox.grant.revoked()) mailbox.target.reset();
  Writer writer = begin_notification(NotificationKind::grant_ack, environment_.setup, peer.incarnation);
  writer.put(mailbox.grant.epoch);
  mailbox.grant.acknowledged = peer.link->notify(writer.view()) == Errc::ok;
}

Time Handshake::next_deadline(const Peer& peer) const {
  const Time retransmission = hello_deadline(peer);
  if (peer.hello.due || is_grant_ack_due(peer)) return std::min(retransmission, environment_.next_offer());
  return retransmission;
}

}  // namespace gossamer::channel
