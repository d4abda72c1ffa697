// How two peers agree that they can exchange payloads, and where to write them. Internal.
#pragma once

#include "transports/channel/link_monitor.h"
#include "transports/channel/notifications.h"
#include "transports/channel/peer.h"

namespace gossamer::channel {

// Exchanges the hellos that open a channel, and opens the mailboxes that the remote peer grants in its hello
// or later. MailboxPool is its counterpart on the granting side.
class Handshake {
 public:
  Handshake(const Environment& environment, const PeerTable& peers, LinkMonitor& link_monitor)
      : environment_(environment), peers_(peers), link_monitor_(link_monitor) {}

  // Reads a hello into `hello`, and returns its sender. Returns null if the hello is invalid, which is
  // reported, or if it is not from the registered incarnation of a live peer.
  Peer* check_hello(const Prefix& prefix, Reader& reader, Hello* hello, TransportEvents* events);
  // Acts on a hello that check_hello() has accepted. Returns false if its mailbox cannot be opened.
  // REQUIRES: the peer has a link.
  bool accept_hello(Peer& peer, const Hello& hello, TransportEvents* events);
  void on_grant(Peer& peer, Reader& reader, TransportEvents* events);

  // Sends a hello if one is due, and repeats it until the peer confirms it.
  void send_hello(Peer& peer, Time now);
  // Confirms the peer's latest grant or revocation, if that is due.
  void send_grant_ack(Peer& peer);
  // When one of these two next has work to do.
  Time next_deadline(const Peer& peer) const;

 private:
  Result<> check_compatible(const Peer& peer, const Hello& hello) const;
  void on_restart(Peer& peer, Incarnation incarnation, TransportEvents* events);
  bool open_mailbox(Peer& peer, const RemoteRegion& region, TransportEvents* events);
  Time hello_deadline(const Peer& peer) const;

  const Environment& environment_;
  const PeerTable& peers_;
  LinkMonitor& link_monitor_;
};

}  // namespace gossamer::channel
