// Static random families (d-regular, Erdos-Renyi, small world, geometric, EquiStatic) and the binary tree.
//
// A random graph is a pure function of (seed, schedule index, peers, options). A disconnected graph cannot
// reach consensus, so it is resampled up to kAttempts times.
#include <fmt/format.h>
#include <algorithm>
#include <bit>
#include <cmath>
#include <map>
#include <numbers>
#include <numeric>
#include <unordered_set>

#include "base/random.h"
#include "topologies/explicit_graph.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kAttempts = 64;

using Pairs = std::vector<std::pair<PeerId, PeerId>>;

std::uint64_t key(PeerId a, PeerId b) { return std::uint64_t{std::min(a, b)} << 32 | std::max(a, b); }

// Call it before drawing a graph with about this many edges.
Result<> check_drawn_size(const char* family, std::size_t peers, double edges) {
  constexpr std::size_t kEdgesMax = 20'000'000;
  GOSSAMER_TRY(check_stored_size(family, peers));
  if (edges <= kEdgesMax) return {};
  return fail(Errc::invalid_argument,
              fmt::format("{}: about {:.3g} edges exceed the limit of {}; use fewer peers or a sparser graph",
                          family, edges, kEdgesMax));
}

// Returns the first connected sample. `draw` returns no edges if an attempt fails.
template <class Draw>
Result<std::unique_ptr<Topology>> first_connected(const char* family, const FamilyRequest& request,
                                                  double mean_degree, Draw draw, const std::string& remedy) {
  GOSSAMER_TRY(check_drawn_size(family, request.peers, static_cast<double>(request.peers) * mean_degree / 2));
  if (request.peers == 1)
    return apply_weights(family, std::make_unique<AdjacencyRule>(1, Pairs{}, false), request.weights);
  for (std::uint64_t attempt = 0; attempt < kAttempts; ++attempt) {
    Random random(request.seed, Purpose::topology, request.stream, attempt);
    const Pairs edges = draw(random);
    if (edges.size() + 1 < request.peers) continue;
    auto graph = std::make_unique<AdjacencyRule>(request.peers, edges, false);
    if (graph->connected()) return apply_weights(family, std::move(graph), request.weights);
  }
  return fail(Errc::invalid_argument,
              fmt::format("{}: found no connected graph in {} attempts with seed {} and {} peers; {}", family,
                          kAttempts, request.seed, request.peers, remedy));
}

// Configuration model: gives every peer `degree` half-edges and pairs them at random, then removes self-loops
// and duplicates by edge swaps.
Pairs regular_graph(std::size_t n, std::size_t degree, Random& random) {
  std::vector<PeerId> stubs;
  stubs.reserve(n * degree);
  for (PeerId i = 0; i < n; ++i) stubs.insert(stubs.end(), degree, i);
  random.shuffle(stubs);
  const std::size_t count = stubs.size() / 2;
  const auto first = [&](std::size_t e) -> PeerId& { return stubs[2 * e]; };
  const auto second = [&](std::size_t e) -> PeerId& { return stubs[2 * e + 1]; };
  std::unordered_set<std::uint64_t> seen;
  seen.reserve(2 * count);
  std::vector<std::size_t> bad;
  std::vector<char> good(count, 0);
  for (std::size_t e = 0; e < count; ++e) {
    good[e] = first(e) != second(e) && seen.insert(key(first(e), second(e))).second;
    if (!good[e]) bad.push_back(e);
  }
  for (std::size_t tries = 200 * (bad.size() + 1); !bad.empty() && tries > 0; --tries) {
    const std::size_t e = bad.back();
    const std::size_t other = random.below(count);
    if (other == e || !good[other]) continue;
    // The bad edge (a,b) and the good edge (c,d) become (a,d) and (c,b), if both are new.
    const PeerId a = first(e);
    const PeerId b = second(e);
    const PeerId c = first(other);
    const PeerId d = second(other);
    if (a == d || c == b || key(a, d) == key(c, b) || seen.contains(key(a, d)) || seen.contains(key(c, b)))
      continue;
    seen.erase(key(c, d));
    seen.insert(key(a, d));
    seen.insert(key(c, b));
    std::swap(second(e), second(other));
    good[e] = 1;
    bad.pop_back();
  }
  Pairs edges;
  if (!bad.empty()) return edges;
  edges.reserve(count);
  for (std::size_t e = 0; e < count; ++e) edges.emplace_back(first(e), second(e));
  return edges;
}

