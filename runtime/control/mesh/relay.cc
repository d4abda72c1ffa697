#include "runtime/control/mesh/relay.h"

#include <algorithm>
#include <set>
#include <utility>

namespace gossamer::control {

using boost::system::error_code;

namespace {

// A fixed run waits many minutes for a silent peer, but looks for a new path much earlier.
constexpr Duration kFixedRunPathTimeout = std::chrono::seconds(50);

Duration path_timeout(const ControlOptions& options) {
  if (options.elastic) return options.heartbeat_timeout;
  return std::min(options.heartbeat_timeout, kFixedRunPathTimeout);
}

}  // namespace

void Relay::forward(ControlLink& link, PeerId to, std::optional<wire::Frame> first) {
  const LinkPtr client = link.shared_from_this();
  links_.set_handler(client, this);
  if (!members_.in_run() || to >= members_.size() || to == members_.self() || !members_.alive(to))
    return link.finish(kCloseTimeout);
  link.pause();
  dialer_.dial(to, timeout_,
               [this, client, first = std::move(first)](error_code error, const SocketPtr& socket) {
                 if (error || !members_.in_run() || !links_.handler(client))
                   return client->finish(kCloseTimeout);
                 const LinkPtr server =
                     links_.add(std::move(*socket), ControlLink::Direction::outbound, this, kRosterBodyLimit);
                 other_end_[client.get()] = server;
                 other_end_[server.get()] = client;
                 if (first) server->send(*first);
                 client->resume();
               });
}

// The flow control of the two peers bounds what is queued here.
void Relay::on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) {
  const auto other = other_end_.find(&link);
  if (other == other_end_.end()) return;
  other->second->send(frame, std::make_shared<const std::string>(payload), 0, payload.size());
}

void Relay::on_closed(ControlLink& link, ControlLink::CloseReason) {
  const auto other = other_end_.extract(&link);
  if (!other) return;
  other_end_.erase(other.mapped().get());
  other.mapped()->finish(kCloseTimeout);
}

PathFinder::PathFinder(Dialer& dialer, const ControlOptions& options, MemberTable& members,
                       PeerConnections& connections, FailureDetector& detector,
                       const MessageChannel& messages, LinkPool& links, Log& log)
    : dialer_(dialer),
      elastic_(options.elastic),
      interval_(options.heartbeat_interval),
      timeout_(path_timeout(options)),
      members_(members),
      connections_(connections),
      detector_(detector),
      messages_(messages),
      links_(links),
      log_(log),
      paths_(options.peers) {}

void PathFinder::tick() {
  const Instant now = steady_now();
  std::erase_if(probes_, [&](const auto& entry) {
    const bool expired = now - entry.second.started > timeout_;
    if (expired) links_.abort(entry.first);
    return expired;
  });
  for (PeerId rank = 0; members_.in_run() && rank < members_.size(); ++rank) {
    Path& path = paths_[rank];
    if (!members_.alive(rank) || (!elastic_ && members_.shares_machine(rank))) {
      path = {};
    } else if (is_silent(rank, now)) {
      on_silence(rank, now);
    } else {
      path.silence = {};
      if (path.relayed && now - path.probed >= timeout_) probe(rank, rank);
    }
  }
}

void PathFinder::on_silence(PeerId rank, Instant now) {
  Path& path = paths_[rank];
  // The peer's own heartbeats may still arrive, but no view can be agreed with a member that receives
  // nothing.
  path.silence += interval_;
  if (elastic_ && members_.active() && path.silence > 3 * timeout_) {
    if (is_cut_off(now))
      return members_.evict_self("no other machine answers this peer; check its firewall and network");
    return detector_.declare_dead(rank, wire::Departure::HEARTBEAT_TIMEOUT);
  }
  // There is time for three relays before the peer is declared dead.
  if (now - path.probed < timeout_ / 5) return;
  if (!connections_.connecting(rank) && !members_.shares_machine(rank)) probe(rank, rank);
  if (!elastic_ && !members_.is_separated(rank)) return;
  if (const auto via = next_relay(rank)) probe(rank, *via);
}

// If several machines are silent and none replies, the fault is at this end.
bool PathFinder::is_cut_off(Instant now) const {
  std::set<std::uint64_t> silent;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    if (!members_.alive(rank) || members_.shares_machine(rank)) continue;
    if (paths_[rank].silence > timeout_)
      silent.insert(members_[rank].place().machine());
    else if (now - connections_.last_reply(rank) < 2 * timeout_)
      return false;
  }
  return silent.size() > 1;
}

bool PathFinder::is_silent(PeerId rank, Instant now) {
  std::optional<Instant>& since = paths_[rank].expected_since;
  if (!detector_.monitors(rank) && !messages_.has_undelivered(rank)) {
    since.reset();
    return false;
  }
  // A receiver whose inbox is full withholds its acknowledgements, but answers pings.
  if (ControlLink* const link = connections_.outbound(rank); link && since && !detector_.monitors(rank)) {
    wire::Frame ping;
    ping.mutable_ping();
    link->send(ping);
  }
  if (!since) since = now;
  return now - std::max(*since, connections_.last_reply(rank)) > interval_ + timeout_ / 5;
}

// Spreads the probes over all members, because a coordinator may have to send many at once.
std::optional<PeerId> PathFinder::next_relay(PeerId rank) {
  std::vector<PeerId> others;
  for (PeerId other = 0; other < members_.size(); ++other)
    if (other != rank && other != members_.self() && members_.alive(other) &&
        !members_[other].outbound_only())
      others.push_back(other);
  if (others.empty()) return std::nullopt;
  // Neighbouring ranks often fail together.
  const std::size_t stride = others.size() < 6 ? 1 : others.size() / 3;
  return others[(members_.self() + rank + stride * paths_[rank].probes++) % others.size()];
}

void PathFinder::probe(PeerId to, PeerId via) {
  const Probe attempt{to, via, members_[to].incarnation(), steady_now()};
  paths_[to].probed = attempt.started;
  dialer_.dial(via, timeout_, [this, attempt](error_code error, const SocketPtr& socket) {
    if (error || !members_.in_run()) return;
    const LinkPtr link = links_.add(std::move(*socket), ControlLink::Direction::outbound, this);
    probes_.emplace(link, attempt);
    wire::Frame frame;
    if (attempt.via != attempt.to) {
      frame.mutable_relay()->set_run(members_.run_id());
      frame.mutable_relay()->set_to(attempt.to);
      link->send(frame);
    }
    frame.mutable_probe()->set_to_instance(members_[attempt.to].instance());
    link->send(frame);
  });
}

void PathFinder::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  const auto entry = probes_.extract(link.shared_from_this());
  if (!entry) return;
  const auto& [to, via, incarnation, started] = entry.mapped();
  const bool is_current =
      members_.in_run() && members_.alive(to) && members_[to].incarnation() == incarnation;
  // A peer that was only slow answers on both paths.
  const bool is_better = (via == to && paths_[to].relayed) || connections_.last_reply(to) < started;
  if (!frame.has_pong() || !is_current || !is_better || !connections_.replace_outbound(to, entry.key()))
    return link.finish(kCloseTimeout);
  paths_[to].relayed = via != to;
  if (via == to)
    log_.info("control: peer {} is reachable directly again", to);
  else
    log_.warn("control: peer {} does not answer directly; reaching it through peer {}", to, via);
}

void PathFinder::on_closed(ControlLink& link, ControlLink::CloseReason) {
  probes_.erase(link.shared_from_this());
}

}  // namespace gossamer::control
