#include "topologies/analysis/step_time.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "base/check.h"
#include "base/random.h"

namespace gossamer {

double NetworkTimes::transfer_time(PeerId i, PeerId j) const {
  double busy = std::max(nic, link[i * peers + j]);
  for (const std::size_t hop : route[i * peers + j]) busy = std::max(busy, shared[hop]);
  return latency[i * peers + j] + busy;
}

double NetworkTimes::relative_size(double bytes) const {
  return payload_bytes > 0 ? bytes / payload_bytes : 0;
}

namespace {

// The time for which payloads keep the NICs and the shared links busy.
struct NetworkLoad {
  explicit NetworkLoad(const NetworkTimes& times)
      : sending(times.peers), receiving(times.peers), shared(times.shared.size()) {}

  // `payloads` is a multiple of NetworkTimes::payload_bytes, which travels in `messages` messages.
  void add(const NetworkTimes& times, PeerId from, PeerId to, double payloads, double messages) {
    sending[from] += payloads * times.nic + messages * times.per_message;
    receiving[to] += payloads * times.nic;
    for (const std::size_t link : times.route[from * times.peers + to])
      shared[link] += payloads * times.shared[link];
  }

  // Returns the load of the busiest resource between two peers.
  double bottleneck(const NetworkTimes& times, PeerId from, PeerId to) const {
    double longest = std::max(sending[from], receiving[to]);
    for (const std::size_t link : times.route[from * times.peers + to])
      longest = std::max(longest, shared[link]);
    return longest;
  }

  std::vector<double> sending;    // by peer
  std::vector<double> receiving;  // by peer
  std::vector<double> shared;     // as NetworkTimes::shared
};

template <class Visit>
void for_each_transfer(const MixingMatrix& graph, const Visit& visit) {
  for (PeerId to = 0; to < graph.self.size(); ++to)
    for (const Edge& sender : graph.row(to)) visit(sender.peer, to);
}

// Returns the time for which `hops` payloads occupy their link, including the waits for acknowledgements.
double link_time(const NetworkTimes& times, const ExchangeProfile& profile, PeerId from, PeerId to,
                 double hops) {
  const std::size_t pair = from * times.peers + to;
  const double payloads = times.relative_size(profile.payload_bytes);
  const auto chunks = static_cast<double>(profile.chunks);
  const double sending = hops * payloads * times.link[pair];
  const double windows = hops * chunks / static_cast<double>(profile.window);
  if (windows <= 1) return sending;
  const double latency = times.latency[pair];
  const double message = payloads / chunks * (times.transfer_time(from, to) - latency);
  const double acknowledged = message + latency + times.latency[to * times.peers + from];
  return std::max(sending, windows * acknowledged - latency);
}

// Maps the times at which the peers start one round to those for the next. A peer starts when the last of its
// waits has ended, which makes this a max-plus recurrence.
class Recurrence {
 public:
  // Adds the round's load to `total`, and that of the link from i to j to total_links[i * peers + j].
  Recurrence(const NetworkTimes& times, const ExchangeProfile& profile,
             std::span<const MixingMatrix* const> hops, NetworkLoad& total,
             std::vector<double>& total_links) {
    const std::size_t n = times.peers;
    const double payloads = times.relative_size(profile.payload_bytes);
    const auto chunks = static_cast<double>(profile.chunks);
    NetworkLoad of_round(times);
    for (const MixingMatrix* hop : hops)
      for_each_transfer(*hop, [&](PeerId from, PeerId to) {
        of_round.add(times, from, to, payloads, chunks);
        total.add(times, from, to, payloads, chunks);
      });
    for (PeerId i = 0; i < n; ++i) waits_.push_back({i, i, profile.steps_per_round * times.compute[i]});

    // When a single chunk has completed the hops so far at each peer, and the share of latency in that.
    std::vector<double> chunk_time(n);
    std::vector<double> latency(n);
    for (const MixingMatrix* hop : hops) {
      NetworkLoad of_chunk(times);
      for_each_transfer(*hop,
                        [&](PeerId from, PeerId to) { of_chunk.add(times, from, to, payloads / chunks, 1); });
      const std::vector<double> chunk_time_before = chunk_time;
      const std::vector<double> latency_before = latency;
      for_each_transfer(*hop, [&](PeerId from, PeerId to) {
        const std::size_t pair = from * n + to;
        const auto uses = static_cast<double>(std::ranges::count_if(hops, [&](const MixingMatrix* each) {
          return std::ranges::binary_search(each->row(to), from, {}, &Edge::peer);
        }));
        const double link = link_time(times, profile, from, to, uses);
        total_links[pair] += link / uses;

        // Different chunks are in different hops, so the busiest resource of the whole round limits them.
        const double delay = latency_before[from] + times.latency[pair];
        const double by_throughput =
            std::max(delay + of_round.bottleneck(times, from, to), times.latency[pair] + link);
        // One chunk takes its hops in sequence, and only then makes room for another.
        const double arrival =
            chunk_time_before[from] + times.latency[pair] +
            std::max(of_chunk.bottleneck(times, from, to), payloads / chunks * times.link[pair]);
        const double by_chunks = arrival * std::ceil(chunks / static_cast<double>(profile.active_chunks));
        latency[to] = std::max(latency[to], delay);
        chunk_time[to] = std::max(chunk_time[to], arrival);

        const double exchange = std::max(by_throughput, by_chunks);
        const double compute = times.compute[from];
        const double hidden =
            std::min((1 - profile.blocking_share) * exchange, profile.overlapped_steps * compute);
        waits_.push_back({from, to, profile.steps_per_round * compute + exchange - hidden});
        // The times of several hops assume a common start, so a late receiver delays them as well.
        if (hops.size() > 1) waits_.push_back({to, to, waits_.back().time});
      });
    }
  }

