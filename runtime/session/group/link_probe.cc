#include "runtime/session/group/link_probe.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/session/group/group.pb.h"

namespace gossamer {
namespace {

constexpr std::size_t kLinkProbeBytesMax = std::size_t{4} << 20;

// A larger probe would exceed the flow-control window and wait for credit, and so depend on the latency.
std::size_t largest_probe(const Channels& channels) {
  return std::min(kLinkProbeBytesMax, (channels.window() - 1) * channels.payload_size_max());
}

// The round trips of measure_link(). Their number is fixed, because it numbers the calls.
constexpr int kEmptyProbes = 3;
constexpr int kLoadedProbes = 9;
// With their final size, the probes are full, full, half, full and half. The first only empties any token
// bucket.
constexpr int kProbesPerSize = 5;

Result<> answer_probes(Collectives& collectives, std::span<const PeerId> partner) {
  for (int probe = 0; probe < kEmptyProbes + kLoadedProbes; ++probe) {
    GOSSAMER_TRY(collectives.send_receive("", {}, partner));
    GOSSAMER_TRY(collectives.send_receive("", partner, {}));
  }
  return {};
}

// Returns nullopt unless the partner has answered all probes. `largest` is in bytes.
Result<std::optional<LinkEstimate>> send_probes(const SessionWorld& world, Collectives& collectives,
                                                std::span<const PeerId> partner, std::size_t largest) {
  constexpr double kFirstBytes = 64 << 10;
  bool answered = true;
  const auto round_trip = [&](std::size_t bytes) -> Result<double> {
    const std::string probe(answered ? bytes : 0, '\0');
    const Time start = world.clock->now();
    GOSSAMER_TRY(collectives.send_receive(probe, partner, {}));
    GOSSAMER_TRY_ASSIGN(const auto replies, collectives.send_receive("", {}, partner));
    if (replies.empty()) answered = false;
    return seconds(world.clock->now() - start);
  };
  const auto first = static_cast<std::size_t>(std::ceil(kFirstBytes / world.size_multiplier));
  GOSSAMER_TRY_ASSIGN(LinkEstimate link, measure_link(round_trip, first, largest));
  if (!answered) return std::optional<LinkEstimate>();
  link.throughput *= world.size_multiplier;
  return std::optional(link);
}

// The two peers take turns to send probes. Returns the link from `self`, which rests if it is its own
// partner.
Result<std::optional<LinkEstimate>> probe_both_ways(const SessionWorld& world, const DataPlane& data,
                                                    Collectives& collectives, PeerId self, PeerId partner) {
  const std::span<const PeerId> target(&partner, partner == self ? 0 : 1);
  const bool sends_first = self < partner;
  if (!sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  GOSSAMER_TRY_ASSIGN(const auto link,
                      send_probes(world, collectives, target, largest_probe(data.transport())));
  if (sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  return link;
}

}  // namespace

// Each time is the shortest of several, which excludes the waits for a busy partner.
Result<LinkEstimate> measure_link(const ProbeRoundTrip& round_trip, std::size_t first, std::size_t largest) {
  constexpr double kLongEnough = 0.1;  // seconds; jitter distorts shorter probes

  double empty = HUGE_VAL;
  for (int probe = 0; probe < kEmptyProbes; ++probe) {
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(0));
    if (probe > 0) empty = std::min(empty, time);  // the first may connect and allocate
  }

  // Even half a probe must exceed what a token bucket gains during a round trip.
  const double wanted = std::max(kLongEnough, empty);
  std::size_t bytes = std::min(first, largest);
  double full = HUGE_VAL;
  double half = HUGE_VAL;
  int sent = 0;  // probes since the last change of `bytes`
  for (int left = kLoadedProbes; left > 0; --left) {
    ++sent;
    if (sent > kProbesPerSize) {
      GOSSAMER_TRY(round_trip(0));
    } else if (sent > 1 && sent % 2 == 1) {
      GOSSAMER_TRY_ASSIGN(const double time, round_trip(bytes / 2));
      half = std::min(half, time);
    } else {
      GOSSAMER_TRY_ASSIGN(const double time, round_trip(bytes));
      if (sent > 1) full = std::min(full, time);
      if (time - empty >= wanted || bytes == largest || left <= kProbesPerSize) continue;
      const std::size_t growth = time - empty < wanted / 2 ? 4 : 2;
      bytes = std::min(largest, growth * bytes);
      full = HUGE_VAL;
      half = HUGE_VAL;
      sent = 0;
    }
  }

  // A token bucket refills while the reply travels, so the start of each probe passes at once. The difference
  // between the two sizes is free of that, but noisy. The refill is worth at most one round trip.
  const double transfer = std::clamp(2 * (full - half), full - empty, full);
  LinkEstimate link{.latency = empty / 2};
  if (transfer > 0) link.throughput = static_cast<double>(bytes) / transfer;
  return link;
}

Result<std::vector<LinkEstimate>> probe_links(const SessionWorld& world, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives) {
  const std::size_t count = peers.size();
  const PeerId self = peers.rank();
  std::vector<LinkEstimate> row(count);
  GOSSAMER_TRY(collectives.barrier());

  // A round-robin tournament: each peer has at most one partner at a time.
  for (std::size_t sum = 0; sum < count; ++sum) {
    const auto other = static_cast<PeerId>((sum + count - self) % count);
    GOSSAMER_TRY_ASSIGN(const auto link, probe_both_ways(world, data, collectives, self, other));
    if (link) row[other] = *link;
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

Result<std::optional<ProbedLink>> probe_partner(const SessionWorld& world, const DataPlane& data,
                                                const PeerTracker& peers, Collectives& collectives,
                                                PeerId partner) {
  const PeerId self = peers.rank();
  const std::pair pair(std::min(self, partner), std::max(self, partner));
  if (std::ranges::binary_search(data.separated(), pair)) partner = self;
  GOSSAMER_TRY_ASSIGN(const auto link, probe_both_ways(world, data, collectives, self, partner));
  if (!link) return std::optional<ProbedLink>();
  return std::optional(ProbedLink{self, partner, link->latency, link->throughput});
}

}  // namespace gossamer
