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

// The round trips of probe_partner() in each direction. Their number is fixed, because it numbers the calls.
constexpr int kEmptyProbes = 3;
constexpr int kGrowingProbes = 3;
constexpr int kTimedProbes = 3;

Result<> answer_probes(Collectives& collectives, std::span<const PeerId> partner) {
  for (int probe = 0; probe < kEmptyProbes + kGrowingProbes + kTimedProbes; ++probe) {
    GOSSAMER_TRY(collectives.send_receive("", {}, partner));
    GOSSAMER_TRY(collectives.send_receive("", partner, {}));
  }
  return {};
}

// Returns nullopt unless the partner has answered all probes. `largest` is in bytes.
Result<std::optional<LinkEstimate>> send_probes(const SessionWorld& world, Collectives& collectives,
                                                std::span<const PeerId> partner, std::size_t largest) {
  constexpr double kFirstBytes = 64 << 10;
  constexpr std::size_t kGrowth = 4;
  constexpr double kLongEnough =
      0.1;  // seconds; jitter and the bursts of rate limiters distort shorter probes

  bool answered = true;
  const auto round_trip = [&](std::size_t bytes) -> Result<double> {
    const std::string probe(bytes, '\0');
    const Time start = world.clock->now();
    GOSSAMER_TRY(collectives.send_receive(probe, partner, {}));
    GOSSAMER_TRY_ASSIGN(const auto replies, collectives.send_receive("", {}, partner));
    if (replies.empty()) answered = false;
    return seconds(world.clock->now() - start);
  };

  double empty_time = HUGE_VAL;
  for (int probe = 0; probe < kEmptyProbes; ++probe) {
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(0));
    if (probe > 0) empty_time = std::min(empty_time, time);  // see time_round_trip()
  }

  std::size_t bytes =
      std::min(largest, static_cast<std::size_t>(std::ceil(kFirstBytes / world.size_multiplier)));
  double shortest = HUGE_VAL;  // of the probes with this size
  int repeats = 0;
  for (int probe = 0; probe < kGrowingProbes + kTimedProbes; ++probe) {
    if (repeats == kTimedProbes) {
      GOSSAMER_TRY(round_trip(0));
      continue;
    }
    GOSSAMER_TRY_ASSIGN(const double time, round_trip(bytes));
    shortest = std::min(shortest, time);
    ++repeats;
    if (probe < kGrowingProbes && bytes < largest && shortest - empty_time < kLongEnough) {
      bytes = std::min(largest, kGrowth * bytes);
      shortest = HUGE_VAL;
      repeats = 0;
    }
  }
  if (!answered) return std::optional<LinkEstimate>();
  LinkEstimate link{.latency = empty_time / 2};
  if (shortest > empty_time)
    link.throughput = static_cast<double>(bytes) * world.size_multiplier / (shortest - empty_time);
  return std::optional(link);
}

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
  const std::string probe(largest_probe(data.transport()), '\0');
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

Result<std::optional<ProbedLink>> probe_partner(const SessionWorld& world, const DataPlane& data,
                                                const PeerTracker& peers, Collectives& collectives,
                                                PeerId partner) {
  const PeerId self = peers.rank();
  const std::pair pair(std::min(self, partner), std::max(self, partner));
  std::span<const PeerId> target;
  if (partner != self && !std::ranges::binary_search(data.separated(), pair)) target = {&partner, 1};

  const bool sends_first = self < partner;
  if (!sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  GOSSAMER_TRY_ASSIGN(const auto link,
                      send_probes(world, collectives, target, largest_probe(data.transport())));
  if (sends_first) GOSSAMER_TRY(answer_probes(collectives, target));
  if (!link) return std::optional<ProbedLink>();
  return std::optional(ProbedLink{self, partner, link->latency, link->throughput});
}

}  // namespace gossamer
