#include "runtime/control/mesh/peer_connections.h"

#include <fmt/format.h>

#include "runtime/control/net/protocol.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

// A single change may exceed this, because it includes a transport address or a broadcast.
constexpr std::size_t kChangeBytesPerFrame = std::size_t{64} << 10;
constexpr auto kReconnectDelay = std::chrono::milliseconds(50);
// A peer that refuses connections is declared dead only after this delay, because its leave message may
// still be in flight.
constexpr Duration kRefusedTimeout = std::chrono::milliseconds(300);
// A peer that accepts no connections cannot refuse one either. If its host closes a connection, it has this
// long to open another. A reset may come from a router instead, so the heartbeat timeout applies to that.
// This also limits each attempt to connect.
constexpr Duration kRedialTimeout = std::chrono::seconds(10);

}  // namespace

PeerConnections::PeerConnections(boost::asio::io_context& io, const ControlOptions& options,
                                 MemberTable& members, Dialer& dialer, LinkPool& links, Log& log,
                                 Observer& observer)
    : io_(io),
      elastic_(options.elastic),
      encrypted_(!options.key.secret.empty()),
      heartbeat_timeout_(options.heartbeat_timeout),
      members_(members),
      dialer_(dialer),
      links_(links),
      log_(log),
      observer_(observer),
      peers_(options.peers) {}

ControlLink* PeerConnections::outbound(PeerId rank) const {
  return peers_[rank].state == State::ready ? peers_[rank].outbound.get() : nullptr;
}

// Guards asynchronous callbacks against changes since they were scheduled.
bool PeerConnections::needs_connection(PeerId rank, Incarnation incarnation) const {
  return members_.in_run() && members_.alive(rank) && members_[rank].incarnation() == incarnation &&
         connecting(rank) && !peers_[rank].outbound;
}

void PeerConnections::open(PeerId rank) {
  if (peers_[rank].state != State::closed || !members_.alive(rank) || rank == members_.self()) return;
  if (leave_ && !members_.can_dial(rank)) return;  // no connection is left for a call
  log_.debug("control: connecting to rank {}", rank);
  peers_[rank].state = State::connecting;
  observer_.on_activity(rank);
  connect(rank);
}

std::optional<PeerId> PeerConnections::relay() const {
  const std::optional<PeerId> leader = members_.leader();
  if (!leader || members_[*leader].outbound_only()) return std::nullopt;
  return leader;
}

void PeerConnections::connect(PeerId rank) {
  const PeerId via = members_.is_separated(rank) ? relay().value_or(rank) : rank;
  const Incarnation incarnation = members_[rank].incarnation();
  dialer_.dial(
      via, kRedialTimeout, [this, rank, via, incarnation](error_code error, const SocketPtr& socket) {
        if (!needs_connection(rank, incarnation)) return;
        const bool refused = via == rank && error == boost::asio::error::connection_refused;
        if (refused && peers_[rank].suspect) return observer_.on_peer_failure(rank, wire::Departure::RESET);
        if (error) return retry(rank, error.message(), refused);
        peers_[rank].outbound = links_.add(std::move(*socket), ControlLink::Direction::outbound, this);
        peers_[rank].outbound->peer = rank;
        if (via != rank) {
          wire::Frame frame;
          frame.mutable_relay()->set_run(members_.run_id());
          frame.mutable_relay()->set_to(rank);
          peers_[rank].outbound->send(frame);
        }
        send_hello(rank);
      });
}

void PeerConnections::send_call(const wire::Call& call) {
  if (!members_.in_run() || !members_.alive(call.to())) return;
  forward_call(call.to(), call);
  const PeerId leader = members_.leader().value_or(call.to());
  if (leader == call.to()) return;
  if (!members_.can_dial(call.to()) && disconnected(leader)) open(leader);
  forward_call(leader, call);
}

// After a change of address, either connection may have broken silently.
void PeerConnections::forward_call(PeerId rank, const wire::Call& call) {
  wire::Frame frame;
  *frame.mutable_call() = call;
  for (ControlLink* link : {inbound(rank), outbound(rank)})
    if (link != nullptr) link->send(frame);
}

