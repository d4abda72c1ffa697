// The start of a run: the collector gathers the peers, and each peer reads the roster.  The search for the
// collector is in node_seek.cc.
#include <unistd.h>

#include <algorithm>
#include <boost/asio/post.hpp>
#include <random>

#include "base/check.h"
#include "runtime/control/node.h"
#include "runtime/control/preflight.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

// All facts of a peer, beside the longest transport address, fit into a frame.
constexpr std::size_t kFactsLimit = std::size_t{24} << 10;

std::int64_t own_time() { return Duration(std::chrono::system_clock::now().time_since_epoch()).count(); }

}  // namespace

wire::Join Node::own_join() const {
  wire::Join join;
  join.set_protocol(kProtocol);
  join.set_software_version(options_.software_version);
  join.set_run_hash(options_.run_hash);
  join.set_peers(static_cast<std::uint32_t>(options_.peers));
  if (options_.rank) join.set_rank(*options_.rank);
  join.set_pid(::getpid());
  join.set_host(machine_);
  join.set_address(listening_.advertise);
  join.set_control_port(port_);
  join.set_loopback_only(listening_.loopback_only);
  join.set_transport_address(transport_address_);
  join.set_instance(instance_);
  join.set_elastic(options_.elastic);
  join.set_time_ns(own_time());
  join.set_failure(failure_);
  join.set_launch(options_.launch);
  std::size_t size = 0;
  for (const ConfigField& fact : options_.config_fields) {
    size += fact.name.size() + fact.value.size() + 16;
    if (size > kFactsLimit) break;
    wire::ConfigField& told = *join.add_facts();
    told.set_name(fact.name);
    told.set_value(fact.value);
  }
  return join;
}

void Node::join(std::string transport_address, Joined done) {
  if (state_ != State::idle) return done(fail(Errc::invalid_argument, "join() can be called once only"));
  if (transport_address.size() > kTransportAddressLimit)
    return done(fail(Errc::invalid_argument,
                     "a transport address of " + std::to_string(transport_address.size()) +
                         " bytes; at most " + std::to_string(kTransportAddressLimit) + " can be told"));
  transport_address_ = std::move(transport_address);
  joined_ = std::move(done);
  constexpr auto kQuietWait = std::chrono::seconds(5);  // before the log says what is missing
  say_missing_ = std::chrono::steady_clock::now() + kQuietWait;
  join_timer_.expires_after(std::chrono::duration_cast<Timer::duration>(options_.join_timeout));
  join_timer_.async_wait([this](error_code error) {
    if (!error) join_timeout();
  });
  if (coordinator_) return collect();
  state_ = State::seeking;
  seek();
}

void Node::decline(std::string why, Done done) {
  failure_ = why.substr(0, kFactsLimit / 4);
  join({}, [done = std::move(done)](const Result<Roster>&) { done({}); });
}

void Node::collect() {
  state_ = State::collecting;
  coordinator_ = true;
  rendezvous_state_ = std::make_unique<RendezvousState>(own_join());
  if (!failure_.empty()) ending_ = Ending{wire::Rejection::FAILED, {Errc::aborted, failure_of(own_join())}, {}};
  // Between machines, a wrong address is the most likely reason why peers do not arrive, so it is logged.
  else if (rendezvous_on_loopback_ || listening_.loopback_only)
    log_.debug("control: collecting {} peers at {}", options_.peers, address());
  else
    log_.info("control: collecting {} peers at {}", options_.peers, address());
  unpark();
  // Another process may be started in place of this one.
  if (ending_ && options_.elastic) return join_failed(ending_->error);
  if (ending_) return check_ending();
  if (state_ == State::collecting && rendezvous_state_->complete()) gather_complete();
}

