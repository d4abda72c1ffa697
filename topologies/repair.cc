#include "topologies/repair.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numeric>
#include <optional>
#include <string>
#include <tuple>
#include <unordered_set>

#include "base/check.h"
#include "base/random.h"

namespace gossamer {
namespace {

constexpr double kSumTolerance = 1e-12;  // relative tolerance for differences in summation order

struct Flow {
  PeerId from = 0;
  PeerId to = 0;
  double weight = 0;  // W[to][from]
};

// A connected component of absent peers, and the live peers around it. All peers sum the weights in the same
// order, so both endpoints of a new edge compute bitwise identical values.
struct Gap {
  PeerId first = 0;             // lowest rank in the gap
  std::vector<Edge> senders;    // sorted by rank, with each one's total weight into the gap
  std::vector<Edge> receivers;  // sorted by rank, with each one's total weight from the gap
  double inflow = 0;
  double outflow = 0;
  bool columns = true;  // whether the columns of its members sum to 1

  bool balanced() const { return std::abs(inflow - outflow) <= kSumTolerance * std::max(inflow, outflow); }
  // Returns true if repair preserves column sums, and false if it preserves row sums. For a balanced gap it
  // preserves both.
  bool preserves_columns() const { return columns || balanced(); }
};

bool before(const Edge& edge, PeerId peer) { return edge.peer < peer; }

double weight_of(const std::vector<Edge>& edges, PeerId peer) {
  const auto at = std::lower_bound(edges.begin(), edges.end(), peer, before);
  return at == edges.end() || at->peer != peer ? 0 : at->weight;
}

double total(const std::vector<Edge>& edges) {
  return std::accumulate(edges.begin(), edges.end(), 0.0,
                         [](double sum, const Edge& edge) { return sum + edge.weight; });
}

// Sorts edges by peer and merges duplicates, summing their weights in list order.
void merge(std::vector<Edge>* edges) {
  std::stable_sort(edges->begin(), edges->end(),
                   [](const Edge& a, const Edge& b) { return a.peer < b.peer; });
  std::size_t kept = 0;
  for (const Edge& edge : *edges) {
    if (kept > 0 && (*edges)[kept - 1].peer == edge.peer) {
      (*edges)[kept - 1].weight += edge.weight;
    } else {
      (*edges)[kept++] = edge;
    }
  }
  edges->resize(kept);
}

bool same_peers(const Gap& gap) {
  return std::equal(gap.senders.begin(), gap.senders.end(), gap.receivers.begin(), gap.receivers.end(),
                    [](const Edge& a, const Edge& b) { return a.peer == b.peer; });
}

bool symmetric(const Gap& gap) {
  return same_peers(gap) &&
         std::equal(gap.senders.begin(), gap.senders.end(), gap.receivers.begin(),
                    [](const Edge& a, const Edge& b) {
                      return std::abs(a.weight - b.weight) <= kSumTolerance * std::max(a.weight, b.weight);
                    });
}

// Returns the edges of `self` in the chain around a gap.
std::vector<Flow> chain(const Gap& gap, PeerId self) {
  const auto& around = gap.senders;
  const auto index =
      static_cast<std::size_t>(std::lower_bound(around.begin(), around.end(), self, before) - around.begin());
  const auto offer = [](const std::vector<Edge>& edges, std::size_t k) {
    const bool is_end_of_chain = k == 0 || k + 1 == edges.size();
    return is_end_of_chain ? edges[k].weight : edges[k].weight / 2;
  };
  const bool both = symmetric(gap);
  const auto weight = [&](std::size_t from, std::size_t to) {
    if (both) return std::min(offer(around, from), offer(around, to));
    return gap.preserves_columns() ? offer(around, from) : offer(gap.receivers, to);
  };
  std::vector<Flow> flows;
  const auto join = [&](std::size_t other) {
    flows.push_back({self, around[other].peer, weight(index, other)});
    flows.push_back({around[other].peer, self, weight(other, index)});
  };
  if (index > 0) join(index - 1);
  if (index + 1 < around.size()) join(index + 1);
  return flows;
}

// Matches the senders to the receivers in rank order: each flow takes as much weight as both have left (the
// north-west corner rule). Then connects the resulting components.
std::vector<Flow> transport(const Gap& gap) {
  std::vector<Flow> flows;
  std::vector<std::size_t> cuts;  // flows that exhaust both endpoints and therefore end a component
  const double epsilon = kSumTolerance * gap.inflow;
  auto from = gap.senders.begin();
  auto to = gap.receivers.begin();
  double remaining = from->weight;
  double demand = to->weight;
  for (;;) {
    const double weight = std::min(remaining, demand);
    flows.push_back({from->peer, to->peer, weight});
    remaining -= weight;
    demand -= weight;
    const bool emptied = remaining <= epsilon;
    const bool filled = demand <= epsilon;
    if (emptied && ++from == gap.senders.end()) break;
    if (filled && ++to == gap.receivers.end()) break;
    if (emptied && filled) cuts.push_back(flows.size() - 1);
    if (emptied) remaining = from->weight;
    if (filled) demand = to->weight;
  }
  // A flow can be adjacent to two cuts, so each takes only a third of it.
  std::vector<Flow> crossing;
  std::vector<double> redirected(flows.size(), 0);
  for (const std::size_t cut : cuts) {
    const Flow& last = flows[cut];
    const Flow& next = flows[cut + 1];
    if (last.to == next.from || last.from == next.to) continue;  // connected already
    const double weight = std::min(last.weight, next.weight) / 3;
    crossing.push_back({last.from, next.to, weight});
    crossing.push_back({next.from, last.to, weight});
    redirected[cut] += weight;
    redirected[cut + 1] += weight;
  }
  for (std::size_t f = 0; f < flows.size(); ++f) flows[f].weight -= redirected[f];
  flows.insert(flows.end(), crossing.begin(), crossing.end());
  return flows;
}

// Returns the edges of `self` when every sender sends to every receiver.
std::vector<Flow> all_to_all(const Gap& gap, PeerId self) {
  std::vector<Flow> flows;
  const double all = gap.preserves_columns() ? gap.outflow : gap.inflow;
  const double sends = weight_of(gap.senders, self);
  const double receives = weight_of(gap.receivers, self);
  if (sends > 0)
    for (const Edge& to : gap.receivers) flows.push_back({self, to.peer, sends * to.weight / all});
  if (receives > 0)
    for (const Edge& from : gap.senders)
      if (from.peer != self) flows.push_back({from.peer, self, from.weight * receives / all});
  return flows;
}

// Returns a name such as "ring of 8 without 2 and 5".
std::string describe(const Topology& base, const std::vector<bool>& absent) {
  constexpr std::size_t kMaxListed = 4;
  const auto count = static_cast<std::size_t>(std::count(absent.begin(), absent.end(), true));
  if (count == 0) return std::string(base.name());
  std::string ranks;
  if (count > kMaxListed) {
    ranks = fmt::format("{} peers", count);
  } else {
    std::size_t named = 0;
    for (std::size_t rank = 0; rank < absent.size(); ++rank) {
      if (!absent[rank]) continue;
      if (named > 0) ranks += named + 1 == count ? " and " : ", ";
      ranks += std::to_string(rank);
      ++named;
    }
  }
  return fmt::format("{} of {} without {}", base.name(), absent.size(), ranks);
}

// A schedule of matchings among the live peers, which are numbered consecutively.
class Pairings {
 public:
  Pairings(std::size_t rounds, std::size_t peers) : components_(peers), component_count_(peers) {
    std::iota(components_.begin(), components_.end(), PeerId{0});
    partners_.assign(rounds, components_);
  }

