// Decides when a payload may start, so that transfers to different peers do not slow each other down.
// Internal.
#pragma once

#include <cstddef>
#include <cstdint>

#include "transports/channel/peer.h"

namespace gossamer::channel {

// A put that the fabric has accepted and not yet completed.
struct PutInFlight {
  PeerId peer = 0;
  std::uint64_t generation = 0;  // see Peer::generation
  Sequence sequence = 0;
  std::uint32_t buffer = 0;
  std::size_t size = 0;  // bytes; 0 for zero-copy, which uses no network bandwidth
  Round round = 0;
  Time ready;              // time of the send() call
  bool overtaken = false;  // a later round's put has timed out waiting for this one
};

// Measures the transfers to each peer, and derives from them how long other payloads are held back.
class Pacer {
 public:
  Pacer(const Environment& environment, const PeerTable& peers) : environment_(environment), peers_(peers) {}

  // See Channels::busy().
  static bool is_saturated(const Peer& peer);

  // Returns the time until which `payload` is held back, unless the oldest put in flight completes first.
  // Returns Time{} if it need not wait.
  Time previous_round_deadline(const Unacked& payload, const PutInFlight& oldest) const;
  // Returns the time until which a payload for peer `to` is held back, unless the payloads of the previous
  // hop arrive first. Returns Time{} if it need not wait.
  Time previous_hop_deadline(PeerId to, const Unacked& payload) const;

  // Adapts the number of payloads that saturate the link, after a put that took `elapsed` from send().
  static void update_pipeline_depth(Peer& peer, Duration elapsed);
  // Lets the next hop start, and updates the link's transfer time. Further calls for a payload do nothing.
  void on_arrival(Peer& peer, Unacked& payload) const;
  // Adds the time since the last call to PacingState::sending_time, if a payload was on its way. Returns
  // the added time.
  Duration count_sending_time(Peer& peer) const;

 private:
  const Environment& environment_;
  const PeerTable& peers_;
};

}  // namespace gossamer::channel
