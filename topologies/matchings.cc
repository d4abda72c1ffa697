// A schedule of at most four fixed perfect matchings, which mixes well although each peer has few neighbours.
//
// For 2, 4, 8 and 16 peers it is the hypercube, which averages exactly. Otherwise, the first two matchings
// form a ring or a path, which connects all peers, and the others are pseudorandom. With an odd number of
// peers, one rests in each round. The option `reaches_all` selects a longer one (reaching_matchings.h).
#include <algorithm>
#include <bit>
#include <numeric>

#include "base/check.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"
#include "topologies/random_permutation.h"
#include "topologies/reaching_matchings.h"

namespace gossamer {
namespace {

constexpr std::size_t kMaxMatchings = 4;
constexpr std::size_t kRingMatchings = 2;
// With more peers than this, random matchings rarely close a short cycle, so all choices are equally good.
constexpr std::size_t kMaxSearchedPeers = 64;
constexpr std::size_t kCandidates = 32;

class Matchings final : public Topology {
 public:
  // `candidate` selects the pseudorandom matchings.
  Matchings(std::size_t peers, std::uint64_t candidate)
      : peers_(peers), count_(std::clamp<std::size_t>(std::bit_width(peers - 1), 1, kMaxMatchings)) {
    for (std::size_t matching = kRingMatchings; matching < count_; ++matching)
      orders_.emplace_back(peers, Random(candidate, Purpose::topology, matching));
  }

  std::string_view name() const override { return "matchings"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return count_; }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    const auto other = static_cast<PeerId>(partner(round % count_, self));
    if (other == self) return {};
    return {0.5, {{other, 0.5}}, {{other, 0.5}}};
  }

  TopologyProperties properties() const override {
    if (peers_ < 2) return {};
    TopologyProperties properties;
    if (is_hypercube())
      properties =
          exact_schedule_properties(*this, "closed form (each round averages over one bit of the rank)");
    else
      properties.source = "closed form (the first two rounds form a ring or a path)";
    if (peers_ % 2 == 0) properties.degree = 1;
    properties.connected = properties.doubly_stochastic = properties.symmetric = true;
    return properties;
  }

  std::unique_ptr<Topology> resized(std::span<const PeerId> live) const override { return best(live.size()); }

  // Returns the candidate that comes closest to the exact average in one period.
  static std::unique_ptr<Matchings> best(std::size_t peers) {
    auto best = std::make_unique<Matchings>(peers, 0);
    if (peers > kMaxSearchedPeers || best->is_hypercube()) return best;
    double smallest = best->squared_norm_of_period();
    for (std::uint64_t candidate = 1; candidate < kCandidates; ++candidate) {
      auto other = std::make_unique<Matchings>(peers, candidate);
      if (const double norm = other->squared_norm_of_period(); norm < smallest) {
        smallest = norm;
        best = std::move(other);
      }
    }
    return best;
  }

 private:
  bool is_hypercube() const { return peers_ == std::size_t{1} << count_; }

  // Returns `self` for a peer that rests.
  std::size_t partner(std::size_t matching, std::size_t self) const {
    if (is_hypercube()) return self ^ (std::size_t{1} << matching);
    const auto paired = [this](std::size_t position) { return std::min(position ^ 1, peers_ - 1); };
    if (matching == 0) return paired(self);
    if (matching == 1) return (paired((self + peers_ - 1) % peers_) + 1) % peers_;
    const RandomPermutation& order = orders_[matching - kRingMatchings];
    return order.item_at(paired(order.position_of(self)));
  }

