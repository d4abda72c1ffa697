// Detects and repairs broken links; see "Reconnection" in gossip/PROTOCOL.md. Internal.
#pragma once

#include <atomic>
#include <vector>

#include "base/serial.h"
#include "transports/channel/peer.h"
#include "transports/channel/sender.h"

namespace gossamer::channel {

// Opens the link to each peer, tests it with pings, and reopens it if it breaks. Declares a peer lost if that
// is not possible.
class LinkMonitor {
 public:
  LinkMonitor(const Environment& environment, PeerTable& peers, Sender& sender)
      : environment_(environment), peers_(peers), sender_(sender) {}

  // Opens the first link to a peer. Errors: see Fabric::connect().
  Result<> connect(Peer& peer);
  // Schedules the next attempt to reconnect, or declares the peer lost.
  void on_link_down(Peer& peer, TransportEvents* events);
  // Makes that attempt if it is due. REQUIRES: peer.reconnection is set.
  void reconnect(Peer& peer, TransportEvents* events);
  // Reports the peer as gone, once, and fails its unfinished sends.
  void mark_lost(Peer& peer, TransportEvents* events);

  // Sends a ping if one is due.
  void send_pending(Peer& peer, Time now);
  // When reconnect() or send_pending() next has work to do.
  Time next_deadline(const Peer& peer) const;
  void on_ping(Peer& peer, Reader& reader, TransportEvents* events);

  // See the methods of Channels with these names.
  std::vector<Outage> take_outages();
  bool has_outages() const { return has_outages_; }

 private:
  bool has_timed_out(const Reconnection& reconnection, Time now) const;
  void report_outage(const Peer& peer, bool restored);
  void end_outage(Peer& peer);
  Time ping_deadline(const Peer& peer) const;

  const Environment& environment_;
  PeerTable& peers_;
  Sender& sender_;
  std::vector<Outage> outages_;
  std::atomic<bool> has_outages_ = false;
};

}  // namespace gossamer::channel
