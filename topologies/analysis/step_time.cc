#include "topologies/analysis/step_time.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "base/random.h"

namespace gossamer {

double NetworkTimes::transfer_time(PeerId i, PeerId j) const {
  double busy = std::max(nic, link[i * peers + j]);
  for (const std::size_t hop : route[i * peers + j]) busy = std::max(busy, shared[hop]);
  return latency[i * peers + j] + busy;
}

namespace {

// The work of one round.
struct RoundLoad {
  double steps = 1;     // of computation, before the peer sends
  double payloads = 1;  // on each edge, in multiples of NetworkTimes::payload_bytes
  double messages = 1;  // into which these are divided
  double window = std::numeric_limits<double>::infinity();  // unacknowledged messages per link
};

// Returns the time for which `edges` parallel edges occupy their link, including the waits for
// acknowledgements.
double link_time(const NetworkTimes& times, const RoundLoad& load, PeerId from, PeerId to, double edges) {
  const std::size_t pair = from * times.peers + to;
  const double sending = edges * load.payloads * times.link[pair];
  const double windows = edges * load.messages / load.window;
  if (windows <= 1) return sending;
  const double latency = times.latency[pair];
  const double message = load.payloads / load.messages * (times.transfer_time(from, to) - latency);
  const double acknowledged = message + latency + times.latency[to * times.peers + from];
  return std::max(sending, windows * acknowledged - latency);
}

// Max-plus recurrence that maps the peers' start times in one round to those in the next.
class Recurrence {
 public:
  // Adds this round's busy time of each link, NIC and uplink, per direction, to `busy`.
  Recurrence(const NetworkTimes& times, const MixingMatrix& w, const RoundLoad& work,
             std::vector<double>& busy) {
    const double nic = work.payloads * times.nic + work.messages * times.per_message;
    const std::size_t n = times.peers;
    std::vector<double> sends(n, 0), receives(n, 0), load(times.shared.size(), 0);
    const auto each = [&](const auto& visit) {
      for (PeerId to = 0; to < n; ++to)
        for (std::size_t e = w.start[to]; e < w.start[to + 1]; ++e) visit(w.entry[e].peer, to);
    };
    each([&](PeerId from, PeerId to) {
      ++sends[from];
      ++receives[to];
      for (const std::size_t hop : times.route[from * n + to]) load[hop] += work.payloads * times.shared[hop];
    });
    for (PeerId i = 0; i < n; ++i) waits_.push_back({i, i, work.steps * times.compute[i]});
    const std::size_t links = n * n;
    busy.resize(links + 2 * n + load.size());
    for (PeerId i = 0; i < n; ++i) {
      busy[links + i] += sends[i] * nic;
      busy[links + n + i] += receives[i] * nic;
    }
    for (std::size_t hop = 0; hop < load.size(); ++hop) busy[links + 2 * n + hop] += load[hop];
    each([&](PeerId from, PeerId to) {
      const auto edges =
          static_cast<double>(std::ranges::equal_range(w.row(to), from, {}, &Edge::peer).size());
      const double link = link_time(times, work, from, to, edges);
      busy[from * n + to] += link / edges;
      double sending = std::max(std::max(sends[from], receives[to]) * nic, link);
      for (const std::size_t hop : times.route[from * n + to]) sending = std::max(sending, load[hop]);
      waits_.push_back({from, to, work.steps * times.compute[from] + times.latency[from * n + to] + sending});
    });
  }
  void apply(std::vector<double>* begin) const {
    std::vector<double> next(begin->size(), 0);
    for (const Wait& wait : waits_) next[wait.to] = std::max(next[wait.to], (*begin)[wait.from] + wait.time);
    *begin = std::move(next);
  }