void Node::on_join(Link& link, const wire::Join& join) {
  if (join.instance() == instance_) {  // this peer called itself under another name
    wire::Frame frame;
    frame.mutable_redirect()->set_instance(instance_);
    link.send(frame);
    return link.finish(kFarewellTimeout);
  }
  if (state_ == State::collecting) {
    if (ending_) return tell_ending(link, join);
    if (auto rejection = rendezvous_state_->add(join, {link.remote().address(), link.local().address()})) {
      warnings_.add("refused " + describe(join) + ": " + rejection->reason());
      if (misfit_for_good(join, *rejection)) {
        link.role = Link::Role::joiner;
        joiners_[join.instance()] = link.shared_from_this();
        return gather_failed(wire::Rejection::MISFIT,
                             {Errc::version, describe(join) + " does not fit the run: " + rejection->reason()});
      }
      wire::Frame frame;
      *frame.mutable_rejection() = std::move(*rejection);
      link.send(frame);
      link.finish(kFarewellTimeout);
      return tell_waiting();
    }
    check_clock(join);
    if (!join.failure().empty() && options_.elastic) {
      log_.warn("control: {}", failure_of(join));
      rendezvous_state_->rejected(join.has_rank() ? std::optional(join.rank()) : std::nullopt, describe(join),
                          "failed before it joined: " + join.failure());
      say_no(link, wire::Rejection::FAILED, "the others wait for another process in its place");
      return tell_waiting();
    }
    link.role = Link::Role::joiner;
    joiners_[join.instance()] = link.shared_from_this();
    if (!join.failure().empty()) {
      log_.warn("control: {}", failure_of(join));
      return gather_failed(wire::Rejection::FAILED, {Errc::aborted, failure_of(join)});
    }
    log_.debug("control: {} joined from {}; {}", describe(join), remote_name(link),
               rendezvous_state_->complete() ? "all peers are here" : rendezvous_state_->absent());
    if (rendezvous_state_->complete()) return gather_complete();
    wire::Frame frame;
    frame.mutable_waiting()->set_missing(rendezvous_state_->absent());
    return link.send(frame);
  }
  if (state_ == State::idle || state_ == State::seeking) {
    // A loopback rendezvous is on this machine, so the joiner can use the address that it has just called.
    const std::string host =
        rendezvous_on_loopback_ ? plain(link.local().address()).to_string() : rendezvous_.host;
    wire::Frame frame;
    frame.mutable_redirect()->set_instance(instance_);
    frame.mutable_redirect()->set_address(format_host_port(host, rendezvous_.port));
    link.send(frame);
    return link.finish(kFarewellTimeout);
  }
  if (options_.elastic) return on_return(link, join);
  reject(link, wire::Rejection::STARTED,
         member() ? "the run has started already, with " + std::to_string(options_.peers) +
                        " peers, and is not elastic: no process can join it now"
                  : "this peer's run is over");
}

// Whether the launcher will start no other process in the place of this one.
bool Node::misfit_for_good(const wire::Join& join, const wire::Rejection& rejection) const {
  return !options_.elastic && !options_.launch.empty() && join.launch() == options_.launch &&
         (rejection.code() == wire::Rejection::VERSION || rejection.code() == wire::Rejection::RUN);
}

void Node::tell_waiting() {
  wire::Frame frame;
  frame.mutable_waiting()->set_missing(rendezvous_state_->absent());
  for (const auto& [instance, link] : joiners_) link->send(frame);
}

// What join() waits for.
std::string Node::awaited() const {
  if (rendezvous_state_) return "the others; " + rendezvous_state_->absent();
  if (accepted_) return (in_flight_ ? "" : "the others; ") + missing_;
  return "an answer from " + options_.rendezvous + (last_failure_.empty() ? "" : " (" + last_failure_ + ")");
}

void Node::gather_complete() {
  const std::uint64_t run = (std::uint64_t{std::random_device{}()} << 32) | std::random_device{}();
  auto roster = rendezvous_state_->roster(run);
  if (!roster) return gather_failed(wire::Rejection::UNREACHABLE, roster.error());
  wire::Frame frame;
  *frame.mutable_roster() = *roster;
  for (const auto& [instance, link] : joiners_) link->send(frame);
  // The connection of a joiner becomes its connection to the collector.
  std::map<std::uint64_t, LinkPtr> joiners;
  joiners.swap(joiners_);
  auto entered = become_member(*roster, nullptr);
  GOSSAMER_CHECK(entered.has_value(), "the collector believes its own roster");
  for (const wire::Member& member : roster->members()) {
    const auto found = joiners.find(member.instance());
    if (found == joiners.end()) continue;
    found->second->role = Link::Role::inbound;
    found->second->peer = member.rank();
    peers_[member.rank()].in = found->second;
  }
}

// Tells all joiners.  This peer's join() ends when they have read it, because its process may end then.
void Node::gather_failed(wire::Rejection::Code code, const Error& error) {
  ending_ = Ending{code, error, {}};
  for (const auto& [instance, link] : joiners_) {
    ending_->told.insert(instance);
    say_no(*link, code, error.message);
  }
  check_ending();
}

// To a process that comes too late for gather_failed().
void Node::tell_ending(Link& link, const wire::Join& join) {
  ending_->told.insert(join.instance());
  joiners_[join.instance()] = link.shared_from_this();
  link.role = Link::Role::joiner;
  say_no(link, ending_->code, ending_->error.message);
}