  // Returns `peer` itself if it rests.
  PeerId partner(std::size_t round, PeerId peer) const { return partners_[round][peer]; }

  void pair(std::size_t round, PeerId a, PeerId b) {
    partners_[round][a] = b;
    partners_[round][b] = a;
    const PeerId first = component(a);
    const PeerId second = component(b);
    if (first != second) --component_count_;
    components_[first] = second;
  }

  // Pairs peers that rest in the same round: first to connect the graph, and then to give each peer up to
  // `degree` different partners.
  void pair_resting_peers(std::size_t degree) {
    pair_resting_if([this](PeerId a, PeerId b) { return component(a) != component(b); });
    pair_resting_if([&](PeerId a, PeerId b) {
      return rounds_with(a, b) == 0 && std::max(degree_of(a), degree_of(b)) < degree;
    });
  }

  // Estimates 1 - |P - J|^2 by power iteration, which is the share of the squared distance from the mean that
  // a period removes in the worst case. It uses only correctly rounded operations, so all hosts agree.
  double spectral_gap() const {
    constexpr int kIterations = 32;
    constexpr double kExactAverage = 1e-9;
    if (component_count_ > 1) return 0;
    std::vector<double> values(components_.size());
    for (PeerId peer = 0; peer < values.size(); ++peer)
      values[peer] = static_cast<double>(mix_seed(1, peer) >> 40);
    double remaining = normalize_deviations(values);
    for (int i = 0; i < kIterations && remaining > kExactAverage; ++i) {
      for (std::size_t round = 0; round < partners_.size(); ++round) average(round, values);
      for (std::size_t round = partners_.size(); round-- > 0;) average(round, values);
      remaining = normalize_deviations(values);
    }
    return 1 - remaining;
  }

