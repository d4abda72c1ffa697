#include "runtime/group/data_plane/transport_log.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "transports/device_memory.h"

namespace gossamer {

TransportLog::TransportLog(const Fabric& fabric, std::vector<std::string> rdma_devices, Log& log)
    : fabric_(fabric),
      log_(log),
      rdma_devices_(std::move(rdma_devices)),
      host_lacks_rdma_(!rdma_devices_.empty() && !fabric.tcp_fallback_cause().empty()) {}

void TransportLog::update(const Roster& roster, PeerId rank) {
  const Roster::Entry& self = roster.peers[rank];
  bool has_news = !std::exchange(has_logged_, true);
  // Each GPU has its own adapters, so every rank checks its routes.
  for (const FabricRoute& route : fabric_.routes()) {
    if (!routes_.insert(route).second) continue;
    log_route(route, self);
    has_news = true;
  }
  if (!has_news) return;

  const auto is_local = [&](const Roster::Entry& peer) { return peer.host == self.host; };
  const bool leads_host = std::ranges::find_if(roster.peers, is_local)->rank == rank;
  const bool spans_hosts = std::ranges::any_of(
      roster.peers, [&](const Roster::Entry& peer) { return peer.alive && !is_local(peer); });
  if (leads_host) log_summary(spans_hosts, rank);
  if (spans_hosts) warn_about_tcp(self, leads_host);
}

void TransportLog::log_route(const FabricRoute& route, const Roster::Entry& self) const {
  std::string text = fmt::format("transport: peer {} on {} uses {}", self.rank, self.host, describe(route));
  // The cause of staging is long, so it gets a line of its own.
  if (const std::size_t comma = text.find(", staged through"); comma != std::string::npos)
    text[comma + 1] = '\n';
  // The built-in backend always stages, so rank 0 speaks for all.
  const bool falls_back =
      !route.staging_cause.empty() && route.staging_cause != kStagedBySetting && fabric_.name() != "tcp";
  if (falls_back && route.one_sided && !rdma_devices_.empty())
    log_.warn("{}; set transport.gpu_memory to staged to accept this", text);
  else if (falls_back || (self.rank == 0 && fabric_.device() != nullptr))
    log_.info("{}", text);
  else
    log_.debug("{}", text);
}

void TransportLog::log_summary(bool spans_hosts, PeerId rank) {
  constexpr std::string_view kOnlyLocal = "shared memory; ";
  std::string description = fabric_.description();
  // Other peers, or later rounds, use the network even if this peer has not done so.
  if (spans_hosts && description.starts_with(kOnlyLocal))
    description.replace(0, kOnlyLocal.size(), "shared memory and ");
  const std::string summary = description.substr(0, description.find("; "));
  if (summary == std::exchange(summary_, summary)) return;
  if (spans_hosts && rank == 0)
    log_.info("transport: {}", summary);
  else
    log_.debug("transport: {}", summary);
}

void TransportLog::warn_about_tcp(const Roster::Entry& self, bool leads_host) {
  if (rdma_devices_.empty() || has_warned_about_tcp_ || (host_lacks_rdma_ && !leads_host)) return;
  const std::string cause = fabric_.tcp_fallback_cause();
  if (cause.empty()) return;
  has_warned_about_tcp_ = true;
  log_.warn("{} has RDMA devices ({}) but uses TCP between hosts, which is slower: {}", self.host,
            fmt::format("{}", fmt::join(rdma_devices_, ", ")), cause);
}

}  // namespace gossamer
