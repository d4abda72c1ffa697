#include "runtime/group/link_probe.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/group/group.pb.h"

namespace gossamer {
namespace {

constexpr std::size_t kLinkProbeBytesMax = std::size_t{4} << 20;

// A larger probe would exceed the flow-control window and wait for credit, and so depend on the latency.
std::size_t largest_probe(const Channels& channels) {
  return std::min(kLinkProbeBytesMax, (channels.window() - 1) * channels.payload_size_max());
}

// The TCP backend spreads large payloads over four connections. A probe in one payload would get each of them
// in turn, and would time its handshake or its slow start. A long transfer keeps them all busy, and so does a
// probe of this many payloads.
std::size_t payloads_per_probe(const Channels& channels) {
  constexpr std::size_t kConnections = 4;
  return std::clamp<std::size_t>(channels.window() - 1, 1, kConnections);
}

constexpr int kEmptyProbes = 3;
// The probes of the final size. The first may still open connections, or empty a token bucket.
constexpr int kFullProbes = 3;
constexpr int kHalfProbes = 2;
// The probes before those, which find the size.
constexpr int kTrialProbesMax = 8;

// The calls of Collectives::send_receive() in one direction of a link: two for each round trip, and one for
// the last message. All peers must make equally many, because they are numbered.
constexpr int kCallsPerDirection = 2 * (kEmptyProbes + kTrialProbesMax + kFullProbes + kHalfProbes) + 1;
constexpr std::string_view kLastProbeMessage = "end";  // the probes consist of zeros

Result<> skip_probe_calls(Collectives& collectives, int calls) {
  for (int call = 0; call < calls; ++call) GOSSAMER_TRY(collectives.send_receive({}, {}, {}));
  return {};
}

Result<> answer_probes(Collectives& collectives, std::span<const PeerId> partner) {
  int calls_left = kCallsPerDirection;
  while (calls_left > 0) {
    GOSSAMER_TRY_ASSIGN(const auto probes, collectives.send_receive({}, {}, partner));
    --calls_left;
    if (calls_left == 0 || probes.empty() || probes.begin()->second == kLastProbeMessage) break;
    GOSSAMER_TRY(collectives.send_receive({}, partner, {}));
    --calls_left;
  }
  return skip_probe_calls(collectives, calls_left);
}

// Returns nullopt unless the partner has answered all probes.
Result<std::optional<LinkEstimate>> send_probes(const SessionEnv& env, const Channels& channels,
                                                Collectives& collectives, std::span<const PeerId> partner) {
  constexpr double kFirstBytes = 64 << 10;
  bool answered = true;
  int calls_left = kCallsPerDirection;
  const auto round_trip = [&](std::size_t bytes) -> Result<double> {
    const std::string probe(answered ? bytes : 0, '\0');
    const Time start = env.clock->now();
    GOSSAMER_TRY(collectives.send_receive({probe}, partner, {}, /*enlarges_mailboxes=*/false,
                                          payloads_per_probe(channels)));
    GOSSAMER_TRY_ASSIGN(const auto replies, collectives.send_receive({}, {}, partner));
    calls_left -= 2;
    if (replies.empty()) answered = false;
    return seconds(env.clock->now() - start);
  };
  const auto first = static_cast<std::size_t>(std::ceil(kFirstBytes / env.size_multiplier));
  GOSSAMER_TRY_ASSIGN(LinkEstimate link, measure_link(round_trip, first, largest_probe(channels)));
  GOSSAMER_TRY(collectives.send_receive({kLastProbeMessage}, partner, {}));
  GOSSAMER_TRY(skip_probe_calls(collectives, calls_left - 1));
  if (!answered) return std::optional<LinkEstimate>();
  link.throughput *= env.size_multiplier;
  return std::optional(link);
}

// The two peers take turns to send probes. Returns the link from `self`, which rests if it is its own
// partner.
Result<std::optional<LinkEstimate>> probe_both_ways(const SessionEnv& env, const DataPlane& data,
                                                    Collectives& collectives, PeerId self, PeerId partner) {
  const std::span<const PeerId> target(&partner, partner == self ? 0 : 1);
  const bool sends_first = self < partner;
  if (!sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  GOSSAMER_TRY_ASSIGN(const auto link, send_probes(env, data.transport(), collectives, target));
  if (sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  return link;
}

}  // namespace

// Each time is the shortest of several, which excludes the waits for a busy partner.
Result<LinkEstimate> measure_link(const ProbeRoundTrip& round_trip, std::size_t first, std::size_t largest) {
  constexpr double kLongEnough = 0.1;   // seconds; jitter distorts shorter probes
  constexpr double kHostCopies = 0.01;  // seconds; a shorter probe mostly times the copies and wake-ups

  double empty = HUGE_VAL;
  for (int probe = 0; probe < kEmptyProbes; ++probe) {
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(0));
    if (probe > 0) empty = std::min(empty, time);  // the first may connect and allocate
  }

  // Even half a probe must fill the path, and exceed what a token bucket gains during a round trip.
  const double wanted = std::max(kLongEnough, 2 * empty);
  std::size_t bytes = std::min(first, largest);
  double full = HUGE_VAL;
  bool has_queued = false;
  int trials = 0;
  // A congestion window that is still growing lengthens a probe, so any of them may show that the size is too
  // small.
  for (int sent = 1; sent <= kFullProbes; ++sent) {
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(bytes));
    // A token bucket may shorten a probe, unless the previous one has had to wait for it.
    if (sent > 1 || has_queued) full = std::min(full, time);
    has_queued = time - empty >= wanted / 2;
    if (time - empty >= wanted || bytes == largest || trials + sent > kTrialProbesMax) continue;
    const std::size_t growth = has_queued ? 2 : 4;
    bytes = std::min(largest, growth * bytes);
    full = HUGE_VAL;
    trials += std::exchange(sent, 0);
  }
  double half = HUGE_VAL;
  for (int probe = 0; probe < kHalfProbes; ++probe) {
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(bytes / 2));
    half = std::min(half, time);
  }

