// Connections between the peers of a run, and the deaths that they show.
#include <algorithm>
#include <boost/asio/post.hpp>

#include "base/check.h"
#include "runtime/control/node.h"

namespace gossamer::control {
namespace {

using boost::system::error_code;

// Size of one frame of news; a single change may be as long as the longest transport address.
constexpr std::size_t kNewsPerFrame = std::size_t{64} << 10;
// Between two attempts to connect.
constexpr auto kRetry = std::chrono::milliseconds(50);
// How long connections may be refused until the process counts as ended: the news that the peer left may
// still be on its way.
constexpr Duration kRejectedTimeout = std::chrono::milliseconds(300);

}  // namespace

Death::Cause how_of(wire::Departure::Kind kind) {
  switch (kind) {
    case wire::Departure::SILENCE: return Death::Cause::heartbeat_timeout;
    case wire::Departure::ENDED: return Death::Cause::process_exited;
    case wire::Departure::BROKE_PROTOCOL:
    case wire::Departure::TWICE: return Death::Cause::protocol_violation;
    default: return Death::Cause::connection_reset;
  }
}

// ---- Opening

void Node::open(PeerId rank) {
  Peer& peer = peers_[rank];
  if (peer.wanted || peer.presence != Presence::here || rank == self_) return;
  peer.wanted = true;
  peer.heard = std::chrono::steady_clock::now();  // the silence deadline starts here
  connect(rank);
}

void Node::connect(PeerId rank) {
  const Peer& peer = peers_[rank];
  const std::uint64_t instance = peer.instance;
  error_code error;
  const IpAddress address = boost::asio::ip::make_address(peer.entry.address, error);
  if (error) return open_again(rank, "'" + peer.entry.address + "' is no address", false);
  auto socket = std::make_shared<Tcp::socket>(io_);
  socket->async_connect(
      {address, peer.entry.control_port}, [this, rank, instance, socket](error_code failed) {
        if (!member() || peers_[rank].instance != instance) return;
        Peer& to = peers_[rank];
        if (to.presence != Presence::here) {
          to.wanted = false;
          return check_leave();
        }
        if (failed)
          return open_again(rank, failed.message(), failed == boost::asio::error::connection_refused);
        to.out = adopt(std::move(*socket), kBodyLimit, Link::Role::outbound);
        to.out->peer = rank;
        wire::Frame frame;
        wire::Hello& hello = *frame.mutable_hello();
        hello.set_protocol(kProtocol);
        hello.set_run(run_);
        hello.set_rank(self_);
        hello.set_incarnation(incarnation());
        hello.set_to_instance(instance);
        hello.set_to_incarnation(to.entry.incarnation);
        if (arrival_) *hello.mutable_arrival() = *arrival_;
        to.out->send(frame);
        send_news(*to.out, 0);
        to.told = news_.last();
        to.out->start();
      });
}

void Node::open_again(PeerId rank, const std::string& why, bool rejected) {
  Peer& peer = peers_[rank];
  if (peer.presence != Presence::here) {
    peer.wanted = false;
    return check_leave();
  }
  if (rejected && farewell_said_) {  // only the farewell was left to send, and the peer is gone
    peer.wanted = false;
    return check_leave();
  }
  const Instant now = std::chrono::steady_clock::now();
  if (!rejected) peer.rejected.reset();
  if (rejected && !peer.rejected) peer.rejected = now;
  if (rejected && now - *peer.rejected > kRejectedTimeout) {
    peer.wanted = false;
    return notification(rank, wire::Departure::ENDED);
  }
  log_.debug("control: cannot connect to rank {}: {}", rank, why);
  if (!peer.retry) peer.retry = std::make_unique<Timer>(io_);
  peer.retry->expires_after(kRetry);
  peer.retry->async_wait([this, rank, instance = peer.instance](error_code error) {
    if (error || !member() || peers_[rank].presence != Presence::here || peers_[rank].instance != instance)
      return;
    connect(rank);
  });
}

void Node::on_hello(Link& link, const wire::Hello& hello) {
  const std::string name = "rank " + std::to_string(hello.rank());
  const auto moved = [&] {
    say_no(link, wire::Rejection::MOVED, "the peer that it calls does not listen here any more");
  };
  if (!member()) {
    if (hello.to_instance() != instance_) return moved();
    return reject(link, wire::Rejection::STARTED, "this peer is in no run");
  }
  if (hello.protocol() != kProtocol)
    return reject(link, wire::Rejection::VERSION, "it speaks another version of the control protocol");
  if (hello.run() != run_) return reject(link, wire::Rejection::RUN, "it belongs to another run");
  if (hello.to_instance() != instance_ || hello.to_incarnation() != incarnation()) return moved();
  if (hello.rank() >= peers_.size() || hello.rank() == self_)
    return reject(link, wire::Rejection::RANK, "it calls itself " + name);
  // A peer that returned may call before this peer has heard of the return.
  if (hello.has_arrival() && options_.elastic) {
    const wire::Member& caller = hello.arrival().member();
    if (caller.rank() != hello.rank() || caller.incarnation() != hello.incarnation())
      return reject(link, wire::Rejection::MALFORMED, "it introduces another peer");
    on_arrival(hello.arrival());
    if (!member()) return say_no(link, wire::Rejection::OVER, "this peer is out of the run");
  }
  Peer& peer = peers_[hello.rank()];
  if (hello.incarnation() < peer.entry.incarnation)
    return reject(link, wire::Rejection::EVICTED,
                  name + " was taken for dead, and lives on as another process (pid " +
                      std::to_string(peer.entry.pid) + ")");
  if (hello.incarnation() > peer.entry.incarnation)
    return reject(link, wire::Rejection::RANK, name + " has had no such incarnation");
  if (peer.presence == Presence::died)
    return reject(link, wire::Rejection::EVICTED, name + " was taken for dead");
  // Sent first, because this peer may be gone before anything else is written.
  if (farewell_said_) send_news(link, farewell_);
  // The caller wants to say farewell, but another peer has already passed that on.
  if (peer.presence == Presence::left) return say_no(link, wire::Rejection::STARTED, name + " has left");
  if (peer.in) return reject(link, wire::Rejection::DUPLICATE, name + " is connected already");
  link.role = Link::Role::inbound;
  link.peer = hello.rank();
  peer.in = link.shared_from_this();
  peer.heard = std::chrono::steady_clock::now();
  wire::Frame frame;
  frame.mutable_welcome()->set_incarnation(incarnation());
  link.send(frame);
  send_news(link, 0);
  peer.told = news_.last();
  if (farewell_said_ && !link.finishing())
    link.finish(leave_until_ - std::chrono::steady_clock::now(), Link::Rest::delivered);
}

void Node::on_welcome(Link& link, const wire::Welcome& welcome) {
  Peer& peer = peers_[link.peer];
  if (peer.out.get() != &link || peer.presence != Presence::here) return;
  if (peer.ready) return malformed(link, "a second Welcome");
  if (welcome.incarnation() != peer.entry.incarnation) return notification(link.peer, wire::Departure::ENDED);
  peer.rejected.reset();
  peer.ready = true;
  out_ready(link.peer);
}

void Node::out_ready(PeerId rank) {
  Peer& peer = peers_[rank];
  tell_news(rank);
  if (farewell_said_) {
    // Sent also if the farewell went out on the other connection: that one may be read after the end of this
    // one, which would look like a death.
    send_news(*peer.out, farewell_);
    return peer.out->finish(leave_until_ - std::chrono::steady_clock::now(), Link::Rest::delivered);
  }
  pump(rank);
}

// A connection that can send now, or null.
Link* Node::usable(const Peer& peer) const {
  if (peer.ready && !peer.out->finishing()) return peer.out.get();
  if (peer.in && !peer.in->finishing()) return peer.in.get();
  return nullptr;
}

void Node::send_news(Link& link, std::uint64_t told) {
  wire::Frame frame;
  std::size_t size = 0;
  news_.since(told, [&](const wire::Change& change) {
    const std::size_t more = change.ByteSizeLong();
    if (size > 0 && size + more > kNewsPerFrame) {
      link.send(frame);
      frame.Clear();
      size = 0;
    }
    *frame.mutable_changes()->add_changes() = change;
    size += more;
  });
  if (size > 0) link.send(frame);
}

// Sends the changes that this peer has not yet sent to that neighbour.
void Node::tell_news(PeerId rank) {
  Peer& peer = peers_[rank];
  if (peer.presence != Presence::here || peer.told == news_.last()) return;
  Link* link = usable(peer);
  if (link == nullptr) return open(rank);  // a new connection begins with all news
  send_news(*link, peer.told);
  peer.told = news_.last();
}

// Sends new changes to all current neighbours, also to those that have just become neighbours.  After the
// farewell this peer sends no more news; check_leave() handles new neighbours.
void Node::spread_news() {
  if (farewell_said_) return;
  for (const PeerId near : neighbours()) tell_news(near);
}

// ---- Watching

// The next kWatched living peers in rank order, upwards (+1) or downwards (-1), nearest first.
std::vector<PeerId> Node::next_living(int direction) const {
  std::vector<PeerId> found;
  const std::size_t n = peers_.size();
  for (std::size_t step = 1; step < n && found.size() < kWatched; ++step) {
    const auto rank = static_cast<PeerId>((self_ + (direction > 0 ? step : n - step)) % n);
    if (peers_[rank].presence == Presence::here) found.push_back(rank);
  }
  return found;
}

std::set<PeerId> Node::neighbours() const {
  std::set<PeerId> found;
  for (const int direction : {+1, -1})
    for (const PeerId rank : next_living(direction)) found.insert(rank);
  return found;
}

void Node::watch() {
  if (state_ != State::member) return;
  const std::vector<PeerId> wanted = next_living(+1);
  for (PeerId rank = 0; rank < peers_.size(); ++rank) {
    Peer& peer = peers_[rank];
    const bool watched = std::find(wanted.begin(), wanted.end(), rank) != wanted.end();
    if (watched && !peer.watched) {
      peer.heard = std::chrono::steady_clock::now();
      open(rank);
    }
    peer.watched = watched;
  }
}

void Node::check_silence() {
  const Instant now = std::chrono::steady_clock::now();
  for (PeerId rank = 0; rank < peers_.size(); ++rank) {
    const Peer& peer = peers_[rank];
    const bool connecting = peer.wanted && !peer.ready;
    if (peer.presence != Presence::here || !(peer.watched || connecting)) continue;
    if (now - peer.heard > options_.heartbeat_timeout) notification(rank, wire::Departure::SILENCE);
  }
}

// ---- Death

void Node::notification(PeerId rank, wire::Departure::Kind kind) {
  if (!member() || peers_[rank].presence != Presence::here) return;
  wire::Departure departure;
  departure.set_rank(rank);
  departure.set_incarnation(peers_[rank].entry.incarnation);
  departure.set_kind(kind);
  departure.set_silent_ns(Duration(std::chrono::steady_clock::now() - peers_[rank].heard).count());
  departure.set_witness(self_);
  depart(departure);
}

// Records the departure of a living peer.
void Node::depart(const wire::Departure& departure) {
  const PeerId rank = departure.rank();
  Peer& peer = peers_[rank];
  const bool dead = !is_farewell(departure.kind());
  const Incarnation ended = peer.entry.incarnation;
  peer.presence = dead ? Presence::died : Presence::left;
  peer.watched = false;
  news_.add(departure);

  const Duration silent(departure.silent_ns());
  const std::string name = "rank " + std::to_string(rank);
  if (dead) {
    // The session says what it means for the run.
    log_.debug("control: {} (host {}, pid {}) is dead: {}; silent for {:.3f} s; noticed by {}", name,
               peer.entry.host, peer.entry.pid, word(departure.kind()), seconds(silent),
               departure.witness() == self_ ? "this peer" : "rank " + std::to_string(departure.witness()));
    send_window_.close(rank, ended,
                  {Errc::peer_gone,
                   name + " (host " + peer.entry.host + ") is dead: " + std::string(word(departure.kind()))});
    mailbox_.add(Death{rank, peer.entry.host, peer.entry.pid, silent, how_of(departure.kind()),
                       departure.witness(), ended});
  } else {
    log_.debug("control: {} (host {}) left", name, peer.entry.host);
    send_window_.close(rank, ended, {Errc::peer_gone, name + " (host " + peer.entry.host + ") has left"});
    mailbox_.add_departed(rank, departure.kind() == wire::Departure::LEFT);
  }
  // A peer that left may have acknowledged messages on the connection that is still being read; closed()
  // counts them.
  const std::size_t open_questions = dead || !peer.out ? peer.unacked.size() : 0;
  if (peer.outbox.size() + open_questions > 0)
    log_.debug("control: {} messages for {} were not delivered", peer.outbox.size() + open_questions, name);
  peer.outbox.clear();
  if (dead || !peer.out) peer.unacked.clear();
  peer.assembly = {};
  if (peer.retry) {
    peer.retry->cancel();
    peer.wanted = peer.out != nullptr;
  }

  // If the peer is alive after all, it learns from this frame that it was declared dead.  A peer that leaves
  // has sent news of others before its farewell, perhaps on the other connection, so that news is still read.
  wire::Frame frame;
  *frame.mutable_changes()->add_changes()->mutable_departure() = departure;
  for (const LinkPtr& link : {peer.in, peer.out}) {
    if (!link) continue;
    if (dead) link->send(frame);
    link->finish(kFarewellTimeout, dead ? Link::Rest::ignored : Link::Rest::delivered);
  }
  spread_news();
  watch();
  check_leave();
  // After the frame that is being read, which may say that another peer has already accepted a waiting
  // joiner.
  if (!rejoining_peers_.empty()) boost::asio::post(io_, [this] { admit_waiting(); });
}

void Node::evict(const std::string& why) {
  if (!member()) return;
  state_ = State::over;
  log_.error("control: {}; this peer is out of the run", why);
  const Error error{Errc::timed_out, why};  // this peer was silent for too long, or its connections broke
  send_window_.close_all(error);
  mailbox_.fail_standing(error);
  for (Peer& peer : peers_) {
    peer.watched = false;
    if (peer.retry) peer.retry->cancel();
    for (const LinkPtr& link : {peer.in, peer.out})
      if (link) link->finish(kFarewellTimeout);
  }
  for (const RejoiningPeer& rejoining_peer : rejoining_peers_) rejoining_peer.link->finish(kFarewellTimeout);
  rejoining_peers_.clear();
  if (leave_done_) left(Failure(error));
}

}  // namespace gossamer::control
