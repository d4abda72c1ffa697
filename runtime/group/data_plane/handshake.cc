#include "runtime/group/data_plane/handshake.h"

#include <fmt/format.h>

#include <algorithm>
#include <future>
#include <limits>
#include <set>
#include <thread>

#include "base/message.h"
#include "runtime/control/mesh/overlay.h"
#include "runtime/group/data_plane/data_plane.pb.h"
#include "transports/tcp/tcp.h"

namespace gossamer {
namespace {

// Like unreachable(), but on every path that the dialer knows.
std::vector<std::string> dial_all(SharedPort& dialer, const std::vector<const Roster::Entry*>& peers) {
  constexpr Duration kTimeout = 2 * kReachTimeout;  // a peer may have to call back
  std::vector<std::future<std::string>> causes;
  for (const Roster::Entry* peer : peers) {
    const auto cause = std::make_shared<std::promise<std::string>>();
    causes.push_back(cause->get_future());
    const SharedPort::Request request{.rank = peer->rank,
                                      .timeout = peer->outbound_only ? kTimeout : kReachTimeout};
    dialer.dial(request, [cause](const Result<FileDescriptor>& socket) {
      cause->set_value(socket ? "" : socket.error().message);
    });
  }
  std::vector<std::string> errors;
  const auto deadline = std::chrono::steady_clock::now() + 2 * kTimeout;
  for (std::size_t i = 0; i < peers.size(); ++i) {
    const bool is_ready = causes[i].wait_until(deadline) == std::future_status::ready;
    std::string cause = is_ready ? causes[i].get() : "no response";
    if (cause.empty()) continue;
    if (errors.empty()) cause += kReachRemedy;
    errors.push_back(fmt::format("cannot reach peer {} ({}) at {}: {}", peers[i]->rank, peers[i]->host,
                                 peers[i]->address, cause));
  }
  return errors;
}

std::vector<const Roster::Entry*> first_peers_of_hosts(const Roster& roster) {
  std::set<std::pair<std::string, std::uint64_t>> hosts;  // machines may have equal names
  std::vector<const Roster::Entry*> peers;
  for (const Roster::Entry& peer : roster.peers)
    if (peer.alive && hosts.emplace(peer.host, peer.machine).second) peers.push_back(&peer);
  return peers;
}

std::string encode_trial_result(bool works) {
  wire::FabricTrialResult result;
  result.set_works(works);
  return result.SerializeAsString();
}

// Rank 0 greets each other host over `fabric`, collects their reports, and announces the result. A host
// stops polling before it reports, so it cannot discard the first messages of the run.
Result<bool> connects_hosts(Fabric& fabric, const Roster& roster, Messenger& messenger, Duration timeout) {
  constexpr std::string_view kTopic = "fabric-trial";
  const std::vector<const Roster::Entry*> hosts = first_peers_of_hosts(roster);
  if (hosts.size() == 1) return true;
  const SteadyClock clock;
  const auto wait_until = [&](Duration limit, const auto& is_done) {
    const Time end = clock.now() + limit;
    while (!is_done()) {
      if (clock.now() >= end) return false;
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    return true;
  };
  FabricEvents events;
  std::vector<std::unique_ptr<Link>> links;
  std::vector<Link*> not_greeted;
  for (const Roster::Entry* host : std::span(hosts).subspan(1)) {
    if (roster.self == 0) {
      GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(*host));
      if (auto link = fabric.connect(handshake.preferred_address))
        not_greeted.push_back(links.emplace_back(std::move(*link)).get());
    } else if (roster.self == host->rank) {
      const bool has_heard = wait_until(timeout, [&] {
        fabric.poll(&events);
        return !events.notifications.empty();
      });
      messenger.send(0, kTopic, encode_trial_result(has_heard));
    }
  }
  std::optional<PeerId> malformed_from;
  bool works = true;
  std::size_t missing = roster.self == 0 ? hosts.size() - 1 : 1;
  const bool is_decided = wait_until(timeout + std::chrono::minutes(1), [&] {
    std::erase_if(not_greeted, [&](Link* link) {
      return link->notify(std::as_bytes(std::span(kTopic))) != Errc::would_block;
    });
    if (roster.self == 0) fabric.poll(&events);
    messenger.fetch();
    for (const auto& [sender, report] : messenger.take(kTopic)) {
      const auto result = parse_message<wire::FabricTrialResult>(report);
      if (!result) {
        malformed_from = sender;
        return true;
      }
      if (!result->works()) works = false;
      --missing;
    }
    return missing == 0;
  });
  if (malformed_from) return malformed_topic(*malformed_from, kTopic);
  if (!is_decided)
    return fail(Errc::timed_out, fmt::format("a peer has stopped responding during the test of {}; check the "
                                             "other peers' logs, or set transport.backend to tcp",
                                             fabric.name()));
  if (roster.self == 0) messenger.send(kAllPeers, kTopic, encode_trial_result(works));
  return works;
}

}  // namespace

std::string make_session_handshake(const SessionEnv& env) {
  wire::DataPlaneAddress address;
  address.set_backend(std::string(env.fabric->name()));
  address.set_fabric_address(env.fabric->address());
  if (env.preferred_fabric) address.set_preferred_address(env.preferred_fabric->address());
  address.set_host(env.host);
  address.set_probe_port(env.probe_listener.port());
  address.set_is_launched(env.is_launched);
  for (const MemoryLimit& limit : env.memory_limits) address.add_memory_limits(limit.id);
  return address.SerializeAsString();
}

Result<SessionHandshake> parse_session_handshake(const Roster::Entry& peer) {
  const auto address = parse_message<wire::DataPlaneAddress>(peer.transport_address);
  if (!address || address->backend().empty() ||
      address->probe_port() > std::numeric_limits<std::uint16_t>::max())
    return fail(Errc::corrupt, fmt::format("peer {} on {} sent a malformed address", peer.rank, peer.host));
  return SessionHandshake{
      .backend = address->backend(),
      .fabric_address = address->fabric_address(),
      .preferred_address = address->preferred_address(),
      .host = address->host(),
      .probe_port = static_cast<std::uint16_t>(address->probe_port()),
      .is_launched = address->is_launched(),
      .memory_limits = {address->memory_limits().begin(), address->memory_limits().end()}};
}

Result<> select_fabric(SessionEnv& env, const Roster& roster, Log* log, Messenger* messenger,
                       Duration timeout) {
  bool is_launched = true;
  std::unique_ptr<Fabric> preferred = std::move(env.preferred_fabric);
  for (const Roster::Entry& peer : roster.peers) {
    if (!peer.alive) continue;
    GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
    if (handshake.backend != env.fabric->name())
      return fail(Errc::version, fmt::format("peer {} on {} selected the {} backend, but this peer selected "
                                             "{}; set transport.backend to tcp if only some hosts have RDMA",
                                             peer.rank, peer.host, handshake.backend, env.fabric->name()));
    if (!handshake.is_launched) is_launched = false;
    if (preferred && peer.outbound_only) {
      if (log && roster.self == 0)
        log->warn(
            "not using {}, because peer {} on {} accepts no connections; open its port if it is in the same "
            "cluster",
            preferred->name(), peer.rank, peer.host);
      preferred.reset();
    }
    if (!preferred || !handshake.preferred_address.empty()) continue;
    if (log) log->debug("not using {}, which peer {} on {} lacks", preferred->name(), peer.rank, peer.host);
    preferred.reset();
  }
  if (preferred && messenger && !is_launched) {
    GOSSAMER_TRY_ASSIGN(const bool works, connects_hosts(*preferred, roster, *messenger, timeout));
    if (!works) return {};
  }
  if (preferred) env.fabric = std::move(preferred);
  return {};
}

Result<std::string> fabric_address_of(const Roster::Entry& peer, const Fabric& selected) {
  GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
  if (selected.name() == "tcp")
    return complete_tcp_address(handshake.fabric_address, peer.address, peer.control_port, peer.rank);
  if (handshake.preferred_address.empty()) return handshake.fabric_address;
  return handshake.preferred_address;
}

std::vector<std::pair<PeerId, PeerId>> separated_pairs(const Roster& roster) {
  std::vector<std::pair<PeerId, PeerId>> pairs;
  for (const Roster::Entry& first : roster.peers) {
    if (!first.alive || !first.outbound_only) continue;
    for (const Roster::Entry& second : std::span(roster.peers).subspan(first.rank + 1))
      if (second.alive && are_separated(first, second)) pairs.emplace_back(first.rank, second.rank);
  }
  return pairs;
}

Failure separated_peers(const Roster::Entry& a, const Roster::Entry& b) {
  return fail(Errc::unsupported,
              fmt::format("the run needs a link between peer {} ({}) and peer {} ({}), but neither accepts "
                          "connections; connect the machines with a VPN such as Tailscale or WireGuard, or "
                          "open control.port on one of them",
                          a.rank, a.host, b.rank, b.host));
}

Result<> check_connectivity(const SessionEnv& env, const Roster& roster, Log* log) {
  if (!env.checks_connectivity || roster.started) return {};
  const Roster::Entry& self = roster.peers[roster.self];
  const std::vector<const Roster::Entry*> leaders = first_peers_of_hosts(roster);
  const auto own = static_cast<std::size_t>(std::ranges::find(leaders, &self) - leaders.begin());
  if (own == leaders.size()) return {};
  // Probes the neighbours in an overlay of the hosts, because all pairs would take N^2 connections.
  const std::vector<std::size_t> long_links = control::long_links(leaders.size());
  std::vector<Destination> destinations;
  std::vector<const Roster::Entry*> dialled;
  for (std::size_t other = 0; other < leaders.size(); ++other) {
    const std::size_t ahead = (other + leaders.size() - own) % leaders.size();
    const std::size_t distance = std::min(ahead, leaders.size() - ahead);
    if (other == own ||
        (distance > control::kNeighboursPerSide && std::ranges::count(long_links, distance) == 0))
      continue;
    const Roster::Entry& peer = *leaders[other];
    GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
    if (are_separated(self, peer)) continue;
    const bool has_one_address = handshake.host.empty() || handshake.host == peer.address;
    if (env.dialer && has_one_address && handshake.probe_port == 0) {
      dialled.push_back(&peer);
      continue;
    }
    const std::string& host = handshake.host.empty() ? peer.address : handshake.host;
    const std::uint16_t port = handshake.probe_port == 0 ? peer.control_port : handshake.probe_port;
    destinations.push_back({fmt::format("peer {} ({})", peer.rank, peer.host), host, port});
  }
  std::vector<std::string> errors = unreachable(destinations, env.host);
  if (errors.empty() && env.dialer) errors = dial_all(*env.dialer, dialled);
  if (errors.empty()) return {};
  for (std::size_t i = 1; log && i < errors.size(); ++i)
    log->error("peer {} ({}) {}", self.rank, self.host, errors[i]);
  return fail(Errc::io, fmt::format("peer {} ({}) {}", self.rank, self.host, errors.front()));
}

}  // namespace gossamer