 private:
  struct Wait {
    PeerId from, to;
    double time;
  };
  std::vector<Wait> waits_;
};

// Karp's maximum cycle mean algorithm (1978), treating one period as one step. The longest k-step walk that
// ends at a peer is the time at which that peer starts step k.
double cycle_mean(const NetworkTimes& times, std::span<const MixingMatrix> rounds, const RoundLoad& load) {
  std::vector<Recurrence> recurrences;
  std::vector<double> busy;
  for (const MixingMatrix& w : rounds) recurrences.emplace_back(times, w, load, busy);
  // Shared resources bound the throughput even when no peer waits for another.
  double longest = std::ranges::max(busy);
  const std::size_t n = times.peers;
  std::vector<std::vector<double>> begin{std::vector<double>(n, 0)};
  for (std::size_t k = 1; k <= n; ++k) {
    begin.push_back(begin.back());
    for (const Recurrence& round : recurrences) round.apply(&begin.back());
    // The cycle mean lies between the slowest and the fastest peer's pace over any number of steps. These
    // bounds usually meet long before step n.
    for (std::size_t steps = 1; steps <= std::min<std::size_t>(k, 2); ++steps) {
      double low = std::numeric_limits<double>::infinity(), high = 0;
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

// Returns one graph per round, which has an edge for every payload of its hops. The weights are meaningless.
std::vector<MixingMatrix> merge_hops(std::span<const MixingMatrix> hops, std::size_t hops_per_round) {
  std::vector<MixingMatrix> rounds(hops.size() / std::gcd(hops.size(), hops_per_round));
  for (std::size_t round = 0; round < rounds.size(); ++round) {
    MixingMatrix& merged = rounds[round];
    for (std::size_t peer = 0; peer < hops.front().self.size(); ++peer) {
      for (std::size_t hop = 0; hop < hops_per_round; ++hop) {
        const std::span<const Edge> senders = hops[(round * hops_per_round + hop) % hops.size()].row(peer);
        merged.entry.insert(merged.entry.end(), senders.begin(), senders.end());
      }
      std::ranges::sort(std::span(merged.entry).subspan(merged.start.back()), {}, &Edge::peer);
      merged.start.push_back(merged.entry.size());
    }
  }
  return rounds;
}

// Returns the time of a round if the peers compute for `steps` steps before each, and then wait for it.
double blocking_round_time(const NetworkTimes& times, std::span<const MixingMatrix> hops,
                           const ExchangeProfile& profile, double steps) {
  const double payloads = profile.payload_bytes / times.payload_bytes;
  const auto chunks = static_cast<double>(profile.chunks);
  const RoundLoad whole{.steps = steps,
                        .payloads = payloads,
                        .messages = chunks,
                        .window = static_cast<double>(profile.window)};
  // Different chunks are in different hops, so the busiest link of the whole round limits the throughput.
  const double by_throughput = cycle_mean(times, merge_hops(hops, profile.hops), whole);

  // One chunk takes its hops in sequence, and only then makes room for another.
  const double sequential_hops =
      profile.hops * std::ceil(chunks / static_cast<double>(profile.active_chunks));
  const RoundLoad one_chunk{.steps = steps / sequential_hops, .payloads = payloads / chunks};
  return std::max(by_throughput, sequential_hops * cycle_mean(times, hops, one_chunk));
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

// Returns the mean time of an asynchronous round. Each peer sends to a random neighbour, and with two hops
// gets a reply. No round waits for another, so only the mean load of each link matters.
double asynchronous_round_time(const NetworkTimes& times, std::span<const MixingMatrix> graphs,
                               const ExchangeProfile& profile) {
  const std::size_t n = times.peers;
  const double payloads = profile.payload_bytes / times.payload_bytes;
  const auto chunks = static_cast<double>(profile.chunks);
  const double round_trips =
      std::ceil(chunks / static_cast<double>(std::min(profile.window, profile.active_chunks)));
  std::vector<double> nics(n);
  std::vector<double> shared(times.shared.size());
  double on_idle_network = 0;
  for (const MixingMatrix& graph : graphs) {
    std::vector<double> choices(n);
    for (const Edge& edge : graph.entry) ++choices[edge.peer];
    for (PeerId to = 0; to < n; ++to)
      for (const Edge& edge : graph.row(to)) {
        const PeerId from = edge.peer;
        const double probability = 1 / choices[from] / static_cast<double>(graphs.size());
        const auto add_load = [&](PeerId sender, PeerId receiver) {
          nics[receiver] += probability * (payloads * times.nic + chunks * times.per_message);
          for (const std::size_t link : times.route[sender * n + receiver])
            shared[link] += probability * payloads * times.shared[link];
        };
        add_load(from, to);
        if (profile.hops > 1) add_load(to, from);
        const double latency = times.latency[from * n + to];
        const double sending = payloads * (times.transfer_time(from, to) - latency);
        const double exchange =
            std::max(2 * latency + sending, round_trips * (2 * latency + profile.hops * sending / chunks));
        on_idle_network += probability * exchange / static_cast<double>(n);
      }
  }
  double longest = std::max(on_idle_network, std::ranges::max(nics));
  for (const double busy : shared) longest = std::max(longest, busy);
  return longest;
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
  return cycle_mean(times, rounds, RoundLoad{});
}

double round_time(const NetworkTimes& times, const Topology& topology) {
  return round_time(times, read_schedule(topology));
}

double ExchangeProfile::bytes_per_step(double mean_degree) const {
  const double receivers = asynchronous ? std::min(mean_degree, 1.0) : mean_degree;
  return receivers * hops * payload_bytes / steps_per_round;
}

StepTime step_time(const NetworkTimes& times, std::span<const MixingMatrix> graphs,
                   const ExchangeProfile& profile) {
  const double steps = profile.steps_per_round;
  if (profile.asynchronous) {
    // The peers share the work, so their rates add up.
    double rate = 0;
    for (const double seconds : times.compute) rate += 1 / seconds;
    const double compute = static_cast<double>(times.peers) / rate;
    const double exchange = asynchronous_round_time(times, graphs, profile);
    const double seconds = std::max(compute, exchange / (steps * (1.0 + profile.max_skips)));
    return {seconds, std::max(steps, exchange / seconds)};
  }
  if (profile.blocking_share == 1) return {blocking_round_time(times, graphs, profile, steps) / steps, steps};

  const double compute = std::ranges::max(times.compute);
  const double exchange = blocking_round_time(times, graphs, profile, 0);
  const double hidden = std::min((1 - profile.blocking_share) * exchange, profile.overlapped_steps * compute);
  return {compute + (exchange - hidden) / steps, steps};
}

}  // namespace gossamer
