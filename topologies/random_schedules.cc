// Aperiodic schedules that sample a new graph in every round: random matching, random groups, random ring,
// epidemic and EquiDyn.
//
// Each graph is a pure function of (seed, schedule index, round). Except in EL-Local, a peer computes its
// edges without building the whole graph.
#include <fmt/format.h>
#include <algorithm>
#include <bit>
#include <set>

#include "base/check.h"
#include "base/random.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"
#include "topologies/random_permutation.h"

namespace gossamer {
namespace {

struct Shape {
  std::size_t peers = 0;
  std::size_t fanout = 0;  // epidemic only
  std::size_t groups = 0;  // random-matching and random-groups only
};

Neighbourhood undirected_edges(std::vector<std::size_t> peers, double weight) {
  std::sort(peers.begin(), peers.end());
  Neighbourhood local;
  local.self_weight = 1 - static_cast<double>(peers.size()) * weight;
  for (const std::size_t peer : peers) local.in.push_back({static_cast<PeerId>(peer), weight});
  local.out = local.in;
  return local;
}

// Luo et al., "Prague" (ASPLOS 2020). Splits a random permutation into groups whose sizes differ by at most
// one, and averages within each. Groups of two form a random matching, which leaves one peer idle if n is
// odd.
Neighbourhood random_groups(const Shape& shape, Random random, std::size_t self) {
  const RandomPermutation order(shape.peers, random);
  const std::size_t position = order.position_of(self);
  const std::size_t group = position * shape.groups / shape.peers;
  const auto first = [&](std::size_t of) { return (of * shape.peers + shape.groups - 1) / shape.groups; };
  std::vector<std::size_t> others;
  for (std::size_t at = first(group); at < first(group + 1); ++at)
    if (at != position) others.push_back(order.item_at(at));
  const double weight = 1 / static_cast<double>(others.size() + 1);
  return undirected_edges(std::move(others), weight);
}

Neighbourhood random_ring(const Shape& shape, Random random, std::size_t self) {
  if (shape.peers == 2) return undirected_edges({1 - self}, 0.5);
  const RandomPermutation order(shape.peers, random);
  const std::size_t position = order.position_of(self);
  return undirected_edges({order.item_at((position + 1) % shape.peers),
                           order.item_at((position + shape.peers - 1) % shape.peers)},
                          1.0 / 3);
}

// de Vos et al., "Epidemic Learning" (NeurIPS 2023). In this variant in-degree equals out-degree, which
// preserves the mean.
Neighbourhood epidemic(const Shape& shape, Random random, std::size_t self) {
  const RandomPermutation order(shape.peers, random);
  const std::size_t position = order.position_of(self);
  const double weight = 1.0 / static_cast<double>(shape.fanout + 1);
  Neighbourhood local;
  local.self_weight = weight;
  for (std::size_t hop = 1; hop <= shape.fanout; ++hop) {
    const auto item = [&](std::size_t at) { return static_cast<PeerId>(order.item_at(at % shape.peers)); };
    local.in.push_back({item(position + shape.peers - hop), weight});
    local.out.push_back({item(position + hop), weight});
  }
  for (auto* list : {&local.in, &local.out})
    std::sort(list->begin(), list->end(), [](const Edge& a, const Edge& b) { return a.peer < b.peer; });
  return local;
}

// EL-Local from the same paper: every peer draws its receivers independently and averages whatever arrives,
// so W is only row stochastic.
Neighbourhood epidemic_local(const Shape& shape, Random random, std::size_t self) {
  std::vector<std::size_t> in_degree(shape.peers);
  Neighbourhood local;
  for (std::size_t sender = 0; sender < shape.peers; ++sender) {
    std::set<std::size_t> chosen;  // Floyd's algorithm, over the other peers
    for (std::size_t bound = shape.peers - shape.fanout; bound < shape.peers; ++bound)
      if (!chosen.insert(random.below(bound)).second) chosen.insert(bound - 1);
    for (const std::size_t index : chosen) {
      const std::size_t receiver = index < sender ? index : index + 1;
      ++in_degree[receiver];
      if (receiver == self) local.in.push_back({static_cast<PeerId>(sender)});
      if (sender == self) local.out.push_back({static_cast<PeerId>(receiver)});
    }
  }
  local.self_weight = 1 / static_cast<double>(1 + in_degree[self]);
  for (Edge& edge : local.in) edge.weight = local.self_weight;
  for (Edge& edge : local.out) edge.weight = 1 / static_cast<double>(1 + in_degree[edge.peer]);
  return local;
}

// Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate"
// (NeurIPS 2022), with step size 1/2: W = (I + A)/2 and A = I/n + (n-1)/n P for a random shift or matching P.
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

// Starting at a random rank, pairs each unmatched peer with the one `hop` positions ahead. In effect,
// consecutive blocks of `hop` peers are paired.
Neighbourhood equidyn(const Shape& shape, Random random, std::size_t self) {
  const std::size_t n = shape.peers;
  const std::size_t draw = 1 + random.below(n - 1);
  const std::size_t hop = std::min(draw, n - draw);
  const std::size_t start = random.below(n);
  const std::size_t position = (self + n - start) % n;
  const bool second = position / hop % 2 == 1;
  if (!second && position + hop >= n) return {};
  const std::size_t partner = second ? position - hop : position + hop;
  return undirected_edges({(start + partner) % n}, equidyn_weight(shape));
}

class RandomSchedule final : public Topology {
 public:
  using Rule = Neighbourhood (*)(const Shape& shape, Random random, std::size_t self);

