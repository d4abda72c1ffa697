#include "runtime/session/handshake.h"

#include <fmt/format.h>

#include <algorithm>
#include <future>
#include <set>

#include "base/serial.h"
#include "runtime/control/overlay.h"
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
    if (const std::string cause = is_ready ? causes[i].get() : "no response"; !cause.empty())
      errors.push_back(fmt::format("cannot reach peer {} ({}) at {}: {}{}", peers[i]->rank, peers[i]->host,
                                   peers[i]->address, cause, errors.empty() ? kReachRemedy : ""));
  }
  return errors;
}

}  // namespace

std::string make_session_handshake(const SessionWorld& world) {
  Writer writer;
  writer.text(world.fabric->name());
  writer.text(world.fabric->address());
  writer.text(world.preferred_fabric ? world.preferred_fabric->address() : "");
  writer.text(world.host);
  writer.put(world.probe_listener.port());
  for (const MemoryLimit& limit : world.memory_limits) writer.put(limit.id);
  return writer.string();
}

Result<SessionHandshake> parse_session_handshake(const Roster::Entry& peer) {
  Reader reader(peer.transport_address);
  SessionHandshake handshake{reader.text(), reader.text(), reader.text(), reader.text(),
                             reader.get<std::uint16_t>()};
  while (reader.left() > 0) handshake.memory_limits.push_back(reader.get<std::uint64_t>());
  if (!reader.ok())
    return fail(Errc::corrupt, fmt::format("peer {} on {} sent a malformed address", peer.rank, peer.host));
  return handshake;
}

Result<> select_fabric(SessionWorld& world, const Roster& roster, Log* log) {
  std::unique_ptr<Fabric> preferred = std::move(world.preferred_fabric);
  for (const Roster::Entry& peer : roster.peers) {
    if (!peer.alive) continue;
    GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
    if (handshake.backend != world.fabric->name())
      return fail(Errc::version, fmt::format("peer {} on {} selected the {} backend, but this peer selected "
                                             "{}; set transport.backend to tcp if only some hosts have RDMA",
                                             peer.rank, peer.host, handshake.backend, world.fabric->name()));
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
  if (preferred) world.fabric = std::move(preferred);
  return {};
}

Result<std::string> fabric_address_of(const Roster::Entry& peer, const Fabric& selected) {
  GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
  if (selected.name() == "tcp")
    return complete_tcp_address(handshake.fabric_address, peer.address, peer.control_port, peer.rank);
  return handshake.preferred_address.empty() ? handshake.fabric_address : handshake.preferred_address;
}

Failure separated_peers(const Roster::Entry& a, const Roster::Entry& b) {
  return fail(Errc::unsupported,
              fmt::format("the run needs a link between peer {} ({}) and peer {} ({}), but neither accepts "
                          "connections; connect the machines with a VPN such as Tailscale or WireGuard, or "
                          "open control.port on one of them",
                          a.rank, a.host, b.rank, b.host));
}

Result<> check_connectivity(const SessionWorld& world, const Roster& roster, Log* log) {
  if (!world.checks_connectivity || roster.started) return {};
  const Roster::Entry& self = roster.peers[roster.self];
  std::set<std::pair<std::string, std::uint64_t>> hosts;  // machines may have equal names
  std::vector<const Roster::Entry*> leaders;              // the first peer of each host
  for (const Roster::Entry& peer : roster.peers)
    if (peer.alive && hosts.emplace(peer.host, peer.machine).second) leaders.push_back(&peer);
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
    if (world.dialer && has_one_address && handshake.probe_port == 0) {
      dialled.push_back(&peer);
      continue;
    }
    destinations.push_back({fmt::format("peer {} ({})", peer.rank, peer.host),
                            handshake.host.empty() ? peer.address : handshake.host,
                            handshake.probe_port == 0 ? peer.control_port : handshake.probe_port});
  }
  std::vector<std::string> errors = unreachable(destinations, world.host);
  if (errors.empty() && world.dialer) errors = dial_all(*world.dialer, dialled);
  if (errors.empty()) return {};
  for (std::size_t i = 1; log && i < errors.size(); ++i)
    log->error("peer {} ({}) {}", self.rank, self.host, errors[i]);
  return fail(Errc::io, fmt::format("peer {} ({}) {}", self.rank, self.host, errors.front()));
}

}  // namespace gossamer