  // A token bucket refills while the reply travels, so the start of each probe passes at once. The difference
  // between the two sizes is free of that, but noisy. The refill is worth at most one round trip.
  const double transfer = std::clamp(2 * (full - half), full - empty, full);
  LinkEstimate link{.latency = empty / 2, .is_lower_bound = transfer < std::max(empty, kHostCopies)};
  if (transfer > 0) link.throughput = static_cast<double>(bytes) / transfer;
  return link;
}

Result<std::vector<LinkEstimate>> probe_links(const SessionEnv& env, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives) {
  const std::size_t count = peers.size();
  const PeerId self = peers.rank();
  std::vector<LinkEstimate> row(count);
  GOSSAMER_TRY(collectives.barrier());

  // A round-robin tournament: each peer has at most one partner at a time.
  for (std::size_t sum = 0; sum < count; ++sum) {
    const auto other = static_cast<PeerId>((sum + count - self) % count);
    GOSSAMER_TRY_ASSIGN(const auto link, probe_both_ways(env, data, collectives, self, other));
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

Result<std::optional<ProbedLink>> probe_partner(const SessionEnv& env, const DataPlane& data,
                                                const PeerTracker& peers, Collectives& collectives,
                                                PeerId partner) {
  const PeerId self = peers.rank();
  const std::pair pair(std::min(self, partner), std::max(self, partner));
  if (std::ranges::binary_search(data.separated(), pair)) partner = self;
  GOSSAMER_TRY_ASSIGN(const auto link, probe_both_ways(env, data, collectives, self, partner));
  if (!link) return std::optional<ProbedLink>();
  return std::optional(ProbedLink{self, partner, link->latency, link->throughput, link->is_lower_bound});
}

}  // namespace gossamer