Pairs complement(std::size_t n, const Pairs& edges) {
  std::unordered_set<std::uint64_t> taken;
  for (const auto& [a, b] : edges) taken.insert(key(a, b));
  Pairs rest;
  for (PeerId a = 0; a < n; ++a)
    for (PeerId b = a + 1; b < n; ++b)
      if (!taken.contains(key(a, b))) rest.emplace_back(a, b);
  return rest;
}

Result<std::unique_ptr<Topology>> make_regular(const FamilyRequest& request) {
  const auto degree = static_cast<std::size_t>(request.number("degree", request.peers % 2 == 0 ? 3 : 4));
  if (request.peers > 1 && degree >= request.peers)
    return fail(Errc::invalid_argument,
                fmt::format("random-regular: degree {} is too large for {} peers; use at most {}", degree,
                            request.peers, request.peers - 1));
  if (request.peers * degree % 2 != 0 && request.peers > 1)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "random-regular: the product of peers ({}) and degree ({}) must be even; change one of them",
            request.peers, degree));
  // For dense graphs, sample the complement, because edge swaps would rarely succeed.
  const std::size_t missing = request.peers - 1 - std::min(degree, request.peers - 1);
  return first_connected(
      "random-regular", request, static_cast<double>(degree),
      [&](Random& random) {
        if (degree <= missing) return regular_graph(request.peers, degree, random);
        const auto gaps = regular_graph(request.peers, missing, random);
        return gaps.size() == request.peers * missing / 2 ? complement(request.peers, gaps) : Pairs{};
      },
      "increase degree (3 or more is almost always connected)");
}

Result<std::unique_ptr<Topology>> make_erdos_renyi(const FamilyRequest& request) {
  const auto n = static_cast<double>(request.peers);
  const double threshold = request.peers > 1 ? std::log(n) / n : 0;
  const double p = request.number("probability", std::min(1.0, 2 * threshold));
  return first_connected(
      "erdos-renyi", request, p * n,
      [&](Random& random) {
        // Skip non-edges with geometrically distributed jumps, so that the cost is proportional to the edge
        // count.
        Pairs edges;
        if (p >= 1) return complement(request.peers, edges);
        if (p <= 0) return edges;
        const double scale = 1 / std::log1p(-p);
        // The pairs of peers are the entries below the diagonal of a matrix, in row-major order.
        std::uint64_t row = 1;
        std::uint64_t column = 0;
        double jump = std::floor(std::log(1 - random.uniform()) * scale);
        for (;;) {
          if (jump > 1e18) return edges;
          std::uint64_t left = static_cast<std::uint64_t>(jump);
          while (row < request.peers && left >= row - column) {
            left -= row - column;
            ++row;
            column = 0;
          }
          if (row >= request.peers) return edges;
          column += left;
          edges.emplace_back(static_cast<PeerId>(column), static_cast<PeerId>(row));
          jump = std::floor(std::log(1 - random.uniform()) * scale) + 1;
        }
      },
      fmt::format("increase probability (the connectivity threshold is ln n / n = {:.3g})", threshold));
}

