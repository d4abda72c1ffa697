// Peers that join a running run, and the news of departures and arrivals.
//
// Only the lowest living rank accepts joiners, so that two processes cannot become the same incarnation.  All
// other peers redirect joiners to it.  A joiner waits until the earlier incarnation of its rank is known to
// be gone.  Then it gets the roster and is a peer like any other.  Its arrival is passed on in the same way
// as a death.
//
// If the lowest rank dies, its news of an accepted joiner may arrive after the next rank has accepted another
// one.  The same process may be accepted twice as the same incarnation without harm.  If two processes were
// accepted, each peer that hears of both declares that incarnation dead.  Both processes learn this, and the
// next one gets a new incarnation.
#include <algorithm>
#include <boost/asio/post.hpp>

#include "runtime/control/node.h"

namespace gossamer::control {
namespace {

// How many addresses of living peers a joiner is told.
constexpr std::size_t kLivingTold = 8;

std::string describe(const Roster::Entry& entry) {
  return "peer " + std::to_string(entry.rank) + " (host " + entry.host + ", pid " +
         std::to_string(entry.pid) + ")";
}

bool on_loopback(const std::string& address) {
  boost::system::error_code not_literal;
  const IpAddress literal = boost::asio::ip::make_address(address, not_literal);
  return !not_literal && is_loopback(literal);
}

bool here(const std::string& address) {
  boost::system::error_code not_literal;
  const IpAddress literal = boost::asio::ip::make_address(address, not_literal);
  return !not_literal && is_local(literal);
}

wire::Member member_of(const Roster::Entry& entry, std::uint64_t instance, bool loopback_only) {
  wire::Member member;
  member.set_rank(entry.rank);
  member.set_host(entry.host);
  member.set_address(entry.address);
  member.set_control_port(entry.control_port);
  member.set_pid(entry.pid);
  member.set_incarnation(entry.incarnation);
  member.set_transport_address(entry.transport_address);
  member.set_instance(instance);
  member.set_loopback_only(loopback_only);
  return member;
}

}  // namespace

Roster::Entry entry_of(const wire::Member& member) {
  return {member.rank(),
          member.host(),
          member.address(),
          static_cast<std::uint16_t>(member.control_port()),
          member.pid(),
          member.incarnation(),
          member.transport_address()};
}

bool plausible(const wire::Member& member, std::size_t peers) {
  return member.rank() < peers && member.control_port() > 0 && member.control_port() <= 65535 &&
         member.incarnation() > 0;
}

// ---- Accepting

// The peer that accepts joiners: the lowest living rank that is not leaving.
std::optional<PeerId> Node::lowest_staying() const {
  for (PeerId rank = 0; rank < peers_.size(); ++rank)
    if (rank == self_ ? state_ == State::member : peers_[rank].presence == Presence::here) return rank;
  return std::nullopt;
}

void Node::on_return(Link& link, const wire::Join& join) {
  if (!member()) return say_no(link, wire::Rejection::OVER, "it is out of the run");
  if (auto rejection = misfit(own_join(), join, "the run")) {
    warnings_.add("refused " + describe(join) + ": " + rejection->reason());
    return say_no(link, rejection->code(), rejection->reason());
  }
  if (!join.failure().empty()) {
    warnings_.add(failure_of(join));
    return say_no(link, wire::Rejection::FAILED, "the run goes on");
  }
  if (lowest_staying() != self_) return send_on(link);
  // The same process may have joined before, over a connection that broke.
  for (const RejoiningPeer& rejoining_peer : rejoining_peers_)
    if (rejoining_peer.join.instance() == join.instance()) rejoining_peer.link->finish(kFarewellTimeout);
  std::erase_if(rejoining_peers_, [&](const RejoiningPeer& r) { return r.join.instance() == join.instance(); });
  link.role = Link::Role::joiner;
  const RejoiningPeer rejoining_peer{link.shared_from_this(), join};
  rejoining_peers_.push_back(rejoining_peer);
  admit_waiting();
  if (link.role != Link::Role::joiner || link.finishing()) return;
  log_.debug("control: {} wants to return; {}", describe(join), obstacle(join));
  tell_rejoining_peer(rejoining_peer);
}

// Accepts all joiners that need not wait, in the order of their arrival.
void Node::admit_waiting() {
  if (!member()) return;
  std::vector<RejoiningPeer> waiting;
  waiting.swap(rejoining_peers_);
  for (RejoiningPeer& rejoining_peer : waiting) {
    if (rejoining_peer.link->finishing() || links_.count(rejoining_peer.link) == 0) continue;
    if (lowest_staying() != self_)
      send_on(*rejoining_peer.link);
    else if (!admit(rejoining_peer))
      rejoining_peers_.push_back(std::move(rejoining_peer));
  }
}

// Returns true if this joiner was accepted or refused, false if it has to wait.
bool Node::admit(const RejoiningPeer& rejoining_peer) {
  const wire::Join& join = rejoining_peer.join;
  std::optional<PeerId> rank;
  for (PeerId r = 0; r < peers_.size() && !rank; ++r) {
    const Peer& peer = peers_[r];
    // Another peer has accepted this process, but could not send it the roster.
    if (peer.presence == Presence::here && peer.instance == join.instance() && r != self_) {
      if (peer.in) return false;
      let_in(r, rejoining_peer.link);
      return true;
    }
    if (peer.presence != Presence::here && (!join.has_rank() || join.rank() == r)) rank = r;
  }
  if (!rank) return false;
  auto address = address_of(join, *rejoining_peer.link);
  if (!address) {
    reject(*rejoining_peer.link, wire::Rejection::UNREACHABLE, address.error().message);
    return true;
  }
  const Roster::Entry entry{*rank,
                            join.host(),
                            *address,
                            static_cast<std::uint16_t>(join.control_port()),
                            join.pid(),
                            peers_[*rank].entry.incarnation + 1,
                            join.transport_address()};
  wire::Arrival arrival;
  *arrival.mutable_member() = member_of(entry, join.instance(), join.loopback_only());
  if (const wire::Departure* previous = news_.departure(*rank)) *arrival.mutable_previous() = *previous;
  arrive(arrival, rejoining_peer.link);
  return true;
}

// The address at which the other peers reach the joiner.
Result<std::string> Node::address_of(const wire::Join& join, const Link& link) const {
  const std::string address =
      join.address().empty() ? plain(link.remote().address()).to_string() : join.address();
  const bool far = !is_local(link.remote().address());
  for (const Peer& peer : peers_) {
    if (peer.presence != Presence::here) continue;
    if (far && peer.loopback_only)
      return fail(Errc::unsupported, describe(peer.entry) + " listens on " + peer.entry.address +
                                         " only, which " + describe(join) + " on another host cannot reach");
    if (!on_loopback(address) || here(peer.entry.address)) continue;
    if (join.loopback_only())
      return fail(Errc::unsupported,
                  describe(join) + " listens on " + address + " only, which " + describe(peer.entry) +
                      " on another host cannot reach: start it with an address or interface of its "
                      "network");
    const std::string& own = peers_[self_].entry.address;
    return on_loopback(own) ? primary_address().to_string() : own;
  }
  return address;
}

// The address at which the process behind `asker` reaches that peer.
std::string Node::address_for(const Link& asker, const Peer& peer) const {
  // A peer on loopback is on this machine, so the address that the asker has called reaches it.
  const bool far = on_loopback(peer.entry.address) && !is_local(asker.remote().address());
  return far ? plain(asker.local().address()).to_string() : peer.entry.address;
}

// Addresses of other peers that the asker can try if rank `asked` does not answer.
std::vector<std::string> Node::living_for(const Link& asker, PeerId asked) const {
  std::vector<std::string> living;
  for (std::size_t step = 1; step < peers_.size() && living.size() < kLivingTold; ++step) {
    const Peer& peer = peers_[(self_ + step) % peers_.size()];
    if (peer.presence == Presence::here && peer.entry.rank != asked)
      living.push_back(format_host_port(address_for(asker, peer), peer.entry.control_port));
  }
  return living;
}

// Why the joiner has to wait.
std::string Node::obstacle(const wire::Join& join) const {
  if (!join.has_rank()) return "no peer of the run is known to be dead yet";
  return "the earlier " + describe(peers_[join.rank()].entry) + " is not known to be dead yet";
}

void Node::tell_rejoining_peer(const RejoiningPeer& rejoining_peer) {
  wire::Frame frame;
  wire::Waiting& waiting = *frame.mutable_waiting();
  waiting.set_missing(obstacle(rejoining_peer.join));
  waiting.set_started(true);
  for (std::string& address : living_for(*rejoining_peer.link, self_)) waiting.add_living(std::move(address));
  rejoining_peer.link->send(frame);
}

void Node::send_on(Link& link) {
  const auto to = lowest_staying();
  if (!to) return say_no(link, wire::Rejection::OVER, "it is the last one, and leaves");
  const Peer& peer = peers_[*to];
  wire::Frame frame;
  wire::Redirect& redirect = *frame.mutable_redirect();
  redirect.set_instance(instance_);
  redirect.set_address(format_host_port(address_for(link, peer), peer.entry.control_port));
  for (std::string& address : living_for(link, *to)) redirect.add_living(std::move(address));
  link.send(frame);
  link.finish(kFarewellTimeout);
}

// Sends the roster to an accepted joiner, whose arrival all peers know or will hear of.  The connection of
// the joiner becomes its connection to this peer.
void Node::let_in(PeerId rank, const LinkPtr& link) {
  wire::Frame frame;
  wire::Roster& roster = *frame.mutable_roster();
  roster.set_run(run_);
  roster.set_coordinator(self_);
  roster.set_started(true);
  for (const Peer& member : peers_) {
    Roster::Entry entry = member.entry;
    entry.address = address_for(*link, member);
    *roster.add_members() = member_of(entry, member.instance, member.loopback_only);
  }
  news_.since(0, [&](const wire::Change& change) { *roster.add_changes() = change; });
  link->send(frame);
  link->role = Link::Role::inbound;
  link->peer = rank;
  Peer& peer = peers_[rank];
  peer.in = link;
  peer.told = news_.last();
}

// ---- News

void Node::on_changes(const wire::Changes& changes) {
  for (const wire::Change& change : changes.changes()) {
    if (!member()) return;
    if (change.has_departure()) on_departure(change.departure());
    if (change.has_arrival() && options_.elastic) on_arrival(change.arrival());
  }
}

void Node::on_departure(const wire::Departure& departure) {
  if (departure.rank() >= peers_.size()) return;
  Peer& peer = peers_[departure.rank()];
  const Incarnation known = peer.entry.incarnation;
  if (departure.incarnation() < known) return;
  if (departure.rank() == self_) {
    if (is_farewell(departure.kind()) && departure.incarnation() == known) return;
    return evict("rank " + std::to_string(departure.witness()) +
                 " took this peer for dead: " + std::string(word(departure.kind())) + ", after " +
                 std::to_string(departure.silent_ns() / 1'000'000) + " ms");
  }
  if (peer.presence == Presence::here) {
    wire::Departure ended = departure;
    ended.set_incarnation(known);
    depart(ended);
  }
  if (departure.incarnation() == known || !member()) return;
  // An incarnation has ended before this peer heard of its start.  Other peers may have heard of the start
  // and relied on it, so the end is reported.
  mailbox_.add_unheard(Death{departure.rank(), peer.entry.host, 0, Duration(departure.silent_ns()),
                             how_of(departure.kind()), departure.witness(), departure.incarnation()});
  peer.entry.incarnation = departure.incarnation();
  peer.instance = 0;
  peer.presence = Presence::died;
  news_.add(departure);
  spread_news();
}

void Node::on_arrival(const wire::Arrival& arrival) {
  const wire::Member& member = arrival.member();
  if (!plausible(member, peers_.size())) return;
  const PeerId rank = member.rank();
  Peer& peer = peers_[rank];
  const Incarnation known = peer.entry.incarnation;
  if (member.incarnation() < known) return;
  if (member.incarnation() == known) {
    if (peer.presence != Presence::here || peer.instance == member.instance()) return;
    if (rank == self_)
      return evict("another process (host " + member.host() + ", pid " + std::to_string(member.pid()) +
                   ") came as this peer at the same time");
    return notification(rank, wire::Departure::TWICE);
  }
  if (rank == self_)
    return evict("this peer was taken for dead, and lives on as another process (host " + member.host() +
                 ", pid " + std::to_string(member.pid()) + ")");
  if (peer.presence == Presence::here) {
    wire::Departure ended = arrival.previous();
    ended.set_rank(rank);
    ended.set_incarnation(known);
    depart(ended);
    if (!this->member()) return;
  }
  arrive(arrival, nullptr);
}

// Records a new incarnation of a rank that is gone.  `link` is the joiner's connection if this peer accepts
// it.
void Node::arrive(const wire::Arrival& arrival, const LinkPtr& link) {
  const wire::Member& member = arrival.member();
  const PeerId rank = member.rank();
  Peer& peer = peers_[rank];
  detach(peer.in);
  detach(peer.out);
  peer = Peer{};
  peer.entry = entry_of(member);
  peer.instance = member.instance();
  peer.loopback_only = member.loopback_only();
  peer.heard = std::chrono::steady_clock::now();
  told_farewell_.erase(rank);
  news_.add(arrival);
  log_.debug("control: rank {} returned (host {}, pid {}), as incarnation {}", rank, member.host(),
             member.pid(), member.incarnation());
  mailbox_.add(peer.entry);
  if (link) let_in(rank, link);
  spread_news();
  watch();
  check_leave();
  if (!rejoining_peers_.empty()) boost::asio::post(io_, [this] { admit_waiting(); });
}

// Ends a connection that belongs to an earlier incarnation.
void Node::detach(LinkPtr& link) {
  if (!link) return;
  link->role = Link::Role::former;
  link->finish(kFarewellTimeout);
  link.reset();
}

}  // namespace gossamer::control