  void apply(std::vector<double>* begin) const {
    std::vector<double> next(begin->size(), 0);
    for (const Wait& wait : waits_) next[wait.to] = std::max(next[wait.to], (*begin)[wait.from] + wait.time);
    *begin = std::move(next);
  }

 private:
  // Peer `to` starts the next round no earlier than `time` after peer `from` has started this one.
  struct Wait {
    PeerId from;
    PeerId to;
    double time;
  };
  std::vector<Wait> waits_;
};

// Karp's maximum cycle mean algorithm (1978), treating one period as one step. The longest k-step walk that
// ends at a peer is the time at which that peer starts step k.
double cycle_mean(const NetworkTimes& times, std::span<const MixingMatrix> graphs,
                  const ExchangeProfile& profile) {
  const std::size_t n = times.peers;
  const std::size_t period = graphs.size() / std::gcd<std::size_t, std::size_t>(graphs.size(), profile.hops);
  std::vector<Recurrence> rounds;
  NetworkLoad total(times);
  std::vector<double> total_links(n * n);
  for (std::size_t round = 0; round < period; ++round) {
    std::vector<const MixingMatrix*> hops;
    for (std::size_t hop = 0; hop < profile.hops; ++hop)
      hops.push_back(&graphs[(round * profile.hops + hop) % graphs.size()]);
    rounds.emplace_back(times, profile, hops, total, total_links);
  }
  // Shared resources bound the throughput even when no peer waits for another.
  double longest = 0;
  for (const auto* resources : {&total.sending, &total.receiving, &total.shared, &total_links})
    for (const double busy : *resources) longest = std::max(longest, busy);
  std::vector<std::vector<double>> begin{std::vector<double>(n, 0)};
  for (std::size_t k = 1; k <= n; ++k) {
    begin.push_back(begin.back());
    for (const Recurrence& round : rounds) round.apply(&begin.back());
    // The cycle mean lies between the slowest and the fastest peer's pace over any number of steps. These
    // bounds usually meet long before step n.
    for (std::size_t steps = 1; steps <= std::min<std::size_t>(k, 2); ++steps) {
      double low = std::numeric_limits<double>::infinity();
      double high = 0;
      for (std::size_t peer = 0; peer < n; ++peer) {
        const double pace = (begin[k][peer] - begin[k - steps][peer]) / static_cast<double>(steps);
        low = std::min(low, pace);
        high = std::max(high, pace);
      }
      low = std::max(low, longest);
      if (high <= low * (1 + 1e-12)) return low / static_cast<double>(rounds.size());
    }
  }
  for (std::size_t peer = 0; peer < n; ++peer) {
    double min_mean = std::numeric_limits<double>::infinity();
    for (std::size_t k = 0; k < n; ++k)
      min_mean = std::min(min_mean, (begin[n][peer] - begin[k][peer]) / static_cast<double>(n - k));
    longest = std::max(longest, min_mean);
  }
  return longest / static_cast<double>(rounds.size());
}

// Visits the peers in random order, and pairs each with a random neighbour that is still free.
MixingMatrix sample_matching(const MixingMatrix& graph, Random& random) {
  const std::size_t peers = graph.self.size();
  std::vector<PeerId> partners(peers);
  std::iota(partners.begin(), partners.end(), PeerId{0});
  std::vector<PeerId> order = partners;
  for (std::size_t visited = 0; visited < peers; ++visited) {
    std::swap(order[visited], order[visited + random.below(peers - visited)]);
    const PeerId peer = order[visited];
    if (partners[peer] != peer) continue;
    std::vector<PeerId> available;
    for (const Edge& edge : graph.row(peer))
      if (partners[edge.peer] == edge.peer) available.push_back(edge.peer);
    if (!available.empty()) std::swap(partners[peer], partners[available[random.below(available.size())]]);
  }
  MixingMatrix matching;
  for (PeerId peer = 0; peer < peers; ++peer) {
    const bool is_paired = partners[peer] != peer;
    matching.self.push_back(is_paired ? 0.5 : 1);
    if (is_paired) matching.entry.push_back({partners[peer], 0.5});
    matching.start.push_back(matching.entry.size());
  }
  return matching;
}

constexpr std::size_t kSampledGraphs = 64;

}  // namespace

std::vector<MixingMatrix> read_schedule(const Topology& topology) {
  const std::size_t count = topology.period() > 0 ? topology.period() : kSampledGraphs;
  std::vector<MixingMatrix> graphs;
  for (Round round = 0; round < count; ++round) graphs.push_back(read_matrix(topology, round));
  return graphs;
}

std::vector<MixingMatrix> sample_matchings(std::span<const MixingMatrix> graphs) {
  Random random(1, Purpose::topology);
  std::vector<MixingMatrix> matchings;
  while (matchings.size() < kSampledGraphs)
    for (const MixingMatrix& graph : graphs) matchings.push_back(sample_matching(graph, random));
  return matchings;
}

double round_time(const NetworkTimes& times, std::span<const MixingMatrix> rounds) {
  return cycle_mean(times, rounds, {.payload_bytes = times.payload_bytes});
}

double round_time(const NetworkTimes& times, const Topology& topology) {
  return round_time(times, read_schedule(topology));
}

double ExchangeProfile::bytes_per_step(double receivers) const {
  return receivers * hops * payload_bytes / steps_per_round;
}

StepTime step_time(const NetworkTimes& times, const Topology& topology, const ExchangeProfile& profile) {
  GOSSAMER_CHECK(!profile.asynchronous, "step_time() requires synchronous rounds");
  const std::vector<MixingMatrix> graphs = read_schedule(topology);
  std::size_t edges = 0;
  for (const MixingMatrix& graph : graphs) edges += graph.entry.size();
  const double mean_degree = static_cast<double>(edges) / static_cast<double>(graphs.size() * times.peers);
  return {.seconds = cycle_mean(times, graphs, profile) / profile.steps_per_round,
          .steps_per_round = profile.steps_per_round,
          .bytes = profile.bytes_per_step(mean_degree)};
}

}  // namespace gossamer