  // Returns |P - J|^2 in the Frobenius norm. That is the variance which independent updates keep around their
  // mean after one period, relative to the variance of that mean. A large graph is sampled.
  double remaining_variance() const {
    constexpr std::size_t kMaxSources = 256;
    const std::size_t peers = components_.size();
    const std::size_t sources = std::min(peers, kMaxSources);
    double squares = 0;
    for (std::size_t source = 0; source < sources; ++source) {
      std::vector<double> shares(peers);
      shares[source * peers / sources] = 1;
      for (std::size_t round = 0; round < partners_.size(); ++round) average(round, shares);
      squares += std::inner_product(shares.begin(), shares.end(), shares.begin(), 0.0);
    }
    return (squares * static_cast<double>(peers) / static_cast<double>(sources)) - 1;
  }

 private:
  // Subtracts the mean, and divides by the norm of the rest, which it returns.
  static double normalize_deviations(std::vector<double>& values) {
    const double sum = std::accumulate(values.begin(), values.end(), 0.0);
    for (double& value : values) value -= sum / static_cast<double>(values.size());
    const double norm = std::sqrt(std::inner_product(values.begin(), values.end(), values.begin(), 0.0));
    if (norm > 0)
      for (double& value : values) value /= norm;
    return norm;
  }

  void average(std::size_t round, std::vector<double>& values) const {
    for (PeerId peer = 0; peer < values.size(); ++peer)
      if (const PeerId other = partner(round, peer); peer < other)
        values[peer] = values[other] = (values[peer] + values[other]) / 2;
  }

  PeerId component(PeerId peer) {
    while (components_[peer] != peer) {
      components_[peer] = components_[components_[peer]];  // shortens the path for later calls
      peer = components_[peer];
    }
    return peer;
  }

  std::size_t rounds_with(PeerId peer, PeerId other) const {
    const auto has_pair = [&](const std::vector<PeerId>& round) { return round[peer] == other; };
    return static_cast<std::size_t>(std::ranges::count_if(partners_, has_pair));
  }
  std::size_t degree_of(PeerId peer) const { return partners_.size() - rounds_with(peer, peer); }

  template <class Condition>
  void pair_resting_if(const Condition& suits) {
    for (std::size_t round = 0; round < partners_.size(); ++round) {
      std::vector<PeerId> resting;
      for (PeerId peer = 0; peer < components_.size(); ++peer) {
        if (partner(round, peer) != peer) continue;
        const auto found = std::ranges::find_if(resting, [&](PeerId other) { return suits(peer, other); });
        if (found == resting.end()) {
          resting.push_back(peer);
        } else {
          pair(round, peer, *found);
          resting.erase(found);
        }
      }
    }
  }

  std::vector<std::vector<PeerId>> partners_;  // by round and peer
  std::vector<PeerId> components_;             // a union-find forest of the connected peers
  std::size_t component_count_;
};

// Returns the pairs of `graph` among its sorted ranks `live`. All rest in the `rounds` beyond its period.
Pairings pairings_among(const Topology& graph, const std::vector<PeerId>& live, std::size_t rounds) {
  Pairings pairings(rounds, live.size());
  for (std::size_t round = 0; round < graph.period(); ++round)
    for (PeerId position = 0; position < live.size(); ++position)
      for (const Edge& edge : graph.at(round, live[position]).out)
        if (const auto other = std::ranges::lower_bound(live, edge.peer);
            other != live.end() && *other == edge.peer)
          pairings.pair(round, position, static_cast<PeerId>(other - live.begin()));
  return pairings;
}

// Returns the first of the three repairs in repair.h whose spectral gap is large enough, compared with that
// of `resized`, the graph that base.resized(live) builds anew. Further pairs only add traffic, whereas a new
// graph interrupts the mixing of all peers, so the gap must be smaller to justify it.
Pairings repair_matchings(const Topology& base, const Topology& resized, const std::vector<PeerId>& live) {
  std::vector<PeerId> all(live.size());
  std::iota(all.begin(), all.end(), PeerId{0});
  const Pairings rebuilt = pairings_among(resized, all, base.period());
  Pairings kept = pairings_among(base, live, base.period());
  if (resized.properties().reaches_all) {
    constexpr double kToleratedVariance = 0.3;
    if (kept.remaining_variance() <= kToleratedVariance) return kept;
    kept.pair_resting_peers(resized.period());
    return kept.remaining_variance() <= kToleratedVariance ? kept : rebuilt;
  }
  const double attainable = rebuilt.spectral_gap();
  if (kept.spectral_gap() >= attainable / 2) return kept;
  kept.pair_resting_peers(resized.period());
  return kept.spectral_gap() >= attainable / 4 ? kept : rebuilt;
}

// A property that a graph lacks may hold for the peers that remain, so only `true` is kept.
TopologyProperties properties_with_absent_peers(const TopologyProperties& whole) {
  const auto certain = [](std::optional<bool> property) {
    return property == true ? property : std::nullopt;
  };
  TopologyProperties remaining;
  remaining.symmetric = certain(whole.symmetric);
  remaining.doubly_stochastic = certain(whole.doubly_stochastic);
  return remaining;
}

// Appends ranks without edges to a graph.
class WithAbsentSpareRanks final : public Topology {
 public:
  WithAbsentSpareRanks(std::unique_ptr<Topology> regular, std::size_t peers)
      : regular_(std::move(regular)), peers_(peers) {}

