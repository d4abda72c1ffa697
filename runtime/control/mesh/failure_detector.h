// Heartbeat failure detection.
//
// Each peer pings its successors in the overlay, and expects pings from its predecessors. Such a peer, or one
// to which a connection is being opened, is declared dead if it sends nothing for the heartbeat timeout.
//
// The overlay (overlay.h) also has links across the ring of ranks. After a network partition, the larger side
// therefore finds all peers of the other side dead within one timeout. This matters if the partition heals:
// had each side detected only a part of the other, they would evict each other's members.
//
// Use it only on the control thread.
#pragma once

#include <set>
#include <vector>

#include "runtime/control/mesh/peer_connections.h"

namespace gossamer::control {

class FailureDetector {
 public:
  FailureDetector(const ControlOptions& options, MemberTable& members, PeerConnections& connections,
                  Log& log);

  void record_activity(PeerId rank) { last_activity_[rank] = steady_now(); }
  void forget(PeerId rank) { targets_.erase(rank); }
  bool monitors(PeerId rank) const { return targets_.contains(rank) || connections_.connecting(rank); }
  // Connects to the nearest successors. Call after every membership change.
  void update_targets();
  // Sends heartbeats and checks timeouts. Call once per heartbeat interval.
  void tick();
  // Reports a failure together with the time since the peer's last activity.
  void declare_dead(PeerId rank, wire::Departure::Kind kind);

 private:
  bool add_target(PeerId rank);
  void review_targets(Instant now);
  void probe(PeerId rank, Instant now);
  void report_silence(PeerId rank, Duration silent, Duration since_last_tick);

  const Duration interval_;
  const Duration timeout_;
  MemberTable& members_;
  PeerConnections& connections_;
  Log& log_;
  std::set<PeerId> targets_;
  std::vector<Instant> last_activity_;
  Instant last_tick_ = steady_now();
  std::uint64_t pings_ = 0;
};

}  // namespace gossamer::control
