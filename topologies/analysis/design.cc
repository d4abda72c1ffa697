#include "topologies/analysis/design.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "topologies/family.h"

namespace gossamer {

namespace {

using Peers = std::vector<PeerId>;

constexpr std::size_t kMaxExactPeers = 64;  // larger searches estimate the noise of their candidates

// Shortens a closed tour with the 2-opt heuristic: replaces the edges a-b and c-d by a-c and b-d for as long
// as that helps. cost(a, b) is the length of an edge.
template <class Cost>
void shorten_tour(Peers& path, const Cost& cost) {
  const std::size_t n = path.size();
  bool has_improved = true;
  while (has_improved) {
    has_improved = false;
    for (std::size_t i = 0; i + 2 < n; ++i) {
      const std::size_t end = i == 0 ? n - 1 : n;  // the last edge touches the first
      for (std::size_t j = i + 2; j < end; ++j) {
        const PeerId a = path[i];
        const PeerId b = path[i + 1];
        const PeerId c = path[j];
        const PeerId d = path[(j + 1) % n];
        if (cost(a, c) + cost(b, d) >= cost(a, b) + cost(c, d) - 1e-12) continue;
        std::reverse(path.begin() + static_cast<std::ptrdiff_t>(i) + 1,
                     path.begin() + static_cast<std::ptrdiff_t>(j) + 1);
        has_improved = true;
      }
    }
  }
}

// Builds a travelling-salesman tour with the nearest-neighbour heuristic, and then shortens it.
Peers tour_from(const std::vector<double>& round_trips, std::size_t n, PeerId start) {
  Peers path{start};
  Peers unvisited(n);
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
  shorten_tour(path, cost);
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

// Clusters the peers by cutting the long edges of the minimum spanning tree. Returns a label for each peer.
std::vector<std::size_t> cluster_by_distance(const NetworkTimes& times) {
  std::vector<EdgeSpec> edges = minimum_spanning_tree(times);
  const auto length = [&](const EdgeSpec& edge) { return times.transfer_time(edge.from, edge.to); };
  std::sort(edges.begin(), edges.end(), [&](const auto& a, const auto& b) { return length(a) < length(b); });
  // Cut at the largest jump in length, if the length more than doubles there.
  std::size_t kept = edges.size();
  double largest_ratio = 2;
  for (std::size_t i = 1; i < edges.size(); ++i) {
    if (length(edges[i]) > largest_ratio * length(edges[i - 1])) {
      largest_ratio = length(edges[i]) / length(edges[i - 1]);
      kept = i;
    }
  }
  std::vector<std::size_t> labels(times.peers);
  std::iota(labels.begin(), labels.end(), std::size_t{0});
  for (std::size_t i = 0; i < kept; ++i) {
    const std::size_t from = labels[edges[i].from];
    const std::size_t to = labels[edges[i].to];
    std::replace(labels.begin(), labels.end(), from, to);
  }
  return labels;
}

// Groups the peers by rack or, if there is only one, by distance.
std::vector<Peers> find_groups(const NetworkTimes& times) {
  const bool has_one_rack =
      std::ranges::all_of(times.rack, [&](std::size_t rack) { return rack == times.rack[0]; });
  const std::vector<std::size_t> labels = has_one_rack ? cluster_by_distance(times) : times.rack;
  std::vector<Peers> groups;
  for (PeerId peer = 0; peer < times.peers; ++peer) {
    const auto group = std::ranges::find_if(
        groups, [&](const Peers& members) { return labels[members[0]] == labels[peer]; });
    if (group == groups.end()) {
      groups.push_back({peer});
    } else {
      group->push_back(peer);
    }
  }
  return groups;
}

GraphSpec graph_of(const Topology& topology, Round round, const Peers& positions) {
  GraphSpec graph;
  for (PeerId i = 0; i < topology.peer_count(); ++i)
    if (topology.at(round, i).in != topology.at(round, i).out) graph.directed = true;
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
  for (Round round = 0; round < topology.period(); ++round)
    spec.schedule.push_back(graph_of(topology, round, positions));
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
    for (const EdgeSpec& edge : graph.edges) busy[edge.from] = busy[edge.to] = 1;
    for (std::size_t group = 0; group < groups.size(); ++group)
      for (const EdgeSpec& edge :
           graph_of(*intra_group[group], mixed % intra_group[group]->period(), groups[group]).edges)
        if (!busy[edge.from] && !busy[edge.to]) graph.edges.push_back(edge);
    ++mixed;
    spec.schedule.push_back(std::move(graph));
  };
  for (Round round = 0; round < inter_group->period(); ++round) {
    for (std::size_t i = 0; i < inside; ++i) mix({});
    GraphSpec across;
    for (PeerId group = 0; group < groups.size(); ++group) {
      for (const Edge& edge : inter_group->at(round, group).out) {
        if (edge.peer <= group) continue;  // each undirected edge is listed once
        const Peers& from = groups[group];
        const Peers& to = groups[edge.peer];
        for (std::size_t i = 0; i < std::min({pairs, from.size(), to.size()}); ++i)
          across.edges.push_back({from[i], to[i], edge.weight});
      }
    }
    mix(std::move(across));
  }
  return spec;
}

bool same_schedule(std::span<const MixingMatrix> a, std::span<const MixingMatrix> b) {
  constexpr double kTolerance = 1e-9;
  const auto same_edge = [](const Edge& left, const Edge& right) {
    return left.peer == right.peer && std::abs(left.weight - right.weight) < kTolerance;
  };
  return std::ranges::equal(a, b, [&](const MixingMatrix& left, const MixingMatrix& right) {
    return left.start == right.start && std::ranges::equal(left.entry, right.entry, same_edge);
  });
}

// Builds a schedule in which a peer has at most four neighbours, for algorithms that keep state for each.
// Three matchings mix within the groups. In a fourth, `pairs` peers of each group meet peers of the groups
// that follow at distances of 1, 2, 4 and so on.
TopologySpec sparse_hierarchical_schedule(const std::vector<Peers>& groups, std::size_t pairs) {
  constexpr std::size_t kMatchingsInside = 3;
  TopologySpec spec;
  spec.weights = WeightRule::given;
  for (const Peers& group : groups) {
    spec.peers += group.size();
    const auto inside = *make_topology(family_spec("matchings", group.size()));
    for (Round round = 0; round < std::min(inside->period(), kMatchingsInside); ++round) {
      if (round == spec.schedule.size()) spec.schedule.emplace_back();
      for (const EdgeSpec& edge : graph_of(*inside, round, group).edges)
        spec.schedule[round].edges.push_back(edge);
    }
  }
  GraphSpec& across = spec.schedule.emplace_back();
  std::size_t distance = 1;
  for (std::size_t pair = 0; pair < pairs; ++pair) {
    for (std::size_t group = 0; group < groups.size(); ++group) {
      const Peers& from = groups[group];
      const Peers& to = groups[(group + distance) % groups.size()];
      // The first half of a group meets later groups, and the second half earlier ones.
      if (pair < (from.size() + 1) / 2 && pair < to.size() / 2)
        across.edges.push_back({from[pair], to[to.size() - 1 - pair], 0.5});
    }
    distance = 2 * distance < groups.size() ? 2 * distance : 1;
  }
  return spec;
}

// The noise is only a model of the loss, so a small gain, or one that costs time, does not justify a change.
bool improves_on(const Candidate& candidate, const Candidate& baseline) {
  constexpr double kClearlyLess = 0.95;
  constexpr double kNoLonger = 1.005;
  return candidate.noise < kClearlyLess * baseline.noise &&
         candidate.step_time <= kNoLonger * baseline.step_time;
}

class TopologySearch {
 public:
  TopologySearch(const NetworkTimes& times, const DesignTarget& target) : times_(times), target_(target) {}

