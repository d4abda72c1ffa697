#include "topologies/analysis/design.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "topologies/family.h"

namespace gossamer {

double NetworkTimes::transfer_time(PeerId i, PeerId j) const {
  double busy = std::max(nic, link[i * peers + j]);
  for (const std::size_t hop : route[i * peers + j]) busy = std::max(busy, shared[hop]);
  return latency[i * peers + j] + busy;
}

namespace {

// Max-plus recurrence that maps the peers' start times in one round to those in the next.
class Recurrence {
 public:
  // Adds this round's busy time of each link, NIC and uplink, per direction, to `busy`.
  Recurrence(const NetworkTimes& times, const MixingMatrix& w, std::vector<double>& busy) {
    const std::size_t n = times.peers;
    std::vector<double> sends(n, 0), receives(n, 0), load(times.shared.size(), 0);
    const auto each = [&](const auto& visit) {
      for (PeerId to = 0; to < n; ++to)
        for (std::size_t e = w.start[to]; e < w.start[to + 1]; ++e) visit(w.entry[e].peer, to);
    };
    each([&](PeerId from, PeerId to) {
      ++sends[from];
      ++receives[to];
      for (const std::size_t hop : times.route[from * n + to]) load[hop] += times.shared[hop];
    });
    for (PeerId i = 0; i < n; ++i) waits_.push_back({i, i, times.compute[i]});
    const std::size_t links = n * n;
    busy.resize(links + 2 * n + load.size());
    for (PeerId i = 0; i < n; ++i) {
      busy[links + i] += sends[i] * times.nic;
      busy[links + n + i] += receives[i] * times.nic;
    }
    for (std::size_t hop = 0; hop < load.size(); ++hop) busy[links + 2 * n + hop] += load[hop];
    each([&](PeerId from, PeerId to) {
      busy[from * n + to] += times.link[from * n + to];
      double sending = std::max(std::max(sends[from], receives[to]) * times.nic, times.link[from * n + to]);
      for (const std::size_t hop : times.route[from * n + to]) sending = std::max(sending, load[hop]);
      waits_.push_back({from, to, times.compute[from] + times.latency[from * n + to] + sending});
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

}  // namespace

// Karp's maximum cycle mean algorithm (1978), treating one period as one step. The longest k-step walk that
// ends at a peer is the time at which that peer starts step k.
double round_time(const NetworkTimes& times, std::span<const MixingMatrix> rounds) {
  std::vector<Recurrence> recurrences;
  std::vector<double> busy;
  for (const MixingMatrix& w : rounds) recurrences.emplace_back(times, w, busy);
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

namespace {

using Peers = std::vector<PeerId>;

constexpr std::size_t kMaxExactPeers = 64;  // larger searches estimate the noise of their candidates
constexpr std::size_t kWindow = 64;         // rounds sampled from an aperiodic schedule

std::vector<MixingMatrix> all_rounds(const Topology& topology) {
  std::vector<MixingMatrix> rounds;
  for (Round r = 0; r < (topology.period() ? topology.period() : kWindow); ++r)
    rounds.push_back(read_matrix(topology, r));
  return rounds;
}

// Builds a travelling-salesman tour with the nearest-neighbour heuristic, then improves it with 2-opt.
Peers tour_from(const std::vector<double>& round_trips, std::size_t n, PeerId start) {
  Peers path{start}, unvisited(n);
  std::iota(unvisited.begin(), unvisited.end(), PeerId{0});
  unvisited.erase(unvisited.begin() + start);
  const auto cost = [&](PeerId a, PeerId b) { return round_trips[a * n + b]; };
  while (!unvisited.empty()) {
    const auto next = std::min_element(unvisited.begin(), unvisited.end(), [&](PeerId a, PeerId b) {
      return cost(path.back(), a) < cost(path.back(), b);
    });
    path.push_back(*next);
    unvisited.erase(next);
  }
  for (bool better = true; better;) {
    better = false;
    for (std::size_t i = 0; i + 2 < n; ++i)
      for (std::size_t j = i + 2; j < n - (i == 0); ++j) {
        const PeerId a = path[i], b = path[i + 1], c = path[j], d = path[(j + 1) % n];
        if (cost(a, c) + cost(b, d) >= cost(a, b) + cost(c, d) - 1e-12) continue;
        std::reverse(path.begin() + static_cast<std::ptrdiff_t>(i) + 1,
                     path.begin() + static_cast<std::ptrdiff_t>(j) + 1);
        better = true;
      }
  }
  return path;
}

// Returns the shortest tour over several starting points, rotated to begin at peer 0.
Peers tour(const NetworkTimes& times) {
  constexpr std::size_t kStarts = 24;
  std::vector<double> round_trips;
  for (PeerId a = 0; a < times.peers; ++a)
    for (PeerId b = 0; b < times.peers; ++b)
      round_trips.push_back(times.transfer_time(a, b) + times.transfer_time(b, a));
  Peers best;
  double shortest = std::numeric_limits<double>::infinity();
  for (std::size_t start = 0; start < std::min(times.peers, kStarts); ++start) {
    Peers path = tour_from(round_trips, times.peers, static_cast<PeerId>(start));
    double length = 0;
    for (std::size_t i = 0; i < path.size(); ++i)
      length += times.transfer_time(path[i], path[(i + 1) % path.size()]);
    if (length >= shortest * (1 - 1e-9)) continue;
    shortest = length;
    std::rotate(path.begin(), std::find(path.begin(), path.end(), PeerId{0}), path.end());
    best = std::move(path);
  }
  return best;
}

// Prim's algorithm.
std::vector<EdgeSpec> minimum_spanning_tree(const NetworkTimes& times) {
  std::vector<EdgeSpec> edges;
  Peers nearest(times.peers, 0);
  std::vector<char> inside(times.peers, 0);
  inside[0] = 1;
  const auto cost = [&](PeerId peer) {
    return times.transfer_time(peer, nearest[peer]) + times.transfer_time(nearest[peer], peer);
  };
  for (std::size_t i = 1; i < times.peers; ++i) {
    PeerId next = 0;
    for (PeerId peer = 1; peer < times.peers; ++peer)
      if (!inside[peer] && (next == 0 || cost(peer) < cost(next))) next = peer;
    inside[next] = 1;
    edges.push_back({nearest[next], next, std::nullopt});
    for (PeerId peer = 1; peer < times.peers; ++peer)
      if (times.transfer_time(peer, next) < times.transfer_time(peer, nearest[peer])) nearest[peer] = next;
  }
  return edges;
}

// Groups peers by rack. Without racks, clusters them by cutting the long edges of the minimum spanning tree.
std::vector<Peers> find_groups(const NetworkTimes& times) {
  std::vector<std::size_t> group = times.rack;
  if (std::all_of(group.begin(), group.end(), [&](std::size_t r) { return r == group[0]; })) {
    auto edges = minimum_spanning_tree(times);
    const auto length = [&](const EdgeSpec& e) { return times.transfer_time(e.from, e.to); };
    std::sort(edges.begin(), edges.end(),
              [&](const auto& a, const auto& b) { return length(a) < length(b); });
    std::size_t kept = edges.size();
    double largest_ratio = 2;  // minimum ratio of edge lengths that separates groups
    for (std::size_t i = 1; i < edges.size(); ++i)
      if (length(edges[i]) > largest_ratio * length(edges[i - 1]))
        largest_ratio = length(edges[kept = i]) / length(edges[i - 1]);
    std::iota(group.begin(), group.end(), std::size_t{0});
    for (std::size_t i = 0; i < kept; ++i) {
      const std::size_t from = group[edges[i].from], to = group[edges[i].to];
      std::replace(group.begin(), group.end(), from, to);
    }
  }
  std::vector<Peers> groups;
  std::vector<std::size_t> known;
  for (PeerId peer = 0; peer < times.peers; ++peer) {
    const auto at = std::find(known.begin(), known.end(), group[peer]);
    if (at == known.end()) known.push_back(group[peer]), groups.emplace_back();
    groups[static_cast<std::size_t>(std::find(known.begin(), known.end(), group[peer]) - known.begin())]
        .push_back(peer);
  }
  return groups;
}

GraphSpec graph_of(const Topology& topology, Round round, const Peers& positions) {
  GraphSpec graph;
  for (PeerId i = 0; i < topology.peer_count(); ++i)
    graph.directed |= topology.at(round, i).in != topology.at(round, i).out;
  for (PeerId i = 0; i < topology.peer_count(); ++i)
    for (const Edge& edge : topology.at(round, i).out)
      if (graph.directed || edge.peer > i)
        graph.edges.push_back({positions[i], positions[edge.peer], edge.weight});
  return graph;
}

// Relabels `family` so that its peer i becomes rank positions[i].
Result<TopologySpec> relabel(const TopologySpec& family, const Topology& topology, const Peers& positions) {
  if (std::is_sorted(positions.begin(), positions.end())) return family;
  if (topology.period() == 0)
    return fail(Errc::unsupported, "an aperiodic schedule cannot be converted to an edge list");
  TopologySpec spec;
  spec.peers = positions.size();
  spec.weights = WeightRule::given;
  for (Round r = 0; r < topology.period(); ++r) spec.schedule.push_back(graph_of(topology, r, positions));
  return spec;
}

// Builds a schedule that alternates `inside` intra-group rounds with one inter-group round, in which the
// first `pairs` peers of matched groups exchange. Both levels follow Base-2 graphs.
TopologySpec hierarchical_schedule(const std::vector<Peers>& groups, std::size_t inside, std::size_t pairs) {
  TopologySpec spec;
  spec.weights = WeightRule::given;
  std::vector<std::unique_ptr<Topology>> intra_group;
  for (const Peers& group : groups) {
    spec.peers += group.size();
    intra_group.push_back(*make_topology(family_spec("base", group.size())));
  }
  const auto inter_group = *make_topology(family_spec("base", groups.size()));
  Round mixed = 0;
  const auto mix = [&](GraphSpec graph) {
    std::vector<char> busy(spec.peers, 0);
    for (const EdgeSpec& e : graph.edges) busy[e.from] = busy[e.to] = 1;
    for (std::size_t g = 0; g < groups.size(); ++g)
      for (const EdgeSpec& e : graph_of(*intra_group[g], mixed % intra_group[g]->period(), groups[g]).edges)
        if (!busy[e.from] && !busy[e.to]) graph.edges.push_back(e);
    ++mixed;
    spec.schedule.push_back(std::move(graph));
  };
  for (Round r = 0; r < inter_group->period(); ++r) {
    for (std::size_t i = 0; i < inside; ++i) mix({});
    GraphSpec across;
    for (PeerId g = 0; g < groups.size(); ++g)
      for (const Edge& edge : inter_group->at(r, g).out)
        for (std::size_t i = 0;
             edge.peer > g && i < std::min({pairs, groups[g].size(), groups[edge.peer].size()}); ++i)
          across.edges.push_back({groups[g][i], groups[edge.peer][i], edge.weight});
    mix(std::move(across));
  }
  return spec;
}

bool same_schedule(std::span<const MixingMatrix> a, std::span<const MixingMatrix> b) {
  constexpr double kTolerance = 1e-9;
  return std::equal(a.begin(), a.end(), b.begin(), b.end(), [](const MixingMatrix& x, const MixingMatrix& y) {
    return x.start == y.start &&
           std::equal(x.entry.begin(), x.entry.end(), y.entry.begin(), [](const Edge& e, const Edge& f) {
             return e.peer == f.peer && std::abs(e.weight - f.weight) < kTolerance;
           });
  });
}

class TopologySearch {
 public:
  explicit TopologySearch(const NetworkTimes& times) : times_(times) {}

  std::vector<Candidate> candidates(double eta) {
    families();
    schedules();
    double fastest = std::numeric_limits<double>::infinity();
    for (const Entry& entry : entries_) fastest = std::min(fastest, entry.candidate.round_time);
    std::vector<Candidate> all;
    for (Entry& entry : entries_) {
      Candidate& candidate = entry.candidate;
      const double step = 1 - std::pow(1 - eta, candidate.round_time / fastest);
      candidate.prediction = predict_mixing(entry.rounds, std::min(step, 0.999), kMaxExactPeers);
      const double keep = (1 - step) * (1 - step);
      candidate.noise = step * step / (1 - keep) / candidate.prediction.effective_neighbours;
      all.push_back(std::move(candidate));
    }
    std::stable_sort(all.begin(), all.end(), [](const auto& a, const auto& b) { return a.noise < b.noise; });
    return all;
  }

 private:
  struct Entry {
    Candidate candidate;
    std::vector<MixingMatrix> rounds;
  };

  void add(std::string name, const TopologySpec& spec, bool searched = false) {
    const auto topology = make_topology(spec);
    if (!topology) return;  // the family does not support this peer count
    auto rounds = all_rounds(**topology);
    for (const MixingMatrix& w : rounds)
      if (*std::min_element(w.self.begin(), w.self.end()) < 0) return;
    if (std::any_of(entries_.begin(), entries_.end(),
                    [&](const Entry& entry) { return same_schedule(entry.rounds, rounds); }))
      return;
    Candidate candidate{.name = std::move(name),
                        .spec = spec,
                        .searched = searched,
                        .round_time = round_time(times_, rounds)};
    candidate.spec.name = candidate.name;
    entries_.push_back({std::move(candidate), std::move(rounds)});
  }

  void families() {
    const Peers positions = tour(times_);
    const auto can_average = [](const Topology& topology) {
      const TopologyProperties known = topology.properties();
      return known.connected.value_or(true) && known.doubly_stochastic.value_or(true);
    };
    const auto try_one = [&](std::string name, TopologySpec spec) {
      if (const auto topology = make_topology(spec); topology && can_average(**topology))
        if (const auto embedded = relabel(spec, **topology, positions)) add(std::move(name), *embedded);
    };
    for (const Family& family : gossamer::families()) {
      const std::string name(family.name);
      TopologySpec spec = family_spec(name, times_.peers);
      try_one(name, spec);
      for (const auto* flag : {"directed", "symmetric"})
        if (std::any_of(family.options.begin(), family.options.end(),
                        [&](const auto& o) { return o.key == flag; }))
          try_one(name + ", " + flag, family_spec(name, times_.peers, {{flag, {1}}}));
      if (family.own_weights) continue;
      spec.weights = WeightRule::best_constant;
      try_one(name + ", best-constant", spec);
    }
    TopologySpec tree;
    tree.peers = times_.peers;
    tree.schedule = {{.edges = minimum_spanning_tree(times_)}};
    add("minimum spanning tree", tree);
  }

  void schedules() {
    const std::vector<Peers> groups = find_groups(times_);
    std::size_t largest_group = 0;
    for (const Peers& group : groups) largest_group = std::max(largest_group, group.size());
    if (groups.size() < 2 || largest_group < 2) return;
    for (const std::size_t inside : {1, 2, 3, 4, 6, 8, 12, 16, 24, 32})
      for (std::size_t pairs = largest_group; pairs > 0; pairs /= 2)
        add(fmt::format("{} {} inside, 1 across with {}", inside, inside == 1 ? "round" : "rounds",
                        pairs == 1 ? "1 pair" : fmt::format("up to {} pairs", pairs)),
            hierarchical_schedule(groups, inside, pairs), true);
  }

  const NetworkTimes& times_;
  std::vector<Entry> entries_;
};

}  // namespace

double round_time(const NetworkTimes& times, const Topology& topology) {
  return round_time(times, all_rounds(topology));
}

Result<std::vector<Candidate>> design_topology(const NetworkTimes& times, double eta) {
  if (times.peers < 2)
    return fail(Errc::invalid_argument, "topology design requires at least 2 peers; increase --peers");
  return TopologySearch(times).candidates(eta);
}

}  // namespace gossamer
