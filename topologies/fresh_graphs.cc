// Schedules that draw a new graph in every round and never repeat: random matching, random groups, random
// ring, epidemic and EquiDyn.
//
// The graph of a round is a pure function of (seed, place in the schedule, round). A peer computes its own
// edges without those of the others.
#include <fmt/format.h>
#include <algorithm>
#include <bit>

#include "base/check.h"
#include "base/random.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"
#include "topologies/random_order.h"

namespace gossamer {
namespace {

struct Shape {
  std::size_t peers = 0;
  std::size_t fanout = 0;  // of epidemic
  std::size_t groups = 0;  // of random-matching and random-groups
};

Neighbourhood both_ways(std::vector<std::size_t> peers, double weight) {
  std::sort(peers.begin(), peers.end());
  Neighbourhood here;
  here.self_weight = 1 - static_cast<double>(peers.size()) * weight;
  for (const std::size_t peer : peers) here.in.push_back({static_cast<PeerId>(peer), weight});
  here.out = here.in;
  return here;
}

// Luo et al., "Prague" (ASPLOS 2020): a random order is cut into groups whose sizes differ by one at most,
// and each group averages.  Groups of two are a random matching, in which an odd peer rests.
Neighbourhood random_groups(const Shape& shape, Random random, std::size_t self) {
  const RandomOrder order(shape.peers, random);
  const std::size_t place = order.place_of(self), group = place * shape.groups / shape.peers;
  const auto first = [&](std::size_t of) { return (of * shape.peers + shape.groups - 1) / shape.groups; };
  std::vector<std::size_t> others;
  for (std::size_t at = first(group); at < first(group + 1); ++at)
    if (at != place) others.push_back(order.item_at(at));
  const double weight = 1 / static_cast<double>(others.size() + 1);
  return both_ways(std::move(others), weight);
}

Neighbourhood random_ring(const Shape& shape, Random random, std::size_t self) {
  if (shape.peers == 2) return both_ways({1 - self}, 0.5);
  const RandomOrder order(shape.peers, random);
  const std::size_t place = order.place_of(self);
  return both_ways(
      {order.item_at((place + 1) % shape.peers), order.item_at((place + shape.peers - 1) % shape.peers)},
      1.0 / 3);
}

// de Vos et al., "Epidemic Learning" (NeurIPS 2023), in the form in which every peer also receives as many
// models as it sends, so that the mean is kept.
Neighbourhood epidemic(const Shape& shape, Random random, std::size_t self) {
  const RandomOrder order(shape.peers, random);
  const std::size_t place = order.place_of(self);
  const double weight = 1.0 / static_cast<double>(shape.fanout + 1);
  Neighbourhood here;
  here.self_weight = weight;
  for (std::size_t hop = 1; hop <= shape.fanout; ++hop) {
    const auto item = [&](std::size_t at) { return static_cast<PeerId>(order.item_at(at % shape.peers)); };
    here.in.push_back({item(place + shape.peers - hop), weight});
    here.out.push_back({item(place + hop), weight});
  }
  for (auto* list : {&here.in, &here.out})
    std::sort(list->begin(), list->end(), [](const Edge& a, const Edge& b) { return a.peer < b.peer; });
  return here;
}

// Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate"
// (NeurIPS 2022), with the step 1/2: W = I/2 + A/2, A = I/n + (n-1)/n P, P a random shift or matching.
double equidyn_weight(const Shape& shape) {
  return static_cast<double>(shape.peers - 1) / static_cast<double>(2 * shape.peers);
}

Neighbourhood equidyn_directed(const Shape& shape, Random random, std::size_t self) {
  const std::size_t hop = 1 + random.below(shape.peers - 1);
  const double weight = equidyn_weight(shape);
  return {1 - weight,
          {{static_cast<PeerId>((self + shape.peers - hop) % shape.peers), weight}},
          {{static_cast<PeerId>((self + hop) % shape.peers), weight}}};
}

// From a random start, every peer that is still free is paired with the one `hop` places on, if that is free,
// too. So blocks of `hop` peers are paired with the next block.
Neighbourhood equidyn(const Shape& shape, Random random, std::size_t self) {
  const std::size_t n = shape.peers, draw = 1 + random.below(n - 1), hop = std::min(draw, n - draw);
  const std::size_t start = random.below(n), place = (self + n - start) % n;
  const bool second = place / hop % 2 == 1;
  if (!second && place + hop >= n) return {};
  return both_ways({(start + (second ? place - hop : place + hop)) % n}, equidyn_weight(shape));
}

class FreshGraphs final : public Topology {
 public:
  using Rule = Neighbourhood (*)(const Shape& shape, Random random, std::size_t self);