  std::vector<Candidate> candidates(double eta) {
    if (target_.baseline)
      add_supported({.name = target_.baseline->spec.schedule.front().family, .baseline = true},
                    *target_.baseline);
    families();
    schedules();
    double fastest = std::numeric_limits<double>::infinity();
    for (const Entry& entry : entries_) fastest = std::min(fastest, entry.candidate.step_time);
    std::vector<Candidate> all;
    for (Entry& entry : entries_) {
      predict_noise(entry, 1 - std::pow(1 - eta, entry.candidate.step_time / fastest));
      all.push_back(std::move(entry.candidate));
    }
    std::ranges::stable_sort(all, {}, &Candidate::noise);
    if (const auto baseline = std::ranges::find_if(all, &Candidate::baseline); baseline != all.end()) {
      const auto others = std::stable_partition(
          all.begin(), baseline, [&](const Candidate& each) { return improves_on(each, *baseline); });
      std::rotate(others, baseline, baseline + 1);
    }
    return all;
  }

 private:
  struct Entry {
    Candidate candidate;
    std::vector<MixingMatrix> graphs;
    ExchangeProfile profile;  // with the skipped rounds
  };

  // `step_size` is the learning rate times the curvature.
  static void predict_noise(Entry& entry, double step_size) {
    Candidate& candidate = entry.candidate;
    const ExchangeProfile& profile = entry.profile;
    if (profile.asynchronous) entry.graphs = sample_matchings(entry.graphs);
    // The steps between two exchanges of a parameter act like one larger step.
    const double interval = profile.steps_per_round * profile.fragments;
    const double larger_step = std::min(1 - std::pow(1 - step_size, interval), 0.999);
    candidate.prediction = predict_mixing(entry.graphs, larger_step, kMaxExactPeers, profile.hops);
    // On average, the noise of half of those steps has not been mixed at all.
    const double keep = (1 - step_size) * (1 - step_size);
    const double mixed = std::pow(keep, (interval - 1) / 2);
    const double without_mixing = step_size * step_size / (1 - keep);
    candidate.noise = without_mixing * (1 - mixed + mixed / candidate.prediction.effective_neighbours);
  }