void PeerConnections::retry(PeerId rank, const std::string& reason, bool refused) {
  Peer& peer = peers_[rank];
  const bool is_called = !members_.can_dial(rank);
  // While there is a relay, it is the better judge, and may itself be the cause.
  const bool is_relayed = members_.is_separated(rank) && relay();
  const Duration patience = peer.hung_up ? kRedialTimeout : std::max(kRedialTimeout, heartbeat_timeout_);
  if (is_called && !is_relayed && peer.suspect && !leave_ && steady_now() - peer.suspect_since >= patience)
    return observer_.on_peer_failure(rank, wire::Departure::RESET);
  // The peer has exited, or gets the leave message from others.
  if ((refused || is_called) && leave_) {
    peer.state = State::closed;
    return observer_.on_disconnected(rank);
  }
  if (!refused || is_called) {
    peer.refused_since.reset();
  } else if (!peer.refused_since) {
    peer.refused_since = steady_now();
  } else if (steady_now() - *peer.refused_since > kRefusedTimeout) {
    return observer_.on_peer_failure(rank, wire::Departure::EXITED);
  }
  log_.debug("control: cannot connect to rank {}: {}", rank, reason);
  peer.retry_timer = std::make_unique<Timer>(io_, kReconnectDelay);
  peer.retry_timer->async_wait([this, rank, incarnation = members_[rank].incarnation()](error_code error) {
    if (!error && needs_connection(rank, incarnation)) connect(rank);
  });
}

void PeerConnections::send_hello(PeerId rank) {
  wire::Frame frame;
  wire::Hello& hello = *frame.mutable_hello();
  hello.set_protocol(kProtocolVersion);
  hello.set_run(members_.run_id());
  hello.set_rank(members_.self());
  hello.set_incarnation(members_.local().incarnation());
  hello.set_attempt(++peers_[rank].outbound_attempt);
  hello.set_to_instance(members_[rank].instance());
  hello.set_to_incarnation(members_[rank].incarnation());
  if (members_.local_arrival()) *hello.mutable_arrival() = *members_.local_arrival();
  peers_[rank].outbound->send(frame);
  send_changes(*peers_[rank].outbound);
}

// Verifies the identities at both ends. Rejects the connection and returns false if either is wrong.
bool PeerConnections::check_hello(ControlLink& link, const wire::Hello& hello) {
  const auto reject = [&](wire::Rejection::Code code, const std::string& reason) {
    links_.reject(link, code, reason);
    return false;
  };
  const PeerId rank = hello.rank();
  if (hello.protocol() != kProtocolVersion)
    return reject(wire::Rejection::VERSION, "control protocol version mismatch");
  if (hello.run() != members_.run_id())
    return reject(wire::Rejection::RUN, "the sender belongs to another run");
  if (hello.to_instance() != members_.local().instance() ||
      hello.to_incarnation() != members_.local().incarnation()) {
    send_rejection(link, wire::Rejection::MOVED, "another process now listens on this port");
    return false;
  }
  if (rank >= members_.size() || rank == members_.self())
    return reject(wire::Rejection::RANK, fmt::format("invalid sender rank {}", rank));

  // A rejoined peer may connect before the broadcast of its arrival gets here.
  if (hello.has_arrival() && elastic_) {
    const wire::Member& sender = hello.arrival().member();
    if (sender.rank() != rank || sender.incarnation() != hello.incarnation())
      return reject(wire::Rejection::MALFORMED, "the arrival record does not match the sender");
    members_.apply(hello.arrival());
  }
  const wire::Member& known = members_[rank];
  if (hello.incarnation() < known.incarnation())
    return reject(
        wire::Rejection::EVICTED,
        fmt::format("peer {} was declared dead and replaced by another process (pid {})", rank, known.pid()));
  if (hello.incarnation() > known.incarnation())
    return reject(wire::Rejection::RANK, fmt::format("unknown process with rank {}", rank));
  if (members_.status(rank) == MemberTable::Status::dead)
    return reject(wire::Rejection::EVICTED, fmt::format("peer {} was declared dead", rank));
  return true;
}

void PeerConnections::accept(ControlLink& link, const wire::Hello& hello) {
  if (!check_hello(link, hello)) return;
  const PeerId rank = hello.rank();
  // The leave message goes first, because this process may exit before anything else is written.
  if (leave_) send_changes(link);
  // The sender connected to deliver its leave message, which a third peer has already forwarded.
  if (!members_.alive(rank))
    return send_rejection(link, wire::Rejection::STARTED, fmt::format("peer {} has left", rank));
  Peer& peer = peers_[rank];
  if (peer.inbound && hello.attempt() <= peer.inbound_attempt)
    return links_.reject(link, wire::Rejection::DUPLICATE, fmt::format("peer {} is already connected", rank));
  if (peer.inbound) links_.abort(peer.inbound);  // only the sender has noticed that it broke
  peer.inbound_attempt = hello.attempt();
  peer.hung_up = false;

  attach(rank, link.shared_from_this());
  observer_.on_activity(rank);
  wire::Frame frame;
  frame.mutable_hello_ack()->set_incarnation(members_.local().incarnation());
  frame.mutable_hello_ack()->set_received(observer_.received_from(rank));
  link.send(frame);
  send_changes(link);
  if (leave_) finish_for_leave(link);
}