// Watts and Strogatz 1998. Connects each peer to its k nearest ring neighbours, then rewires each edge with
// probability p.
Result<std::unique_ptr<Topology>> make_small_world(const FamilyRequest& request) {
  const auto k = static_cast<std::size_t>(request.number("nearest", request.peers > 4 ? 4 : 2));
  const double p = request.number("rewire", 0.3);
  if (k % 2 != 0)
    return fail(Errc::invalid_argument, fmt::format("small-world: nearest must be even, but is {}", k));
  if (k >= request.peers && request.peers > 2)
    return fail(Errc::invalid_argument,
                fmt::format("small-world: nearest = {} is too large for {} peers; use at most {}", k,
                            request.peers, (request.peers - 1) / 2 * 2));
  return first_connected(
      "small-world", request, static_cast<double>(k),
      [&](Random& random) {
        Pairs edges;
        std::unordered_set<std::uint64_t> seen;
        for (std::size_t hop = 1; hop <= k / 2; ++hop)
          for (std::size_t i = 0; i < request.peers; ++i) {
            const auto a = static_cast<PeerId>(i);
            const auto b = static_cast<PeerId>((i + hop) % request.peers);
            if (a != b && seen.insert(key(a, b)).second) edges.emplace_back(a, b);
          }
        std::vector<std::size_t> degree(request.peers, 0);
        for (const auto& [a, b] : edges) {
          ++degree[a];
          ++degree[b];
        }
        for (auto& [a, b] : edges) {
          if (random.uniform() >= p || degree[a] + 1 >= request.peers) continue;
          PeerId to = a;
          while (to == a || seen.contains(key(a, to))) to = static_cast<PeerId>(random.below(request.peers));
          seen.erase(key(a, b));
          seen.insert(key(a, to));
          --degree[b];
          ++degree[to];
          b = to;
        }
        return edges;
      },
      "increase nearest or decrease rewire");
}

// Gilbert 1961. Places the peers uniformly in the unit square and connects those within `radius`.
Result<std::unique_ptr<Topology>> make_geometric(const FamilyRequest& request) {
  const auto n = static_cast<double>(request.peers);
  const double threshold = std::sqrt(std::log(n) / (std::numbers::pi * n));
  const double radius = request.number("radius", 1.5 * threshold);
  return first_connected(
      "geometric", request, std::min(1.0, std::numbers::pi * radius * radius) * n,
      [&](Random& random) {
        std::vector<std::pair<double, double>> points(request.peers);
        for (auto& [x, y] : points) {
          x = random.uniform();
          y = random.uniform();
        }
        std::ranges::sort(points);  // so that only the next few points are candidates
        Pairs edges;
        for (PeerId a = 0; a < request.peers; ++a)
          for (PeerId b = a + 1; b < request.peers && points[b].first - points[a].first <= radius; ++b) {
            const double dx = points[b].first - points[a].first;
            const double dy = points[b].second - points[a].second;
            if (dx * dx + dy * dy <= radius * radius) edges.emplace_back(a, b);
          }
        return edges;
      },
      fmt::format("increase radius (the connectivity threshold is sqrt(ln n / (pi n)) = {:.3g})", threshold));
}

// Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate"
// (NeurIPS 2022). D-EquiStatic is the mean of I/n + (n-1)/n P over random shifts P, and U-EquiStatic is its
// symmetric part.
Result<std::unique_ptr<Topology>> make_equistatic(const FamilyRequest& request) {
  GOSSAMER_TRY(reject_weight_rule("equistatic", request.weights, "equal for all offsets"));
  const std::size_t n = request.peers;
  const double draws = request.number("offsets", static_cast<double>(2 * std::bit_width(n - 1)));
  const auto peers = static_cast<double>(n);
  GOSSAMER_TRY(check_drawn_size("equistatic", n, peers * std::min(2 * draws, peers)));
  const double weight = static_cast<double>(n - 1) / static_cast<double>(n) / draws;
  std::map<std::size_t, double> weights;  // by offset
  // The graph is connected if the offsets have no common divisor with n.
  std::size_t divisor = n;
  for (std::size_t attempt = 0; divisor > 1; ++attempt) {
    Random random(request.seed, Purpose::topology, request.stream, attempt);
    weights.clear();
    divisor = n;
    for (std::size_t i = 0; i < static_cast<std::size_t>(draws); ++i) {
      const std::size_t offset = 1 + random.below(n - 1);
      divisor = std::gcd(divisor, offset);
      weights[offset] += weight / 2;
      weights[request.flag("directed") ? offset : n - offset] += weight / 2;
    }
  }
  GraphSpec graph{.directed = true};
  for (PeerId i = 0; i < n; ++i)
    for (const auto& [offset, w] : weights)
      graph.edges.push_back({i, static_cast<PeerId>((i + offset) % n), w});
  return make_explicit("equistatic", graph, n, WeightRule::given);
}