  RandomSchedule(std::string_view name, const FamilyRequest& request, Shape shape, Rule rule,
                 TopologyProperties properties)
      : name_(name),
        seed_(request.seed),
        stream_(request.stream),
        shape_(shape),
        rule_(rule),
        properties_(std::move(properties)) {
    properties_.connected = true;  // in the long run
    if (!properties_.doubly_stochastic) properties_.doubly_stochastic = true;
  }

  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return shape_.peers; }
  std::size_t period() const override { return shape_.peers > 1 ? 0 : 1; }
  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < shape_.peers, "peer rank is out of range for the topology");
    if (shape_.peers == 1) return {};
    // The constant makes this random stream independent of those used by static random graphs.
    return rule_(shape_, Random(seed_, Purpose::topology, mix_seed(stream_, 0x6672657368), round), self);
  }
  TopologyProperties properties() const override { return properties_; }

 private:
  std::string_view name_;
  std::uint64_t seed_;
  std::uint64_t stream_;
  Shape shape_;
  Rule rule_;
  TopologyProperties properties_;
};

Result<std::unique_ptr<Topology>> make_random_schedule(
    std::string_view name, const FamilyRequest& request, RandomSchedule::Rule rule, Shape shape,
    TopologyProperties properties, std::span<const WeightRule> equivalent = kEqualShareRules) {
  GOSSAMER_TRY(reject_weight_rule(name, request.weights, "equal on all edges", equivalent));
  return std::make_unique<RandomSchedule>(name, request, shape, rule, std::move(properties));
}