// If a peer has failed or does not fit, those that are still to come would wait in vain for this one.
void Node::check_ending() {
  const bool early = ending_->code == wire::Rejection::FAILED || ending_->code == wire::Rejection::MISFIT;
  const bool all = !early || ending_->told.size() + 1 >= options_.peers;
  if (all && joiners_.empty()) join_failed(ending_->error);
}

void Node::check_clock(const wire::Join& join) {
  if (join.time_ns() == 0 || join.host() == machine_ || !clocks_.insert(join.host()).second) return;
  const std::string problem = check_clock_skew(join.host(), Duration(join.time_ns() - own_time()));
  if (!problem.empty()) log_.warn("control: {}", problem);
}

// ---- The roster

Result<> Node::become_member(const wire::Roster& roster, LinkPtr coordinator) {
  const auto wrong = [](std::string_view why) {
    return fail(Errc::corrupt, "the collector's roster is wrong: " + std::string(why));
  };
  if (static_cast<std::size_t>(roster.members_size()) != options_.peers)
    return wrong("another number of peers");
  if (roster.coordinator() >= options_.peers) return wrong("no such collector");
  if (roster.started() && !options_.elastic) return wrong("it is of a run under way");
  std::vector<Peer> peers(options_.peers);
  bool found = false;
  const Instant now = std::chrono::steady_clock::now();
  for (PeerId rank = 0; rank < options_.peers; ++rank) {
    const wire::Member& member = roster.members(static_cast<int>(rank));
    if (member.rank() != rank || !plausible(member, options_.peers)) return wrong("a member that cannot be");
    peers[rank].entry = entry_of(member);
    peers[rank].instance = member.instance();
    peers[rank].loopback_only = member.loopback_only();
    peers[rank].heard = now;
    if (member.instance() != instance_) continue;
    if (found || (options_.rank && *options_.rank != rank)) return wrong("it gives this peer another rank");
    self_ = rank;
    found = true;
  }
  if (!found) return wrong("this peer is not in it");
  if (coordinator && roster.coordinator() == self_) return wrong("it calls this peer the collector");
  for (const wire::Change& change : roster.changes()) {
    const PeerId rank = change.has_departure() ? change.departure().rank() : change.arrival().member().rank();
    if (rank >= options_.peers || (rank == self_ && change.has_departure()))
      return wrong("a change that cannot be");
    if (change.has_departure())
      peers[rank].presence = is_farewell(change.departure().kind()) ? Presence::left : Presence::died;
  }

  peers_ = std::move(peers);
  run_ = roster.run();
  state_ = State::member;
  join_timer_.cancel();
  rendezvous_state_.reset();
  seeking_.reset();
  bool run_ended = false;
  for (const wire::Change& change : roster.changes()) {
    run_ended |= change.departure().kind() == wire::Departure::LEFT;
    if (change.has_departure())
      news_.add(change.departure());
    else
      news_.add(change.arrival());
    if (change.arrival().member().instance() == instance_) arrival_ = change.arrival();
  }
  std::vector<Incarnation> incarnations;
  std::vector<PeerId> departed;
  for (Peer& peer : peers_) {
    incarnations.push_back(peer.entry.incarnation);
    peer.entry.alive = peer.presence == Presence::here;
    if (peer.presence == Presence::left) departed.push_back(peer.entry.rank);
  }
  mailbox_.begin(incarnations, std::move(departed), run_ended);
  send_window_.open(incarnations);
  for (const Peer& peer : peers_) {
    if (peer.presence == Presence::here) continue;
    const std::string fate = peer.presence == Presence::left ? " had left" : " was dead";
    send_window_.close(
        peer.entry.rank, peer.entry.incarnation,
        {Errc::peer_gone, "rank " + std::to_string(peer.entry.rank) + fate + " before this peer came"});
  }
  if (coordinator) {
    Peer& peer = peers_[roster.coordinator()];
    peer.told = news_.last();
    coordinator->role = Link::Role::outbound;
    coordinator->peer = roster.coordinator();
    peer.out = std::move(coordinator);
    peer.wanted = peer.ready = true;
  }
  Roster told;
  told.self = self_;
  told.started = roster.started();
  for (const Peer& peer : peers_) told.peers.push_back(peer.entry);
  if (told.started)
    log_.info("control: returned to the running run as rank {}, incarnation {}", self_, incarnation());
  log_.debug("control: rank {} of {} peers; the others reach it at {}", self_, peers_.size(),
             format_host_port(told.peers[self_].address, port_));
  const Joined done = std::exchange(joined_, nullptr);
  // The links of the collector get their ranks after this call, so the rest waits for the next turn.
  boost::asio::post(io_, [this] {
    if (!member()) return;
    unpark();
    watch();
  });
  done(std::move(told));
  return {};
}

}  // namespace gossamer::control
