#include "runtime/session/transport_log.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <string>
#include <vector>

#include "runtime/control/preflight.h"

namespace gossamer {

void log_transport_choice(const Fabric& fabric, const Roster& roster, PeerId rank, Log& log) {
  const std::string& host = roster.peers[rank].host;
  const auto is_local = [&](const Roster::Entry& peer) { return peer.host == host; };
  if (std::ranges::find_if(roster.peers, is_local)->rank != rank) return;

  const std::string description = fabric.description();
  const std::string summary = description.substr(0, description.find("; "));
  if (std::ranges::all_of(roster.peers,
                          [&](const Roster::Entry& peer) { return !peer.alive || is_local(peer); }))
    return log.debug("transport: {}", summary);
  if (rank == 0) log.info("transport: {}", summary);

  const std::vector<std::string> devices = rdma_devices();
  if (devices.empty()) return;
  if (const std::string cause = fabric.tcp_fallback_cause(); !cause.empty())
    log.warn("{} has RDMA devices ({}) but uses TCP between hosts, which is slower: {}", host,
             fmt::format("{}", fmt::join(devices, ", ")), cause);
}

}  // namespace gossamer
