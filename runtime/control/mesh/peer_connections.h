// The connections between members of a run, and the exchange of membership changes over them.
//
// A peer opens an outbound connection when it has something to send, and replies come back on the same
// connection. Two peers thus share at most two connections and never negotiate who connects. A connection
// belongs to one incarnation at each end. It starts with the full membership log; later changes go to the
// neighbours in the overlay, which forward them. Each connection carries the log without gaps, so a peer's
// broadcasts arrive before its departure on every path.
//
// The side that opened a connection reopens it if it breaks. The peer is dead if it then refuses to connect.
// If neither of two peers accepts connections, as behind NAT, MemberTable::leader() relays between them.
//
// Use it only on the control thread.
#pragma once

#include <memory>
#include <optional>
#include <vector>

#include "runtime/control/mesh/dialer.h"
#include "runtime/control/mesh/member_table.h"
#include "runtime/control/net/link_pool.h"

namespace gossamer::control {

class PeerConnections final : private ControlLink::Handler {
 public:
  class Observer {
   public:
    // A frame arrived or a connection was requested. Either restarts the heartbeat timeout.
    virtual void on_activity(PeerId rank) = 0;
    virtual void on_peer_failure(PeerId rank, wire::Departure::Kind kind) = 0;
    // An error returned by on_chunk() or on_ack() is treated as a protocol violation by the sender.
    virtual Result<> on_chunk(PeerId rank, const wire::Chunk& chunk, const std::string& payload) = 0;
    virtual Result<> on_ack(PeerId rank, const wire::Ack& ack) = 0;
    // The value of HelloAck::received, and its use after the outbound connection was restored.
    virtual std::uint64_t received_from(PeerId rank) const = 0;
    virtual Result<> on_reconnected(PeerId rank, std::uint64_t received) = 0;
    // The outbound connection is ready for more data.
    virtual void on_writable(PeerId rank) = 0;
    // A connection closed, or an attempt to connect was abandoned.
    virtual void on_disconnected(PeerId rank) = 0;

   protected:
    ~Observer() = default;
  };

  PeerConnections(boost::asio::io_context& io, const ControlOptions& options, MemberTable& members,
                  Dialer& dialer, LinkPool& links, Log& log, Observer& observer);

  // Starts connecting to a live peer, unless an outbound connection exists or is in progress.
  void open(PeerId rank);
  // Accepts or rejects an incoming connection. REQUIRES: this peer is in the run.
  void accept(ControlLink& link, const wire::Hello& hello);
  // Takes over a connection on which the roster was exchanged, which makes a handshake unnecessary.
  void adopt(PeerId rank, const LinkPtr& link);
  // Continues the outbound connection to a live peer on `link`. Returns false if it is being closed.
  bool replace_outbound(PeerId rank, const LinkPtr& link);

  // These return null unless the connection has completed its handshake.
  ControlLink* inbound(PeerId rank) const { return peers_[rank].inbound.get(); }
  ControlLink* outbound(PeerId rank) const;
  bool connecting(PeerId rank) const { return peers_[rank].state == State::connecting; }
  // When the latest frame arrived on an outbound connection.
  Instant last_reply(PeerId rank) const { return peers_[rank].last_reply; }
  // Whether a connection has closed unexpectedly. This holds until Observer::on_reconnected() has returned.
  bool has_broken(PeerId rank) const { return peers_[rank].suspect; }
  // Returns true if no connection exists or is in progress.
  bool disconnected(PeerId rank) const { return !inbound(rank) && peers_[rank].state == State::closed; }

  // Sends a request for a reverse connection (see Dialer) to its receiver, on every path that may work.
  void send_call(const wire::Call& call);
  // Sends each neighbour the membership changes that it has not been sent yet.
  void broadcast_changes();
  // Sends the leave message on all connections and to all neighbours, and closes the connections by
  // `deadline`. Call again when the neighbours change.
  void announce_leave(wire::Departure::Kind kind, Instant deadline);

  // Closes the connections to a peer that died or left.
  void close(const wire::Departure& departure);
  void close_all();
  // Forgets the connections to the previous incarnation of a rank.
  void reset(PeerId rank);

 private:
  enum class State : std::uint8_t { closed, connecting, ready };
  struct Peer {
    LinkPtr inbound;
    LinkPtr outbound;
    State state = State::closed;  // state of the outbound connection
    bool suspect = false;         // a connection broke, and the outbound one has not been established since
    bool hung_up = false;   // its host has closed a connection, as after a crash, and has opened none since
    bool resuming = false;  // the outbound connection broke, so messages may have been lost
    std::uint64_t outbound_attempt = 0;  // see Hello::attempt
    std::uint64_t inbound_attempt = 0;
    std::optional<Instant> refused_since;
    Instant suspect_since;
    Instant last_reply;
    std::unique_ptr<Timer> retry_timer;
    bool leave_announced = false;
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;
  void on_idle(ControlLink& link) override;

  bool needs_connection(PeerId rank, Incarnation incarnation) const;
  void attach(PeerId rank, const LinkPtr& link);
  std::optional<PeerId> relay() const;
  void connect(PeerId rank);
  void retry(PeerId rank, const std::string& reason, bool refused);
  void forward_call(PeerId rank, const wire::Call& call);
  void send_hello(PeerId rank);
  bool check_hello(ControlLink& link, const wire::Hello& hello);
  Result<> dispatch(ControlLink& link, const wire::Frame& frame, const std::string& payload);
  Result<> on_hello_ack(PeerId rank, const wire::HelloAck& ack);
  void on_rejection(ControlLink& link, const wire::Rejection& rejection);
  void send_changes(ControlLink& link);
  void update_peer(PeerId rank);
  void finish_for_leave(ControlLink& link);

  boost::asio::io_context& io_;
  const bool elastic_;
  const bool encrypted_;
  const Duration heartbeat_timeout_;
  MemberTable& members_;
  Dialer& dialer_;
  LinkPool& links_;
  Log& log_;
  Observer& observer_;
  std::vector<Peer> peers_;
  std::optional<Instant> leave_;  // the deadline, once the leave message is in the log
};

}  // namespace gossamer::control