void PeerConnections::adopt(PeerId rank, const LinkPtr& link) {
  attach(rank, link);
  link->log_sent = members_.log().last();
  link->resume();
}

bool PeerConnections::replace_outbound(PeerId rank, const LinkPtr& link) {
  Peer& peer = peers_[rank];
  if (peer.outbound && peer.outbound->finishing()) return false;
  if (peer.outbound) links_.abort(peer.outbound);
  if (peer.state == State::ready) peer.resuming = true;
  attach(rank, link);
  peer.state = State::connecting;
  peer.last_reply = steady_now();
  observer_.on_activity(rank);
  send_hello(rank);
  return true;
}

void PeerConnections::attach(PeerId rank, const LinkPtr& link) {
  link->peer = rank;
  links_.set_handler(link, this);
  Peer& peer = peers_[rank];
  if (link->inbound()) {
    peer.inbound = link;
  } else {
    peer.outbound = link;
    peer.state = State::ready;
  }
}

void PeerConnections::on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) {
  observer_.on_activity(*link.peer);
  if (!link.inbound()) peers_[*link.peer].last_reply = steady_now();
  if (const auto result = dispatch(link, frame, payload); !result) on_malformed(link, result.error().message);
}

Result<> PeerConnections::dispatch(ControlLink& link, const wire::Frame& frame, const std::string& payload) {
  const PeerId rank = *link.peer;
  if (frame.has_changes()) {
    for (const wire::MembershipChange& change : frame.changes().changes()) {
      if (change.has_departure()) members_.apply(change.departure());
      if (change.has_arrival() && elastic_) members_.apply(change.arrival());
      if (change.has_broadcast()) members_.apply(change.broadcast());
    }
    return {};
  }
  if (frame.has_call()) {
    const wire::Call& call = frame.call();
    if (call.to() == members_.self())
      dialer_.on_call(call);
    else if (call.from() == rank && call.to() < peers_.size())
      forward_call(call.to(), call);
    return {};
  }
  if (link.inbound()) {
    if (frame.has_chunk()) return observer_.on_chunk(rank, frame.chunk(), payload);
    if (frame.has_ping()) {
      wire::Frame reply;
      reply.mutable_pong()->set_count(frame.ping().count());
      link.send(reply);
      return {};
    }
  } else {
    if (frame.has_pong()) return {};
    if (frame.has_ack()) return observer_.on_ack(rank, frame.ack());
    if (frame.has_hello_ack()) return on_hello_ack(rank, frame.hello_ack());
    if (frame.has_rejection()) {
      on_rejection(link, frame.rejection());
      return {};
    }
  }
  return fail(Errc::corrupt, "unexpected message type");
}

Result<> PeerConnections::on_hello_ack(PeerId rank, const wire::HelloAck& ack) {
  if (!members_.alive(rank)) return {};
  Peer& peer = peers_[rank];
  if (peer.state == State::ready) return fail(Errc::corrupt, "duplicate HelloAck");
  if (ack.incarnation() != members_[rank].incarnation()) {
    observer_.on_peer_failure(rank, wire::Departure::EXITED);
    return {};
  }
  if (std::exchange(peer.resuming, false)) GOSSAMER_TRY(observer_.on_reconnected(rank, ack.received()));
  peer.suspect = peer.hung_up = false;
  peer.refused_since.reset();
  peer.state = State::ready;
  // This repeats a leave message that went out on the inbound connection. The peer might see this connection
  // close first, which would look like a crash.
  send_changes(*peer.outbound);
  if (leave_) {
    finish_for_leave(*peer.outbound);
  } else {
    observer_.on_writable(rank);
  }
  return {};
}

void PeerConnections::on_rejection(ControlLink& link, const wire::Rejection& rejection) {
  // A third peer has already forwarded this peer's leave message.
  if (leave_ && rejection.code() == wire::Rejection::STARTED) return link.finish(kRejectionTimeout);
  switch (rejection.code()) {
    case wire::Rejection::EVICTED: return members_.evict_self(rejection.reason());
    case wire::Rejection::MOVED:
    case wire::Rejection::RUN:
    case wire::Rejection::STARTED:  // another process has taken over the port
      return observer_.on_peer_failure(*link.peer, wire::Departure::EXITED);
    default:
      log_.warn("control: {} rejected this peer: {}", link.remote_name(), rejection.reason());
      return observer_.on_peer_failure(*link.peer, wire::Departure::PROTOCOL_VIOLATION);
  }
}

void PeerConnections::on_malformed(ControlLink& link, const std::string& reason) {
  links_.reject(link, wire::Rejection::MALFORMED, reason);
  observer_.on_peer_failure(*link.peer, wire::Departure::PROTOCOL_VIOLATION);
}

