#include "runtime/session/handshake.h"

#include <fmt/format.h>

#include <set>

#include "base/serial.h"

namespace gossamer {

std::string make_session_handshake(const SessionWorld& world) {
  Writer writer;
  writer.text(world.fabric->address());
  writer.text(world.host);
  writer.put(world.probe_listener.port());
  for (const MemoryLimit& limit : world.memory_limits) writer.put(limit.id);
  return writer.string();
}

Result<SessionHandshake> parse_session_handshake(const Roster::Entry& peer) {
  Reader reader(peer.transport_address);
  SessionHandshake handshake{reader.text(), reader.text(), reader.get<std::uint16_t>()};
  while (reader.left() > 0) handshake.memory_limits.push_back(reader.get<std::uint64_t>());
  if (!reader.ok())
    return fail(Errc::corrupt, fmt::format("peer {} on {} sent a malformed address", peer.rank, peer.host));
  return handshake;
}

Result<> check_connectivity(const SessionWorld& world, const Roster& roster, Log* log) {
  if (world.probe_listener.port() == 0 || roster.started) return {};
  const Roster::Entry& self = roster.peers[roster.self];
  std::set<std::string> hosts;
  std::vector<Destination> destinations;
  for (const Roster::Entry& peer : roster.peers) {
    if (!peer.alive || !hosts.insert(peer.host).second) continue;
    if (peer.host == self.host && peer.rank != self.rank) return {};
    GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
    if (peer.rank == self.rank || handshake.probe_port == 0) continue;
    destinations.push_back({fmt::format("peer {} ({})", peer.rank, peer.host),
                            handshake.host.empty() ? peer.address : handshake.host, handshake.probe_port});
  }
  const std::vector<std::string> errors = unreachable(destinations, world.host);
  if (errors.empty()) return {};
  for (std::size_t i = 1; log && i < errors.size(); ++i)
    log->error("peer {} ({}) {}", self.rank, self.host, errors[i]);
  return fail(Errc::io, fmt::format("peer {} ({}) {}", self.rank, self.host, errors.front()));
}

}  // namespace gossamer