class TreeRule final : public GraphRule {
 public:
  // With 5 or more peers, peer 1 has a parent and two children.
  explicit TreeRule(std::size_t peers)
      : GraphRule(peers, peers >= 5 ? 3 : std::min<std::size_t>(2, peers - 1)) {
    regular_ = peers <= 2;
    edges_reach_max_degree_ = peers <= 4;
  }
  void senders(PeerId self, std::vector<PeerId>* peers) const override {
    peers->clear();
    if (self > 0) peers->push_back((self - 1) / 2);
    for (std::size_t child = 2 * std::size_t{self} + 1; child <= 2 * std::size_t{self} + 2 && child < peers_;
         ++child)
      peers->push_back(static_cast<PeerId>(child));
  }
  std::size_t out_degree(PeerId self) const override {
    const std::size_t first_child = 2 * std::size_t{self} + 1;
    std::size_t degree = 0;
    if (self > 0) ++degree;
    if (first_child < peers_) ++degree;
    if (first_child + 1 < peers_) ++degree;
    return degree;
  }
};

Result<std::unique_ptr<Topology>> make_tree(const FamilyRequest& request) {
  return apply_weights("binary-tree", std::make_unique<TreeRule>(request.peers), request.weights);
}

constexpr auto kCount = FamilyOption::Kind::count;
constexpr auto kReal = FamilyOption::Kind::real;

}  // namespace

Family random_regular_family() {
  return {"random-regular",
          "a random graph in which all peers have the same degree; an expander",
          {{"degree", kCount, 1, 1e6, "neighbours per peer (default: 3, or 4 for an odd number of peers)"}},
          make_regular,
          /*own_weights=*/false,
          /*random=*/true};
}
Family erdos_renyi_family() {
  return {"erdos-renyi",
          "connects each pair of peers independently with a fixed probability",
          {{"probability", kReal, 0, 1, "edge probability (default: 2 ln n / n)"}},
          make_erdos_renyi,
          /*own_weights=*/false,
          /*random=*/true};
}
Family small_world_family() {
  return {"small-world",
          "a ring lattice with some edges rewired at random",
          {{"nearest", kCount, 2, 1e6, "ring neighbours before rewiring, even (default: 4)"},
           {"rewire", kReal, 0, 1, "rewiring probability (default: 0.3)"}},
          make_small_world,
          /*own_weights=*/false,
          /*random=*/true};
}
Family geometric_family() {
  return {"geometric",
          "places the peers at random in the unit square and connects nearby ones",
          {{"radius", kReal, 0, 2, "largest distance between neighbours (default: 1.5 sqrt(ln n / (pi n)))"}},
          make_geometric,
          /*own_weights=*/false,
          /*random=*/true};
}
Family equistatic_family() {
  return {"equistatic",
          "peer i exchanges with i-h and i+h for random offsets h; the gap is independent of n",
          {{"offsets", kCount, 1, 1e4, "number of random offsets (default: 2 log2 n, rounded up)"},
           {"directed", FamilyOption::Kind::flag, 0, 1, "send to i+h only (default: both directions)"}},
          make_equistatic,
          /*own_weights=*/true,
          /*random=*/true};
}
Family binary_tree_family() {
  return {"binary-tree",
          "peer i exchanges with its parent (i-1)/2 and its children; for relay-sgd",
          {},
          make_tree};
}

}  // namespace gossamer
