#include "runtime/session/data_plane/transport_log.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <string>
#include <vector>

#include "runtime/control/rendezvous/preflight.h"
#include "transports/device_memory.h"

namespace gossamer {

void log_transport_choice(const Fabric& fabric, const Roster& roster, PeerId rank, Log& log) {
  const std::string& host = roster.peers[rank].host;
  const std::vector<std::string> devices = rdma_devices();
  // Each GPU has its own adapters, so every rank checks its routes.
  for (const FabricRoute& route : fabric.routes()) {
    const std::string text = fmt::format("transport: peer {} on {} uses {}", rank, host, describe(route));
    if (!devices.empty() && route.one_sided && !route.staging_cause.empty() &&
        route.staging_cause != kStagedBySetting)
      log.warn("{}; set transport.gpu_memory to staged to accept this", text);
    else if (rank == 0 && fabric.device() != nullptr)
      log.info("{}", text);
    else
      log.debug("{}", text);
  }
  const auto is_local = [&](const Roster::Entry& peer) { return peer.host == host; };
  if (std::ranges::find_if(roster.peers, is_local)->rank != rank) return;

  const std::string description = fabric.description();
  const std::string summary = description.substr(0, description.find("; "));
  if (std::ranges::all_of(roster.peers,
                          [&](const Roster::Entry& peer) { return !peer.alive || is_local(peer); }))
    return log.debug("transport: {}", summary);
  if (rank == 0) log.info("transport: {}", summary);

  if (devices.empty()) return;
  if (const std::string cause = fabric.tcp_fallback_cause(); !cause.empty())
    log.warn("{} has RDMA devices ({}) but uses TCP between hosts, which is slower: {}", host,
             fmt::format("{}", fmt::join(devices, ", ")), cause);
}

}  // namespace gossamer
