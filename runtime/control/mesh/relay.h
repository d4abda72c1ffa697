// Keeps two live members in contact if the network between them is broken.
//
// If an outbound connection stops answering, a peer tries a new one, because an address may have changed. In
// an elastic run, it also probes the other end through a third member, as in SWIM (Das et al., 2002). If only
// the probe is answered, its connection replaces the direct one, and the third member forwards the frames.
// The direct path is probed again after every heartbeat timeout.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "runtime/control/mesh/failure_detector.h"
#include "runtime/control/mesh/message_channel.h"

namespace gossamer::control {

// Forwards the frames of connections between other peers.
class Relay final : private ControlLink::Handler {
 public:
  Relay(Dialer& dialer, Duration timeout, const MemberTable& members, LinkPool& links)
      : dialer_(dialer), timeout_(timeout), members_(members), links_(links) {}

  // Connects `link` to a member, and sends it `first`, if any. Closes `link` if that fails.
  void forward(ControlLink& link, PeerId to, std::optional<wire::Frame> first = {});

 private:
  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  Dialer& dialer_;
  const Duration timeout_;
  const MemberTable& members_;
  LinkPool& links_;
  std::map<ControlLink*, LinkPtr> other_end_;
};

// Chooses between the direct path and a Relay for each outbound connection.
class PathFinder final : private ControlLink::Handler {
 public:
  PathFinder(Dialer& dialer, const ControlOptions& options, MemberTable& members,
             PeerConnections& connections, FailureDetector& detector, const MessageChannel& messages,
             LinkPool& links, Log& log);

  // Call once per heartbeat interval.
  void tick();

 private:
  struct Path {
    bool relayed = false;
    std::optional<Instant> expected_since = {};  // set while the connection should be receiving replies
    Instant probed = {};
    std::size_t probes = 0;
    Duration silence{};  // counted in ticks, so that a suspension of this process does not add to it
  };
  struct Probe {
    PeerId to = 0;
    PeerId via = 0;  // the relay, or `to` for the direct path
    Incarnation incarnation = 0;
    Instant started;
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  void on_silence(PeerId rank, Instant now);
  bool is_cut_off(Instant now) const;
  bool is_silent(PeerId rank, Instant now);
  std::optional<PeerId> next_relay(PeerId rank);
  void probe(PeerId to, PeerId via);

  Dialer& dialer_;
  const bool elastic_;
  const Duration interval_;
  const Duration timeout_;
  MemberTable& members_;
  PeerConnections& connections_;
  FailureDetector& detector_;
  const MessageChannel& messages_;
  LinkPool& links_;
  Log& log_;
  std::vector<Path> paths_;
  std::map<LinkPtr, Probe> probes_;
};

}  // namespace gossamer::control