void PeerConnections::on_closed(ControlLink& link, ControlLink::CloseReason reason) {
  const PeerId rank = *link.peer;
  Peer& peer = peers_[rank];
  if (reason == ControlLink::CloseReason::end_of_stream) peer.hung_up = true;
  if (link.inbound()) {
    peer.inbound.reset();
  } else {
    peer.outbound.reset();
    // A flooded Listener may drop a connection during the TLS handshake, so that is not a refusal.
    // Neither is a reset after it: a process that has the key would send a Rejection.
    if (peer.state == State::connecting && !link.finishing()) {
      const bool was_reset = reason == ControlLink::CloseReason::reset;
      const bool refused = (link.open() && !encrypted_) || reason == ControlLink::CloseReason::key_mismatch;
      return retry(rank, was_reset ? "connection reset" : "connection closed", refused);
    }
    peer.state = State::closed;
    peer.resuming = true;
  }
  // Connecting tells a network fault from a crash. If the outbound connection is up, a crash breaks it too.
  if (!link.finishing() && members_.alive(rank) && peer.state != State::ready) {
    if (!std::exchange(peer.suspect, true)) peer.suspect_since = steady_now();
    open(rank);
  }
  observer_.on_disconnected(rank);
}

void PeerConnections::on_idle(ControlLink& link) {
  if (!link.inbound()) observer_.on_writable(*link.peer);
}

void PeerConnections::send_changes(ControlLink& link) {
  wire::Frame frame;
  std::size_t frame_bytes = 0;
  const std::uint64_t sent = std::exchange(link.log_sent, members_.log().last());
  members_.log().since(sent, [&](const wire::MembershipChange& change) {
    const std::size_t bytes = change.ByteSizeLong();
    if (frame_bytes > 0 && frame_bytes + bytes > kChangeBytesPerFrame) {
      link.send(frame);
      frame.Clear();
      frame_bytes = 0;
    }
    *frame.mutable_changes()->add_changes() = change;
    frame_bytes += bytes;
  });
  if (frame_bytes > 0) link.send(frame);
}

void PeerConnections::update_peer(PeerId rank) {
  for (ControlLink* link : {outbound(rank), inbound(rank)})
    if (link != nullptr && !link->finishing()) return send_changes(*link);
  open(rank);  // a new connection starts with the full log
}

void PeerConnections::broadcast_changes() {
  if (leave_) return;  // announce_leave() handles new neighbours
  for (const PeerId rank : members_.neighbours()) update_peer(rank);
}

void PeerConnections::finish_for_leave(ControlLink& link) {
  link.finish(*leave_ - steady_now(), ControlLink::Incoming::delivered);
}

void PeerConnections::announce_leave(wire::Departure::Kind kind, Instant deadline) {
  if (!leave_) {
    leave_ = deadline;
    members_.log_local_departure(kind);
    for (PeerId rank = 0; rank < peers_.size(); ++rank) {
      if (!members_.can_dial(rank) && !peers_[rank].outbound) peers_[rank].state = State::closed;
      for (ControlLink* link : {inbound(rank), outbound(rank)}) {
        if (link == nullptr || link->finishing()) continue;
        send_changes(*link);
        finish_for_leave(*link);
        peers_[rank].leave_announced = true;
      }
    }
  }
  for (const PeerId rank : members_.neighbours())
    if (!std::exchange(peers_[rank].leave_announced, true)) update_peer(rank);
}

void PeerConnections::close(const wire::Departure& departure) {
  Peer& peer = peers_[departure.rank()];
  if (!peer.outbound) peer.state = State::closed;
  wire::Frame frame;
  *frame.mutable_changes()->add_changes()->mutable_departure() = departure;
  for (const LinkPtr& link : {peer.inbound, peer.outbound}) {
    if (!link) continue;
    if (is_graceful(departure.kind())) {
      // Keep reading: changes sent before the leave message may still arrive on the other connection.
      link->finish(kCloseTimeout, ControlLink::Incoming::delivered);
    } else {
      link->send(frame);  // a peer that was only suspended learns from this that it was evicted
      link->finish(kCloseTimeout);
    }
  }
}

void PeerConnections::close_all() {
  for (const Peer& peer : peers_)
    for (const LinkPtr& link : {peer.inbound, peer.outbound})
      if (link) link->finish(kCloseTimeout);
}

void PeerConnections::reset(PeerId rank) {
  for (const LinkPtr& link : {peers_[rank].inbound, peers_[rank].outbound}) {
    if (!link) continue;
    links_.set_handler(link, nullptr);
    link->finish(kCloseTimeout);
  }
  peers_[rank] = Peer{};
}

}  // namespace gossamer::control
