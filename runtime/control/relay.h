// Keeps two live members of an elastic run in contact if the network between them is broken.
//
// If an outbound connection stops answering, a peer probes the other end through a third member, as in SWIM
// (Das et al., 2002). If only the probe is answered, its connection replaces the direct one, and the third
// member forwards the frames. The direct path is probed again after every heartbeat timeout.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "runtime/control/failure_detector.h"
#include "runtime/control/message_channel.h"

namespace gossamer::control {

// Forwards the frames of connections between other peers.
class Relay final : private ControlLink::Handler {
 public:
  Relay(boost::asio::io_context& io, Duration timeout, const MemberTable& members, LinkPool& links)
      : io_(io), timeout_(timeout), members_(members), links_(links) {}

  // Connects `link` to a member, and sends it `first`, if any. Closes `link` if that fails.
  void forward(ControlLink& link, PeerId to, std::optional<wire::Frame> first = {});

 private:
  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  boost::asio::io_context& io_;
  const Duration timeout_;
  const MemberTable& members_;
  LinkPool& links_;
  std::map<ControlLink*, LinkPtr> other_end_;
};

// Chooses between the direct path and a Relay for each outbound connection.
class PathFinder final : private ControlLink::Handler {
 public:
  PathFinder(boost::asio::io_context& io, const ControlOptions& options, const MemberTable& members,
             PeerConnections& connections, const FailureDetector& detector, const MessageChannel& messages,
             LinkPool& links, Log& log);

  // Call once per heartbeat interval.
  void tick();

 private:
  struct Path {
    bool relayed = false;
    std::optional<Instant> expected_since = {};  // set while the connection should be receiving replies
    Instant probed = {};
    std::size_t probes = 0;
  };
  struct Probe {
    PeerId to = 0, via = 0;  // equal for the direct path
    Incarnation incarnation = 0;
    Instant started;
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  bool is_silent(PeerId rank, Instant now);
  std::optional<PeerId> next_relay(PeerId rank);
  void probe(PeerId to, PeerId via);

  boost::asio::io_context& io_;
  const Duration interval_, timeout_;
  const MemberTable& members_;
  PeerConnections& connections_;
  const FailureDetector& detector_;
  const MessageChannel& messages_;
  LinkPool& links_;
  Log& log_;
  std::vector<Path> paths_;
  std::map<LinkPtr, Probe> probes_;
};

}  // namespace gossamer::control
