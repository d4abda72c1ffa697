// The mailboxes to which other peers write their payloads. Internal.
#pragma once

#include <cstddef>
#include <memory>
#include <set>
#include <vector>

#include "base/serial.h"
#include "transports/channel/peer.h"

namespace gossamer::channel {

// Allocates mailboxes, grants them to senders, and revokes them in order to reuse or enlarge them. A revoked
// mailbox stays with its sender until the sender has confirmed that it no longer writes to it.
class MailboxPool {
 public:
  MailboxPool(const Environment& environment, const PeerTable& peers)
      : environment_(environment), peers_(peers) {}

  // See the methods of Channels with these names.
  Result<> reserve(std::size_t count);
  void set_active_senders(const std::set<PeerId>& senders);
  std::size_t payload_size_for(std::size_t message_size) const;
  void enlarge_mailbox(Peer& peer, std::size_t payload_size);

  // Gives the peer a mailbox, unless it has a suitable one. Errors: see Environment::allocate().
  Result<> grant(Peer& peer);
  // Takes the next step towards a larger mailbox: revokes the current one or, once the sender has confirmed
  // that, grants the larger one. Errors: see Environment::allocate().
  Result<> replace_small_mailbox(Peer& peer);
  // Takes back the revoked mailboxes that are no longer in use, and grants them to active senders.
  void reassign();

  // Tells the peer about a grant or revocation, and repeats that until the peer confirms it.
  void send_pending(Peer& peer, Time now);
  // When send_pending() next has work to do.
  Time next_deadline(const Peer& peer) const;
  void on_grant_ack(Peer& peer, Reader& reader, TransportEvents* events);

 private:
  std::size_t count_assigned() const;
  Result<std::unique_ptr<Region>> allocate(std::size_t payload_size) const;
  // Returns a free mailbox if one has the right size, and a new one otherwise.
  Result<std::unique_ptr<Region>> take(std::size_t payload_size);
  void take_back_if_unused(Peer& peer);
  Time grant_deadline(const Peer& peer) const;

  const Environment& environment_;
  const PeerTable& peers_;
  std::vector<std::unique_ptr<Region>> free_;  // all of the ordinary size
  std::vector<PeerId> awaiting_mailbox_;       // active senders that have a link, but no mailbox
};

}  // namespace gossamer::channel