  FreshGraphs(std::string_view name, const FamilyRequest& r, Shape shape, Rule rule, TopologyProperties properties)
      : name_(name), seed_(r.seed), stream_(r.stream), shape_(shape), rule_(rule), properties_(std::move(properties)) {
    properties_.connected = properties_.doubly_stochastic = true;  // in the long run
  }

  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return shape_.peers; }
  std::size_t period() const override { return shape_.peers > 1 ? 0 : 1; }
  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < shape_.peers, "a topology was asked for a peer that it does not have");
    if (shape_.peers == 1) return {};
    // Static families draw from (stream, attempt), so a constant keeps these numbers apart.
    return rule_(shape_, Random(seed_, Purpose::topology, mix_seed(stream_, 0x6672657368), round), self);
  }
  TopologyProperties properties() const override { return properties_; }

 private:
  std::string_view name_;
  std::uint64_t seed_, stream_;
  Shape shape_;
  Rule rule_;
  TopologyProperties properties_;
};

Result<std::unique_ptr<Topology>> fresh(std::string_view name, const FamilyRequest& r, FreshGraphs::Rule rule,
                                        Shape shape, TopologyProperties properties) {
  GOSSAMER_TRY(needs_own_weights(name, r.weights, "the same on all edges"));
  return std::make_unique<FreshGraphs>(name, r, shape, rule, std::move(properties));
}

Result<std::unique_ptr<Topology>> make_groups(std::string_view name, const FamilyRequest& r,
                                              std::size_t size) {
  if (size > r.peers && r.peers > 1)
    return fail(Errc::invalid_argument,
                fmt::format("{}: a group of {} is too large for {} peers", name, size, r.peers));
  TopologyProperties properties{.symmetric = true};
  if (r.peers % size == 0) properties.degree = size - 1;
  return fresh(name, r, random_groups, {.peers = r.peers, .groups = (r.peers + size - 1) / size}, properties);
}
Result<std::unique_ptr<Topology>> make_random_matching(const FamilyRequest& r) {
  return make_groups("random-matching", r, 2);
}
Result<std::unique_ptr<Topology>> make_random_groups(const FamilyRequest& r) {
  const double usual = static_cast<double>(std::min<std::size_t>(r.peers, 4));
  return make_groups("random-groups", r, static_cast<std::size_t>(r.number("size", usual)));
}
Result<std::unique_ptr<Topology>> make_random_ring(const FamilyRequest& r) {
  return fresh("random-ring", r, random_ring, {r.peers},
               {.degree = std::min<std::size_t>(r.peers - 1, 2), .symmetric = true});
}
Result<std::unique_ptr<Topology>> make_epidemic(const FamilyRequest& r) {
  const auto usual = static_cast<double>(std::bit_width(r.peers - 1));
  const auto fanout = static_cast<std::size_t>(r.number("fanout", usual));
  if (fanout >= r.peers && r.peers > 1)
    return fail(Errc::invalid_argument,
                fmt::format("epidemic: fanout {} is too large for {} peers; at most {}", fanout, r.peers,
                            r.peers - 1));
  return fresh("epidemic", r, epidemic, {r.peers, fanout}, {.degree = fanout});
}
Result<std::unique_ptr<Topology>> make_equidyn(const FamilyRequest& r) {
  if (!r.flag("directed")) return fresh("equidyn", r, equidyn, {r.peers}, {.symmetric = true});
  return fresh("equidyn", r, equidyn_directed, {r.peers}, {.degree = std::min<std::size_t>(r.peers - 1, 1)});
}

}  // namespace

Family random_matching_family() {
  return {"random-matching",
          "new random pairs in every round; with an odd number, one peer rests",
          {},
          make_random_matching,
          true};
}
Family random_groups_family() {
  return {"random-groups",
          "new random groups in every round, each of which averages",
          {{"size", FamilyOption::Kind::count, 2, 1e6, "peers of a group (default: 4)"}},
          make_random_groups,
          true};
}
Family random_ring_family() {
  return {"random-ring", "a new random ring in every round, with weights 1/3", {}, make_random_ring, true};
}
Family epidemic_family() {
  return {"epidemic",
          "in every round each peer sends to new random peers, and receives from as many; directed",
          {{"fanout", FamilyOption::Kind::count, 1, 1e6,
            "receivers of every peer (default: log2 n, rounded up)"}},
          make_epidemic,
          true};
}
Family equidyn_family() {
  return {"equidyn",
          "round t: peers at one random distance are paired; consensus at a rate that does not depend on n",
          {{"directed", FamilyOption::Kind::flag, 0, 1,
            "all send over the random distance, without pairs (default: pairs)"}},
          make_equidyn,
          true};
}

}  // namespace gossamer