  // The squared Frobenius norm of the product of all matrices, which is 1 only for the exact average. The
  // terms are powers of two, so every host computes the same value.
  double squared_norm_of_period() const {
    std::vector<std::vector<std::size_t>> partners(count_);
    for (std::size_t matching = 0; matching < count_; ++matching)
      for (std::size_t peer = 0; peer < peers_; ++peer) partners[matching].push_back(partner(matching, peer));
    const std::size_t paths = std::size_t{1} << count_;  // a model stays or moves in each round
    double sum = 0;
    for (std::size_t source = 0; source < peers_; ++source) {
      std::vector<double> shares(peers_);
      for (std::size_t path = 0; path < paths; ++path) {
        std::size_t holder = source;
        for (std::size_t matching = 0; matching < count_; ++matching)
          if ((path >> matching & 1) != 0) holder = partners[matching][holder];
        shares[holder] += 1 / static_cast<double>(paths);
      }
      for (const double share : shares) sum += share * share;
    }
    return sum;
  }

  std::size_t peers_;
  std::size_t count_;
  std::vector<RandomPermutation> orders_;  // neighbours in each order form a matching
};

// The same graph, with the rank order[i] in the place of rank i. If peers are absent, the others keep their
// order.
class OrderedMatchings final : public Topology {
 public:
  OrderedMatchings(std::unique_ptr<Topology> graph, std::vector<PeerId> order)
      : graph_(std::move(graph)), order_(std::move(order)), places_(order_.size()) {
    for (PeerId place = 0; place < order_.size(); ++place) places_[order_[place]] = place;
  }

  std::string_view name() const override { return graph_->name(); }
  std::size_t peer_count() const override { return order_.size(); }
  std::size_t period() const override { return graph_->period(); }
  TopologyProperties properties() const override { return graph_->properties(); }
  std::unique_ptr<Topology> resized(std::span<const PeerId> live) const override {
    std::vector<PeerId> order;
    for (const PeerId rank : order_) {
      const auto found = std::ranges::lower_bound(live, rank);
      if (found != live.end() && *found == rank) order.push_back(static_cast<PeerId>(found - live.begin()));
    }
    // The matchings depend only on the number of peers.
    return std::make_unique<OrderedMatchings>(graph_->resized(live), std::move(order));
  }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < order_.size(), "peer rank is out of range for the topology");
    Neighbourhood edges = graph_->at(round, places_[self]);
    for (Edge& edge : edges.in) edge.peer = order_[edge.peer];
    for (Edge& edge : edges.out) edge.peer = order_[edge.peer];
    return edges;
  }

 private:
  std::unique_ptr<Topology> graph_;
  std::vector<PeerId> order_;
  std::vector<PeerId> places_;  // the inverse of `order_`
};

Result<std::unique_ptr<Topology>> make_matchings(const FamilyRequest& request) {
  GOSSAMER_TRY(reject_weight_rule("matchings", request.weights,
                                  "1/2 each for the local and the received model", kEqualShareRules));
  std::unique_ptr<Topology> graph =
      request.flag("reaches_all") ? make_reaching_matchings(request.peers) : Matchings::best(request.peers);
  if (!request.options || !request.options->contains("order")) return graph;
  std::vector<PeerId> order;
  for (const double rank : request.options->at("order")) order.push_back(static_cast<PeerId>(rank));
  std::vector<PeerId> ranks(request.peers);
  std::iota(ranks.begin(), ranks.end(), PeerId{0});
  if (!std::ranges::is_permutation(order, ranks))
    return fail(Errc::invalid_argument, "matchings: order must list each rank from 0 to " +
                                            std::to_string(request.peers - 1) + " once");
  return std::make_unique<OrderedMatchings>(std::move(graph), std::move(order));
}

}  // namespace

Family matchings_family() {
  return {"matchings",
          "at most four fixed pairings in turn, for any n; symmetric; the hypercube for n = 2, 4, 8 and 16",
          {{"order", FamilyOption::Kind::counts, 0, 1e6,
            "the ranks that take the places 0, 1, ... of the graph (default: ascending)"},
           {"reaches_all", FamilyOption::Kind::flag, 0, 1,
            "log2 n pairings, in which every model reaches every peer (default: at most four)"}},
          make_matchings,
          true};
}

}  // namespace gossamer