  std::string_view name() const override { return regular_->name(); }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return regular_->period(); }
  TopologyProperties properties() const override {
    return properties_with_absent_peers(regular_->properties());
  }
  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    return self < regular_->peer_count() ? regular_->at(round, self) : Neighbourhood();
  }

 private:
  std::unique_ptr<Topology> regular_;
  std::size_t peers_;
};

class RepairedTopology final : public Topology {
 public:
  RepairedTopology(const Topology& base, std::vector<bool> absent)
      : base_(base),
        absent_(std::move(absent)),
        name_(describe(base, absent_)),
        properties_(base.properties()) {
    if (std::find(absent_.begin(), absent_.end(), true) == absent_.end()) return;
    properties_ = properties_with_absent_peers(properties_);
    for (PeerId peer = 0; peer < absent_.size(); ++peer)
      if (!absent_[peer]) live_.push_back(peer);
    if (live_.empty()) return;
    if (const auto resized = base.resized(live_)) pairings_ = repair_matchings(base, *resized, live_);
  }

  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return absent_.size(); }
  std::size_t period() const override { return base_.period(); }
  TopologyProperties properties() const override { return properties_; }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < absent_.size(), "peer rank is out of range for the topology");
    if (absent_[self]) return {};
    if (pairings_) return paired_edges(round, self);
    Neighbourhood local = base_.at(round, self);
    const auto gaps = adjacent_gaps(round, local);
    if (gaps.empty()) return local;
    const auto is_absent = [this](const Edge& edge) { return static_cast<bool>(absent_[edge.peer]); };
    std::erase_if(local.in, is_absent);
    std::erase_if(local.out, is_absent);
    for (const Gap& gap : gaps) bridge(gap, self, &local);
    merge(&local.in);
    merge(&local.out);
    if (local.in.empty() && local.out.empty()) local.self_weight = 1;  // avoid rounding error
    return local;
  }

 private:
  Neighbourhood paired_edges(Round round, PeerId self) const {
    const auto position = static_cast<PeerId>(std::ranges::lower_bound(live_, self) - live_.begin());
    const PeerId other = live_[pairings_->partner(round % period(), position)];
    if (other == self) return {};
    return {0.5, {{other, 0.5}}, {{other, 0.5}}};
  }

  // Returns the adjacent gaps sorted by lowest rank, so that both endpoints of an edge sum in the same order.
  std::vector<Gap> adjacent_gaps(Round round, const Neighbourhood& local) const {
    std::vector<Gap> gaps;
    std::unordered_set<PeerId> seen;
    for (const auto* edges : {&local.in, &local.out})
      for (const Edge& edge : *edges)
        if (absent_[edge.peer] && seen.insert(edge.peer).second)
          gaps.push_back(gap_of(round, edge.peer, &seen));
    std::sort(gaps.begin(), gaps.end(), [](const Gap& a, const Gap& b) { return a.first < b.first; });
    return gaps;
  }

  Gap gap_of(Round round, PeerId member, std::unordered_set<PeerId>* seen) const {
    // An edge as (live peer, absent peer, weight). These are sorted before their weights are summed.
    using Shared = std::tuple<PeerId, PeerId, double>;
    std::vector<Shared> inflow;
    std::vector<Shared> outflow;
    std::vector<PeerId> to_visit{member};
    Gap gap;
    gap.first = member;
    while (!to_visit.empty()) {
      const PeerId visited = to_visit.back();
      to_visit.pop_back();
      gap.first = std::min(gap.first, visited);
      const Neighbourhood visited_edges = base_.at(round, visited);
      if (std::abs(visited_edges.self_weight + total(visited_edges.out) - 1) > kWeightTolerance)
        gap.columns = false;
      const auto follow = [&](const std::vector<Edge>& edges, std::vector<Shared>& boundary) {
        for (const Edge& edge : edges) {
          if (!absent_[edge.peer]) {
            boundary.emplace_back(edge.peer, visited, edge.weight);
          } else if (seen->insert(edge.peer).second) {
            to_visit.push_back(edge.peer);
          }
        }
      };
      follow(visited_edges.in, inflow);
      follow(visited_edges.out, outflow);
    }
    const auto per_peer = [](std::vector<Shared>* shared) {
      std::sort(shared->begin(), shared->end());
      std::vector<Edge> edges;
      edges.reserve(shared->size());
      for (const auto& [live, through, weight] : *shared) edges.push_back({live, weight});
      merge(&edges);
      return edges;
    };
    gap.senders = per_peer(&inflow);
    gap.receivers = per_peer(&outflow);
    gap.inflow = total(gap.senders);
    gap.outflow = total(gap.receivers);
    return gap;
  }

  std::vector<Flow> flows_of(const Gap& gap, PeerId self) const {
    if (gap.senders.empty() || gap.receivers.empty()) return {};
    if (symmetric(gap) || (same_peers(gap) && !gap.balanced())) return chain(gap, self);
    if (gap.balanced() && properties_.doubly_stochastic == true) return transport(gap);
    return all_to_all(gap, self);
  }

  // Adds the edges of `self` across the gap. Leftover weight goes to the self weight.
  void bridge(const Gap& gap, PeerId self, Neighbourhood* local) const {
    double sent = 0;
    double received = 0;
    for (const Flow& flow : flows_of(gap, self)) {
      if (flow.from == flow.to) continue;
      if (flow.from == self) {
        local->out.push_back({flow.to, flow.weight});
        sent += flow.weight;
      } else if (flow.to == self) {
        local->in.push_back({flow.from, flow.weight});
        received += flow.weight;
      }
    }
    const double kept = gap.preserves_columns() ? weight_of(gap.senders, self) - sent
                                                : weight_of(gap.receivers, self) - received;
    local->self_weight += std::max(kept, 0.0);
  }

  const Topology& base_;
  std::vector<bool> absent_;
  std::string name_;
  TopologyProperties properties_;
  std::vector<PeerId> live_;          // sorted; empty if no peer is absent
  std::optional<Pairings> pairings_;  // of the live peers, if `base` is a schedule of matchings
};

