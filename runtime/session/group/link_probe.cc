#include "runtime/session/group/link_probe.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "runtime/session/group/group.pb.h"

namespace gossamer {
namespace {

constexpr std::size_t kLinkProbeBytesMax = std::size_t{4} << 20;

// Returns the time in seconds from sending `probe` until an empty reply arrives, or 0 unless this peer leads.
// The minimum of several attempts excludes waiting for a busy partner. The first is not timed, because it
// may connect and allocate, or find the partner's receive already posted.
Result<double> time_round_trip(const Clock& clock, Collectives& collectives, std::span<const PeerId> partner,
                               bool leads, std::string_view probe) {
  constexpr int kAttempts = 3;
  std::span<const PeerId> target;
  std::span<const PeerId> source;
  if (leads)
    target = partner;
  else
    source = partner;
  Duration shortest = Duration::max();
  for (int attempt = 0; attempt <= kAttempts; ++attempt) {
    const Time start = clock.now();
    GOSSAMER_TRY(collectives.send_receive(probe, target, source));
    GOSSAMER_TRY(collectives.send_receive("", source, target));
    if (attempt > 0) shortest = std::min(shortest, clock.now() - start);
  }
  return leads ? seconds(shortest) : 0;
}

}  // namespace

Result<std::vector<LinkEstimate>> probe_links(const SessionWorld& world, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives) {
  // A probe that exceeded the flow-control window would wait for credit, and so depend on the latency.
  const Channels& transport = data.transport();
  const std::string probe(
      std::min(kLinkProbeBytesMax, (transport.window() - 1) * transport.payload_size_max()), '\0');
  const std::size_t count = peers.size();
  const PeerId self = peers.rank();
  std::vector<LinkEstimate> row(count);
  GOSSAMER_TRY(collectives.barrier());

  // A round-robin tournament: each peer has at most one partner at a time.
  for (std::size_t sum = 0; sum < count; ++sum) {
    const auto other = static_cast<PeerId>((sum + count - self) % count);
    const std::span<const PeerId> partner(&other, other == self ? 0 : 1);
    for (const bool leads : {self < other, other < self}) {
      GOSSAMER_TRY_ASSIGN(const double empty, time_round_trip(*world.clock, collectives, partner, leads, ""));
      GOSSAMER_TRY_ASSIGN(const double full,
                          time_round_trip(*world.clock, collectives, partner, leads, probe));
      if (!leads) continue;
      row[other].latency = empty / 2;
      if (full > empty)
        row[other].throughput = static_cast<double>(probe.size()) * world.size_multiplier / (full - empty);
    }
  }

  wire::MeasuredLinks own;
  for (const LinkEstimate& link : row) {
    own.add_latencies(link.latency);
    own.add_throughputs(link.throughput);
  }
  GOSSAMER_TRY_ASSIGN(const auto rows, collectives.all_gather_messages(own));
  std::vector<LinkEstimate> links;
  for (PeerId peer = 0; peer < count; ++peer) {
    const wire::MeasuredLinks& measured = rows[peer];
    const int size = measured.latencies_size();
    if (std::cmp_not_equal(size, count) || measured.throughputs_size() != size)
      return fail(Errc::corrupt, fmt::format("peer {} sent malformed link estimates", peer));
    for (int i = 0; i < size; ++i) links.push_back({measured.latencies(i), measured.throughputs(i)});
  }
  return links;
}

}  // namespace gossamer