  void add(std::string name, const TopologySpec& spec, bool searched = false) {
    std::optional<GraphInUse> used = GraphInUse{spec, {.payload_bytes = times_.payload_bytes}};
    if (target_.use) used = target_.use(spec);
    if (!used) return;
    // The algorithm's own graph may also be a candidate with its peers in other places.
    if (target_.baseline && name == target_.baseline->spec.schedule.front().family) name += ", reordered";
    add_supported({.name = std::move(name), .searched = searched}, *std::move(used));
  }

  void add_supported(Candidate candidate, GraphInUse used) {
    const auto topology = make_topology(used.spec);
    if (!topology) return;  // the family does not support this peer count
    std::vector<MixingMatrix> graphs = read_schedule(**topology);
    for (const MixingMatrix& w : graphs)
      if (std::ranges::min(w.self) < 0) return;
    if (std::ranges::any_of(entries_,
                            [&](const Entry& entry) { return same_schedule(entry.graphs, graphs); }))
      return;

    const StepTime step = target_.predict_step(times_, **topology, used.profile);
    used.profile.steps_per_round = step.steps_per_round;
    candidate.step_time = step.seconds;
    candidate.bytes_per_step = step.bytes;
    candidate.spec = std::move(used.spec);
    candidate.spec.name = candidate.name;
    entries_.push_back({std::move(candidate), std::move(graphs), used.profile});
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
                        [&](const FamilyOption& option) { return option.key == flag; }))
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
    for (const std::size_t inside : {1, 2, 3, 4, 6, 8, 12, 16, 24, 32}) {
      const std::string rounds = inside == 1 ? "1 round" : fmt::format("{} rounds", inside);
      for (std::size_t pairs = largest_group; pairs > 0; pairs /= 2) {
        const std::string across = pairs == 1 ? "1 pair" : fmt::format("up to {} pairs", pairs);
        add(fmt::format("{} inside, 1 across with {}", rounds, across),
            hierarchical_schedule(groups, inside, pairs), true);
      }
    }
    for (std::size_t pairs = largest_group / 2; pairs > 0; pairs /= 2)
      add(fmt::format("matchings inside, 1 across with up to {} peers", 2 * pairs),
          sparse_hierarchical_schedule(groups, pairs), true);
  }

  const NetworkTimes& times_;
  const DesignTarget& target_;
  std::vector<Entry> entries_;
};

}  // namespace

Result<std::vector<Candidate>> design_topology(const NetworkTimes& times, double eta,
                                               const DesignTarget& target) {
  if (times.peers < 2)
    return fail(Errc::invalid_argument, "topology design requires at least 2 peers; increase --peers");
  std::vector<Candidate> candidates = TopologySearch(times, target).candidates(eta);
  if (candidates.empty())
    return fail(Errc::invalid_argument,
                "no graph supports these settings; `gossamer topology check` gives the reasons");
  return candidates;
}

}  // namespace gossamer