Result<std::unique_ptr<Topology>> make_groups(std::string_view name, const FamilyRequest& request,
                                              std::size_t size) {
  if (size > request.peers && request.peers > 1)
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: group size {} is too large for {} peers; reduce size", name, size, request.peers));
  TopologyProperties properties{.symmetric = true};
  if (request.peers % size == 0) properties.degree = size - 1;
  return make_random_schedule(name, request, random_groups,
                              {.peers = request.peers, .groups = (request.peers + size - 1) / size},
                              properties);
}
Result<std::unique_ptr<Topology>> make_random_matching(const FamilyRequest& request) {
  return make_groups("random-matching", request, 2);
}
Result<std::unique_ptr<Topology>> make_random_groups(const FamilyRequest& request) {
  const double fallback = static_cast<double>(std::min<std::size_t>(request.peers, 4));
  return make_groups("random-groups", request, static_cast<std::size_t>(request.number("size", fallback)));
}
Result<std::unique_ptr<Topology>> make_random_ring(const FamilyRequest& request) {
  return make_random_schedule("random-ring", request, random_ring, {request.peers},
                              {.degree = std::min<std::size_t>(request.peers - 1, 2), .symmetric = true});
}
Result<Shape> epidemic_shape(std::string_view name, const FamilyRequest& request) {
  const auto fallback = static_cast<double>(std::bit_width(request.peers - 1));
  const auto fanout = static_cast<std::size_t>(request.number("fanout", fallback));
  if (fanout >= request.peers && request.peers > 1)
    return fail(Errc::invalid_argument, fmt::format("{}: fanout {} is too large for {} peers; use at most {}",
                                                    name, fanout, request.peers, request.peers - 1));
  return Shape{request.peers, fanout};
}
Result<std::unique_ptr<Topology>> make_epidemic(const FamilyRequest& request) {
  GOSSAMER_TRY_ASSIGN(const Shape shape, epidemic_shape("epidemic", request));
  return make_random_schedule("epidemic", request, epidemic, shape, {.degree = shape.fanout});
}
Result<std::unique_ptr<Topology>> make_epidemic_local(const FamilyRequest& request) {
  constexpr std::size_t kMaxPeers = 1024;  // every peer samples the whole graph in every round
  if (request.peers > kMaxPeers)
    return fail(Errc::invalid_argument,
                fmt::format("epidemic-local supports at most {} peers; use family: epidemic", kMaxPeers));
  GOSSAMER_TRY_ASSIGN(const Shape shape, epidemic_shape("epidemic-local", request));
  constexpr WeightRule kEquivalent[] = {WeightRule::row_stochastic};
  return make_random_schedule("epidemic-local", request, epidemic_local, shape,
                              {.doubly_stochastic = shape.fanout + 1 >= request.peers}, kEquivalent);
}
Result<std::unique_ptr<Topology>> make_equidyn(const FamilyRequest& request) {
  if (!request.flag("directed"))
    return make_random_schedule("equidyn", request, equidyn, {request.peers}, {.symmetric = true},
                                /*equivalent=*/{});
  return make_random_schedule("equidyn", request, equidyn_directed, {request.peers},
                              {.degree = std::min<std::size_t>(request.peers - 1, 1)}, /*equivalent=*/{});
}

}  // namespace

Family random_matching_family() {
  return {"random-matching",    "new random pairs in every round; one peer is idle if n is odd", {},
          make_random_matching,
          /*own_weights=*/true,
          /*random=*/true};
}
Family random_groups_family() {
  return {"random-groups",
          "averages within new random groups in every round",
          {{"size", FamilyOption::Kind::count, 2, 1e6, "peers per group (default: 4)"}},
          make_random_groups,
          /*own_weights=*/true,
          /*random=*/true};
}
Family random_ring_family() {
  return {"random-ring",        "a new random ring in every round, with weights 1/3", {}, make_random_ring,
          /*own_weights=*/true,
          /*random=*/true};
}
Family epidemic_family() {
  return {"epidemic",
          "each peer sends to and receives from `fanout` new random peers in every round; directed",
          {{"fanout", FamilyOption::Kind::count, 1, 1e6, "out-degree (default: log2 n, rounded up)"}},
          make_epidemic,
          /*own_weights=*/true,
          /*random=*/true};
}
Family epidemic_local_family() {
  return {"epidemic-local",
          "each peer sends to `fanout` peers of its own random choice; needs weights: row-stochastic",
          epidemic_family().options,
          make_epidemic_local,
          /*own_weights=*/true,
          /*random=*/true};
}
Family equidyn_family() {
  return {"equidyn",
          "pairs peers at a random offset in every round; the consensus rate is independent of n",
          {{"directed", FamilyOption::Kind::flag, 0, 1,
            "every peer sends to the peer at the random offset (default: symmetric pairs)"}},
          make_equidyn,
          /*own_weights=*/true,
          /*random=*/true};
}

}  // namespace gossamer
