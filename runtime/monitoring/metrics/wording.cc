#include "runtime/monitoring/metrics/wording.h"

#include <fmt/format.h>

#include "base/text.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeersNamed = 4;
constexpr std::size_t kTransfersNamed = 2;

std::string describe_transfer(const TransferStatus& transfer, const PeerHosts& hosts) {
  std::string text = transfer.name;
  if (transfer.peer) text += " " + describe_peer(*transfer.peer, hosts);
  text += ": " + format_bytes(static_cast<double>(transfer.done));
  if (transfer.total > 0) text += " of " + format_bytes(static_cast<double>(transfer.total));
  if (std::isfinite(transfer.left_s)) text += ", " + format_duration(transfer.left_s) + " left";
  return text;
}

std::string describe_awaited_peers(const std::vector<PeerId>& peers, const PeerHosts& hosts) {
  if (peers.empty()) return "other peers";
  if (peers.size() == 1) return describe_peer(peers.front(), hosts);
  return peer_list({peers.begin(), peers.end()});
}

}  // namespace

std::string describe_peer(PeerId peer, const PeerHosts& hosts) {
  const std::string host = hosts(peer);
  if (host.empty()) return fmt::format("peer {}", peer);
  return fmt::format("peer {} ({})", peer, escape_controls(host, ""));
}

std::string peer_list(const std::set<PeerId>& peers) {
  std::string text = peers.size() == 1 ? "peer" : "peers";
  const std::size_t named = peers.size() <= kPeersNamed ? peers.size() : kPeersNamed - 1;
  std::size_t count = 0;
  for (const PeerId peer : peers) {
    if (count == named) break;
    ++count;
    if (count == 1)
      text += " ";
    else if (count == peers.size())
      text += " and ";
    else
      text += ", ";
    text += std::to_string(peer);
  }
  if (named == peers.size()) return text;
  return text + fmt::format(" and {} others", peers.size() - named);
}

std::string format_step_time(double seconds) {
  if (seconds < 0.9995) return fmt::format("{:.3g} ms", 1000 * seconds);
  return fmt::format("{:.2f} s", seconds);
}

std::string describe_activity(const StatusReport& report, const PeerHosts& hosts) {
  if (report.blocked_s() >= kLongWaitSeconds)
    return fmt::format("waiting {} for {}", format_duration(report.blocked_s()),
                       describe_awaited_peers(report.waiting_for, hosts));
  std::string text;
  for (std::size_t i = 0; i < report.transfers.size() && i < kTransfersNamed; ++i) {
    if (i > 0) text += "; ";
    text += describe_transfer(report.transfers[i], hosts);
  }
  if (report.transfers.size() > kTransfersNamed)
    text += fmt::format("; {} more", report.transfers.size() - kTransfersNamed);
  return text;
}

}  // namespace gossamer
