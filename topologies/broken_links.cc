#include "topologies/broken_links.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>
#include <utility>

namespace gossamer {
namespace {

// The mixing matrix of one round, which copies only the neighbourhoods that are used.
class MatrixEdit {
 public:
  MatrixEdit(const Topology& base, Round round) : base_(base), round_(round) {}

  Neighbourhood& operator[](PeerId peer) {
    const auto [entry, is_new] = peers_.try_emplace(peer);
    if (is_new) entry->second = base_.at(round_, peer);
    return entry->second;
  }

  bool sums_to_one(PeerId peer, std::vector<Edge> Neighbourhood::*edges) {
    double sum = (*this)[peer].self_weight;
    for (const Edge& edge : (*this)[peer].*edges) sum += edge.weight;
    return std::abs(sum - 1) <= kWeightTolerance;
  }

  // Returns the weight that the edge had.
  double remove(PeerId from, PeerId to) {
    std::vector<Edge>& out = (*this)[from].out;
    const auto edge = std::ranges::find(out, to, &Edge::peer);
    if (edge == out.end()) return 0;
    const double weight = edge->weight;
    out.erase(edge);
    std::erase_if((*this)[to].in, [from](const Edge& other) { return other.peer == from; });
    return weight;
  }

  void add(PeerId from, PeerId to, double weight) {
    weight += remove(from, to);
    const auto insert = [weight](std::vector<Edge>& edges, PeerId peer) {
      edges.insert(std::ranges::lower_bound(edges, peer, {}, &Edge::peer), {peer, weight});
    };
    insert((*this)[from].out, to);
    insert((*this)[to].in, from);
  }

 private:
  const Topology& base_;
  Round round_;
  std::map<PeerId, Neighbourhood> peers_;
};

// Replaces each round's W by (W + W^T) / 2.
class SymmetrizedTopology final : public Topology {
 public:
  explicit SymmetrizedTopology(const Topology& base) : base_(base) {}

  std::string_view name() const override { return base_.name(); }
  std::size_t peer_count() const override { return base_.peer_count(); }
  std::size_t period() const override { return base_.period(); }
  Neighbourhood at(Round round, PeerId self) const override {
    Neighbourhood local = base_.at(round, self);
    std::map<PeerId, double> weights;
    for (const auto* edges : {&local.in, &local.out})
      for (const Edge& edge : *edges) weights[edge.peer] += edge.weight / 2;
    local.in.clear();
    for (const auto& [peer, weight] : weights) local.in.push_back({peer, weight});
    local.out = local.in;
    return local;
  }

 private:
  const Topology& base_;
};

class ReroutedTopology final : public Topology {
 public:
  using Pair = std::pair<PeerId, PeerId>;

  ReroutedTopology(const Topology& base, std::vector<bool> absent, const std::vector<Pair>& broken,
                   bool symmetrizes)
      : symmetrized_(base),
        base_(symmetrizes ? static_cast<const Topology&>(symmetrized_) : base),
        absent_(std::move(absent)),
        new_edges_(base.peer_count()) {
    for (const auto& [a, b] : broken) broken_[std::minmax(a, b)];
  }

  std::string_view name() const override { return base_.name(); }
  std::size_t peer_count() const override { return base_.peer_count(); }
  std::size_t period() const override { return base_.period(); }
  Neighbourhood at(Round round, PeerId self) const override {
    MatrixEdit matrix(base_, round);
    reroute(matrix);
    return std::move(matrix[self]);
  }

  // Chooses the replacement edges. Returns false if the links cannot be removed.
  bool plan() {
    constexpr Round kRoundsMax = 64;
    const Round rounds = period() == 0 ? kRoundsMax : std::min<Round>(period(), kRoundsMax);
    std::vector<std::set<PeerId>> successors(peer_count());
    std::set<Pair> used;  // directed edges of `base_` on broken links
    for (Round round = 0; round < rounds; ++round) {
      MatrixEdit before(base_, round);
      MatrixEdit after(base_, round);
      for (const auto& [link, replacements] : broken_)
        for (const auto& [from, to] : {link, Pair(link.second, link.first)})
          if (before.remove(from, to) != 0) used.emplace(from, to);
      reroute(after);
      for (PeerId peer = 0; peer < peer_count(); ++peer) {
        if (&base_ == &symmetrized_ && !after.sums_to_one(peer, &Neighbourhood::in)) return false;
        for (const Edge& edge : after[peer].out) successors[peer].insert(edge.peer);
      }
    }
    // A link may find a third peer only through the replacement of another.
    bool has_grown = true;
    while (has_grown) {
      has_grown = false;
      for (const auto& [from, to] : used)
        if (replace(from, to, successors)) has_grown = true;
    }
    for (const auto& [from, to] : used)
      if (std::ranges::count(reachable(successors, from), to) == 0) return false;
    for (Round round = 0; round < rounds; ++round)
      if (MatrixEdit matrix(base_, round); !reroute(matrix)) return false;
    return true;
  }

