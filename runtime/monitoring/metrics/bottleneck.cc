#include "runtime/monitoring/metrics/bottleneck.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <vector>

#include "runtime/plan/shares.h"

namespace gossamer {
namespace {

constexpr double kNoticeableWaitingShare = 0.1;
constexpr double kNoticeablySlowerCompute = 1.15;

std::vector<PeerId> timed_peers(const std::map<PeerId, StatusReport>& reports) {
  std::vector<PeerId> peers;
  for (const auto& [peer, report] : reports)
    if (report.phase > RunPhase::exact_start && report.compute_s >= 0 && report.waiting_share >= 0)
      peers.push_back(peer);
  return peers;
}

// Acknowledgements queue behind the data of a slow uplink, so both directions of its links look busy. Only a
// measurement can tell which end is the slow one.
std::string describe_limiting_link(PeerId from, PeerId to, std::span<const double> uplinks,
                                   const PeerHosts& hosts) {
  std::string text = fmt::format("the link between {} and {} limits the job", describe_peer(from, hosts),
                                 describe_peer(to, hosts));
  if (std::max(from, to) < uplinks.size()) {
    const PeerId slower = uplinks[to] < uplinks[from] ? to : from;
    if (uplinks[slower] > 0 && std::isfinite(uplinks[slower]))
      text += fmt::format("\nthe uplink of peer {} has {:.3g} Mbit/s", slower, 8e-6 * uplinks[slower]);
  }
  return text;
}

}  // namespace

std::string describe_bottleneck(const std::map<PeerId, StatusReport>& reports,
                                std::span<const double> uplinks, const PeerHosts& hosts, bool is_asynchronous,
                                bool advises_smaller_batch) {
  const std::vector<PeerId> peers = timed_peers(reports);
  if (peers.size() < 2) return "";

  const auto waiting = [&](PeerId peer) { return reports.at(peer).waiting_share; };
  const auto computing = [&](PeerId peer) { return reports.at(peer).compute_s; };
  const auto sending = [&](PeerId peer) { return reports.at(peer).sending_share; };
  const auto busiest_link = [&](PeerId peer) { return reports.at(peer).busiest_share; };
  const double least_waiting = waiting(std::ranges::min(peers, {}, waiting));
  const double most_waiting = waiting(std::ranges::max(peers, {}, waiting));
  if (most_waiting < kNoticeableWaitingShare) return "only the computation limits the job";

  const bool links_explain_waiting = sending(std::ranges::max(peers, {}, sending)) >= least_waiting / 2;
  const auto [fastest, slowest] = std::ranges::minmax(peers, {}, computing);
  // The difference between their computation times, as a share of the fastest peer's step.
  const double explained_waiting = (computing(slowest) / computing(fastest) - 1) * (1 - waiting(fastest));
  const bool has_slow_peer = computing(slowest) > kNoticeablySlowerCompute * computing(fastest) &&
                             explained_waiting >= waiting(fastest) / 2;
  const bool all_wait_for_links = least_waiting >= kNoticeableWaitingShare && links_explain_waiting;
  if (has_slow_peer && !all_wait_for_links) {
    const std::string text =
        fmt::format("{} limits the job\nit computes for {} per step, and the fastest peer for {}",
                    describe_peer(slowest, hosts), format_step_time(computing(slowest)),
                    format_step_time(computing(fastest)));
    return advises_smaller_batch ? text + "\ngive it a smaller batch" : text;
  }

  const PeerId sender = std::ranges::max(peers, {}, busiest_link);
  const std::string link = describe_limiting_link(sender, reports.at(sender).busiest_link, uplinks, hosts);
  const std::string remedy = "to exchange less often, accumulate more batches per step";
  if (all_wait_for_links) return fmt::format("{}\n{}", link, remedy);
  // The speedup estimate describes one peer, which may not be among those that wait.
  if (is_asynchronous && sending(sender) >= most_waiting)
    return fmt::format("{}\nsome peers wait up to {:.0f} % of the time\n{}", link, 100 * most_waiting,
                       remedy);
  return fmt::format(
      "no single machine or link limits the job\n"
      "peers wait up to {:.0f} % of the time, because their step times vary",
      100 * most_waiting);
}

std::string describe_imbalance(const std::map<PeerId, StatusReport>& reports, std::uint64_t micro_batches,
                               const Recommend& recommend) {
  constexpr double kNoticeableGain = 1.1;
  // One micro-batch cannot be divided, so the advice is then to split the batch into this many.
  constexpr std::uint64_t kSuggestedMicroBatches = 8;
  const std::uint64_t parts = micro_batches > 1 ? micro_batches : kSuggestedMicroBatches;
  const std::vector<PeerId> peers = timed_peers(reports);
  if (peers.size() < 2) return "";

  std::vector<double> speeds;  // in micro-batches per second
  double link_s = 0;           // no step can be shorter than its transfers
  for (const PeerId peer : peers) {
    const StatusReport& report = reports.at(peer);
    speeds.push_back(static_cast<double>(parts) / report.compute_s);
    if (!std::isnormal(speeds.back())) return "";  // a simulated step may take no time
    link_s = std::max(link_s, report.busiest_share * report.step_s);
  }
  const StatusReport& slowest =
      reports.at(std::ranges::max(peers, {}, [&](PeerId peer) { return reports.at(peer).compute_s; }));
  const double other_s = std::max(0.0, slowest.step_s - slowest.compute_s);
  const double throughput = throughput_of(divide_batch(speeds, static_cast<std::uint32_t>(parts)), speeds);
  const double balanced_s =
      std::max(link_s, other_s + static_cast<double>(parts * peers.size()) / throughput);
  const double gain = (other_s + slowest.compute_s) / balanced_s;
  if (!std::isfinite(gain) || gain <= kNoticeableGain) return "";

  const std::string setting = recommend("", {set_key("balance", "auto")});
  if (setting.empty()) return "";
  const std::string split =
      parts == micro_batches ? "" : fmt::format("accumulate each batch in {} micro-batches, and ", parts);
  return fmt::format("steps would be about {:.1f} times as fast if faster machines took larger shares\n{}{}",
                     gain, split, setting);
}

}  // namespace gossamer