class UndirectedTopology final : public Topology {
 public:
  explicit UndirectedTopology(const Topology& base) : base_(base) {}

  std::string_view name() const override { return base_.name(); }
  std::size_t peer_count() const override { return base_.peer_count(); }
  std::size_t period() const override { return base_.period(); }

  Neighbourhood at(Round round, PeerId self) const override {
    Neighbourhood local = base_.at(round, self);
    local.in.insert(local.in.end(), local.out.begin(), local.out.end());
    merge(&local.in);
    for (Edge& edge : local.in) edge.weight = 1 / static_cast<double>(peer_count());
    local.out = local.in;
    local.self_weight = 1 - total(local.in);
    return local;
  }

 private:
  const Topology& base_;
};

}  // namespace

std::unique_ptr<Topology> without_directions(const Topology& base) {
  return std::make_unique<UndirectedTopology>(base);
}

std::unique_ptr<Topology> repair_topology(const Topology& base, std::vector<bool> absent) {
  GOSSAMER_CHECK(absent.size() == base.peer_count(), "`absent` must have one entry per peer");
  const Topology* const regular = base.without_spare_ranks();
  if (regular && std::find(absent.begin() + static_cast<std::ptrdiff_t>(regular->peer_count()), absent.end(),
                           false) == absent.end()) {
    absent.resize(regular->peer_count());
    return std::make_unique<WithAbsentSpareRanks>(repair_topology(*regular, std::move(absent)),
                                                  base.peer_count());
  }
  return std::make_unique<RepairedTopology>(base, std::move(absent));
}

std::uint32_t used_hops(const Topology& base, const Topology& repaired, std::uint32_t hops) {
  if (hops != base.period() || repaired.period() == 0) return hops;
  return static_cast<std::uint32_t>(std::min<std::size_t>(hops, repaired.period()));
}

}  // namespace gossamer