 private:
  // In breadth-first order.
  static std::vector<PeerId> reachable(const std::vector<std::set<PeerId>>& successors, PeerId start) {
    std::vector<PeerId> order{start};
    std::set<PeerId> seen{start};
    for (std::size_t i = 0; i < order.size(); ++i)
      for (const PeerId next : successors[order[i]])
        if (seen.insert(next).second) order.push_back(next);
    return order;
  }

  // Adds an edge to `to` from a peer near `from`. Returns false if none is needed or possible.
  bool replace(PeerId from, PeerId to, std::vector<std::set<PeerId>>& successors) {
    const std::vector<PeerId> reached = reachable(successors, from);
    if (std::ranges::count(reached, to) > 0) return false;
    const auto near = std::ranges::find_if(reached, [&](PeerId peer) { return usable(peer, to); });
    if (near == reached.end()) return false;
    broken_[std::minmax(from, to)].emplace_back(*near, to);
    for (const auto& [peer, other] : {Pair(*near, to), Pair(to, *near)}) {
      successors[peer].insert(other);
      ++new_edges_[peer];
    }
    return true;
  }

  bool usable(PeerId a, PeerId b) const {
    return a != b && !absent_[a] && !absent_[b] && !broken_.contains(std::minmax(a, b));
  }

  // Returns false if a detour or replacement found no self weight to take.
  bool reroute(MatrixEdit& matrix) const {
    bool complete = true;
    for (const auto& [link, replacements] : broken_) {
      const auto [a, b] = link;
      const bool rows =
          matrix.sums_to_one(a, &Neighbourhood::in) && matrix.sums_to_one(b, &Neighbourhood::in);
      const bool columns =
          matrix.sums_to_one(a, &Neighbourhood::out) && matrix.sums_to_one(b, &Neighbourhood::out);
      const double forward = matrix.remove(a, b);
      const double backward = matrix.remove(b, a);
      if (forward == 0 && backward == 0) continue;
      matrix[a].self_weight += columns ? forward : backward;
      matrix[b].self_weight += columns ? backward : forward;
      if (rows && columns) {
        const double excess = forward - backward;
        if (excess > kWeightTolerance && !detour(matrix, a, b, excess)) complete = false;
        if (-excess > kWeightTolerance && !detour(matrix, b, a, -excess)) complete = false;
      }
      for (const auto& [near, far] : replacements)
        if (!add_replacement(matrix, near, far)) complete = false;
    }
    return complete;
  }

  // Adds an undirected edge at the expense of its ends' self weights. Returns false if one of them has none.
  bool add_replacement(MatrixEdit& matrix, PeerId a, PeerId b) const {
    // If each new edge of a peer took half of its self weight, the last would get almost none.
    const double weight =
        std::min(matrix[a].self_weight / (new_edges_[a] + 1), matrix[b].self_weight / (new_edges_[b] + 1));
    if (weight <= 0) return false;
    for (const auto& [from, to] : {Pair(a, b), Pair(b, a)}) {
      matrix.add(from, to, weight);
      matrix[from].self_weight -= weight;
    }
    return true;
  }

  // Moves `weight` from the self weight of `from` to paths through other peers.
  bool detour(MatrixEdit& matrix, PeerId from, PeerId to, double weight) const {
    for (std::size_t offset = 1; offset < peer_count() && weight > kWeightTolerance; ++offset) {
      const auto via = static_cast<PeerId>((to + offset) % peer_count());
      if (!usable(from, via) || !usable(via, to)) continue;
      // Push-sum needs every peer to keep some weight.
      const double share = std::min(weight, matrix[via].self_weight / 2);
      if (share <= 0) continue;
      for (const auto& [sender, receiver] : {Pair(from, via), Pair(via, to)}) {
        matrix.add(sender, receiver, share);
        matrix[sender].self_weight -= share;
      }
      weight -= share;
    }
    return weight <= kWeightTolerance;
  }

  const SymmetrizedTopology symmetrized_;
  const Topology& base_;
  std::vector<bool> absent_;
  std::vector<int> new_edges_;                // the number of replacements at each peer
  std::map<Pair, std::vector<Pair>> broken_;  // each link, lower rank first, with the edges that replace it
};

}  // namespace

std::unique_ptr<Topology> remove_links(const Topology& base, std::vector<bool> absent,
                                       const std::vector<std::pair<PeerId, PeerId>>& broken) {
  for (const bool symmetrizes : {false, true}) {
    auto graph = std::make_unique<ReroutedTopology>(base, absent, broken, symmetrizes);
    if (graph->plan()) return graph;
  }
  return nullptr;
}

}  // namespace gossamer
