// Tests topology repair for every family.
#include "topologies/repair.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <map>
#include <set>

#include "base/random.h"
#include "tests/topologies/all_families.h"
#include "tests/topologies/counting.h"
#include "topologies/broken_links.h"
#include "topologies/spectrum.h"

namespace gossamer::repair_test {
namespace {

// The mixing matrix W of one round, including self weights: (receiver, sender) -> weight.
using Matrix = std::map<std::pair<PeerId, PeerId>, double>;

// Reads W, checking that edge lists are sorted and that both endpoints report bitwise identical weights.
Matrix matrix(const Topology& t, Round round) {
  Matrix received, sent;
  for (PeerId i = 0; i < t.peer_count(); ++i) {
    const auto local = t.at(round, i);
    received[{i, i}] = sent[{i, i}] = local.self_weight;
    for (const auto* list : {&local.in, &local.out})
      for (std::size_t e = 0; e < list->size(); ++e) {
        EXPECT_NE((*list)[e].peer, i) << "a peer is its own neighbour";
        EXPECT_GT((*list)[e].weight, 0);
        if (e > 0) {
          EXPECT_LT((*list)[e - 1].peer, (*list)[e].peer) << "not ascending";
        }
      }
    for (const auto& e : local.in) received[{i, e.peer}] = e.weight;
    for (const auto& e : local.out) sent[{e.peer, i}] = e.weight;
  }
  EXPECT_EQ(received, sent) << "round " << round;
  return received;
}

struct Shape {
  double row = 0, column = 0;  // largest deviation of a sum from 1
  bool symmetric = true;
};

Shape shape(const Matrix& w, std::size_t peers) {
  std::vector<double> rows(peers, -1), columns(peers, -1);
  Shape shape;
  for (const auto& [at, weight] : w) {
    rows[at.first] += weight;
    columns[at.second] += weight;
    const auto mirror = w.find({at.second, at.first});
    if (mirror == w.end() || mirror->second != weight) shape.symmetric = false;
  }
  for (const double r : rows) shape.row = std::max(shape.row, std::abs(r));
  for (const double c : columns) shape.column = std::max(shape.column, std::abs(c));
  return shape;
}

// Returns true if the live peers are strongly connected in the union of all rounds.
bool is_connected(const std::set<std::pair<PeerId, PeerId>>& edges, const std::vector<bool>& absent) {
  const auto first = static_cast<PeerId>(std::find(absent.begin(), absent.end(), false) - absent.begin());
  const auto live = static_cast<std::size_t>(std::count(absent.begin(), absent.end(), false));
  for (const bool forwards : {true, false}) {
    std::vector<std::vector<PeerId>> next(absent.size());
    for (const auto& e : edges) next[forwards ? e.second : e.first].push_back(forwards ? e.first : e.second);
    std::set<PeerId> visited{first};
    std::vector<PeerId> to_visit{first};
    while (!to_visit.empty()) {
      const PeerId i = to_visit.back();
      to_visit.pop_back();
      for (const PeerId j : next[i])
        if (visited.insert(j).second) to_visit.push_back(j);
    }
    if (visited.size() != live) return false;
  }
  return true;
}

struct RepairStats {
  std::size_t edges = 0;  // directed edges over all rounds
  std::size_t base_edges = 0;
  bool connected = false;  // over the period
  bool base_connected = false;
};

// Checks the invariants that hold for every topology and every set of absent peers.
RepairStats check(const Topology& base, const std::vector<bool>& absent) {
  const auto t = repair_topology(base, absent);
  const std::size_t n = base.peer_count();
  EXPECT_EQ(t->peer_count(), n);
  EXPECT_EQ(t->period(), base.period());
  const bool keeps_edges = !base.resized(std::vector<PeerId>{0});  // matchings have their own test
  RepairStats repaired;
  std::set<std::pair<PeerId, PeerId>> visited, base_visited;
  std::vector<std::set<PeerId>> neighbours(n);
  const auto properties = t->properties();
  for (Round r = 0; r < base.period(); ++r) {
    const Matrix before = matrix(base, r), after = matrix(*t, r);
    for (const auto& [at, weight] : before)
      if (at.first != at.second) base_visited.insert(at), ++repaired.base_edges;
    for (const auto& [at, weight] : after) {
      if (at.first == at.second) continue;
      EXPECT_FALSE(absent[at.first] || absent[at.second]) << at.second << " to " << at.first;
      const auto old = before.find(at);
      if (keeps_edges && old != before.end()) {
        EXPECT_GE(weight, old->second) << "an edge between live peers lost weight";
      }
      neighbours[at.first].insert(at.second);
      neighbours[at.second].insert(at.first);
      visited.insert(at);
      ++repaired.edges;
    }
    for (const auto& [at, weight] : before)
      if (keeps_edges && !absent[at.first] && !absent[at.second]) {
        EXPECT_TRUE(after.contains(at)) << "an edge between live peers was removed";
      }
    for (PeerId i = 0; i < n; ++i) {
      const auto local = t->at(r, i);
      EXPECT_EQ(local, t->at(r + base.period(), i));
      if (absent[i]) {
        EXPECT_EQ(local, Neighbourhood{});
        continue;
      }
      EXPECT_GE(local.self_weight, keeps_edges ? base.at(r, i).self_weight : 0.5);
      if (local.in.empty() && local.out.empty()) {
        EXPECT_EQ(local.self_weight, 1);
      }
    }
    const Shape was = shape(before, n), is = shape(after, n);
    if (was.symmetric) {
      EXPECT_TRUE(is.symmetric);
    }
    if (was.row <= 1e-12) {
      EXPECT_LE(is.row, 1e-12);
    }
    if (was.column <= 1e-12) {
      EXPECT_LE(is.column, 1e-12);
    }
    if (properties.symmetric) {
      EXPECT_EQ(*properties.symmetric, is.symmetric);
    }
    if (properties.doubly_stochastic) {
      EXPECT_EQ(*properties.doubly_stochastic, is.row <= 1e-12 && is.column <= 1e-12);
    }
  }
  for (PeerId i = 0; i < n; ++i) {
    EXPECT_EQ(potential_neighbours(*t, i), std::vector<PeerId>(neighbours[i].begin(), neighbours[i].end()));
  }
  repaired.connected = is_connected(visited, absent);
  repaired.base_connected = is_connected(base_visited, std::vector<bool>(n, false));
  return repaired;
}

std::vector<bool> absent_of(std::size_t n, std::initializer_list<PeerId> ranks) {
  std::vector<bool> absent(n, false);
  for (const PeerId r : ranks) absent[r] = true;
  return absent;
}

// Marks `count` random peers as absent.
std::vector<bool> some_absent(std::size_t n, std::size_t count, Random* random) {
  std::vector<bool> absent(n, false);
  while (count > 0) {
    const auto r = random->below(n);
    if (absent[r]) continue;
    absent[r] = true;
    --count;
  }
  return absent;
}

// Returns sets of absent peers: 1, n/3, 2n/3, n-2 and n-1 random peers, three consecutive ranks, and rank 0.
std::vector<std::vector<bool>> cases(std::size_t n, std::uint64_t stream) {
  Random random(1, Purpose::test, n, stream);
  std::vector<std::vector<bool>> all;
  for (const std::size_t count : {std::size_t{1}, n / 3, 2 * n / 3, n - 2, n - 1})
    if (count > 0 && count < n) all.push_back(some_absent(n, count, &random));
  if (n > 3) {
    const auto first = static_cast<PeerId>(random.below(n));
    const auto rank = [n](PeerId r) { return static_cast<PeerId>(r % n); };
    all.push_back(absent_of(n, {first, rank(first + 1), rank(first + 2)}));
  }
  all.push_back(absent_of(n, {0}));
  return all;
}

std::string ranks(const std::vector<bool>& absent) {
  std::string text = "without";
  for (std::size_t r = 0; r < absent.size(); ++r)
    if (absent[r]) text += " " + std::to_string(r);
  return text;
}

class RepairEveryFamily : public ::testing::TestWithParam<std::size_t> {};

TEST_P(RepairEveryFamily, IsIdentityWithoutAbsentPeers) {
  for (const auto& [label, spec] : all_families(GetParam())) {
    SCOPED_TRACE(label);
    const auto base = make_topology(spec);
    ASSERT_TRUE(base) << base.error().message;
    const auto t = repair_topology(**base, std::vector<bool>(GetParam(), false));
    EXPECT_EQ(t->name(), (*base)->name());
    EXPECT_EQ(t->properties().beta, (*base)->properties().beta);
    for (Round r = 0; r < (*base)->period() + 2; ++r)
      for (PeerId i = 0; i < GetParam(); ++i) ASSERT_EQ(t->at(r, i), (*base)->at(r, i));
  }
}

TEST_P(RepairEveryFamily, PreservesStochasticityAndConnectivity) {
  std::uint64_t stream = 0;
  auto samples = all_families(GetParam());
  if (GetParam() > 4) {
    const double far = static_cast<double>(GetParam() / 2);
    samples.push_back({"circulant directed",
                       family_spec("circulant", GetParam(), {{"hops", {1, far}}, {"directed", {1}}})});
    samples.push_back({"circulant directed 2 3",
                       family_spec("circulant", GetParam(), {{"hops", {2, 3}}, {"directed", {1}}})});
  }
  for (const auto& [label, spec] : samples) {
    const auto base = make_topology(spec);
    ASSERT_TRUE(base) << base.error().message;
    for (const auto& absent : cases(GetParam(), ++stream)) {
      SCOPED_TRACE(label + " " + ranks(absent));
      const RepairStats repaired = check(**base, absent);
      if ((*base)->period() == 1) {
        EXPECT_TRUE(repaired.connected || !repaired.base_connected);
      }
      // The graph must stay sparse: each removed edge is replaced by fewer than two new ones.
      EXPECT_LE(repaired.edges, 2 * repaired.base_edges);
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Sizes, RepairEveryFamily, ::testing::Values(2, 3, 4, 5, 8, 9, 12, 16, 23));

TEST(Repair, KeepsMatchingsConnectedWithAtMostFourNeighbours) {
  for (const std::size_t n : {4, 7, 8, 16, 40, 100}) {
    const auto base = make_topology(family_spec("matchings", n)).value();
    for (std::uint64_t stream = 0; stream < 3; ++stream)
      for (const auto& absent : cases(n, stream)) {
        SCOPED_TRACE(ranks(absent));
        EXPECT_TRUE(check(*base, absent).connected);
        const auto repaired = repair_topology(*base, absent);
        for (PeerId peer = 0; peer < n; ++peer) EXPECT_LE(potential_neighbours(*repaired, peer).size(), 4u);
      }
  }
}

// The neighbours of each live rank in `graph` that are live, too.
std::set<std::pair<PeerId, PeerId>> live_edges(const Topology& graph, const std::vector<bool>& absent) {
  std::set<std::pair<PeerId, PeerId>> edges;
  for (PeerId peer = 0; peer < absent.size(); ++peer)
    for (const PeerId other : potential_neighbours(graph, peer))
      if (!absent[peer] && !absent[other]) edges.emplace(peer, other);
  return edges;
}

// 1 - |P - J|^2 for the product P of one period among the live ranks.
double gap_of_period(const Topology& graph, const std::vector<bool>& absent) {
  std::vector<PeerId> live;
  for (PeerId peer = 0; peer < absent.size(); ++peer)
    if (!absent[peer]) live.push_back(peer);
  std::vector<double> product;
  for (const PeerId source : live) {
    std::vector<double> shares(absent.size());
    shares[source] = 1;
    for (Round round = 0; round < graph.period(); ++round) {
      std::vector<double> next(absent.size());
      for (const auto& [at, weight] : matrix(graph, round)) next[at.first] += weight * shares[at.second];
      shares = next;
    }
    for (const PeerId peer : live) product.push_back(shares[peer]);
  }
  return 1 - std::pow(beta_dense(live.size(), product), 2);
}

TEST(Repair, SurvivorsKeepTheirMatchings) {
  Random random(1, Purpose::test);
  for (std::size_t n = 3; n <= 16; ++n) {
    const auto base = make_topology(family_spec("matchings", n)).value();
    for (std::size_t missing = 1; missing + 2 <= n; ++missing) {
      const std::vector<bool> absent = some_absent(n, missing, &random);
      SCOPED_TRACE(std::to_string(n) + " " + ranks(absent));
      const auto repaired = repair_topology(*base, absent);
      const auto before = live_edges(*base, absent), after = live_edges(*repaired, absent);
      if (2 * missing <= n) {
        EXPECT_TRUE(std::ranges::includes(after, before));
      }
      if (std::has_single_bit(n) && missing == 1) {
        EXPECT_EQ(after, before);
      }
      const auto ideal = make_topology(family_spec("matchings", n - missing)).value();
      EXPECT_GE(gap_of_period(*repaired, absent), gap_of_period(*ideal, std::vector<bool>(n - missing)) / 4);
    }
  }
}

TEST(Repair, PeersThatJoinAHypercubeInOrderOnlyAddEdges) {
  const auto base = make_topology(family_spec("matchings", 16)).value();
  std::vector<bool> absent(16, true);
  for (PeerId peer = 0; peer < 16; ++peer) {
    absent[peer] = false;
    EXPECT_TRUE(
        std::ranges::includes(live_edges(*repair_topology(*base, absent), absent), live_edges(*base, absent)))
        << peer;
  }
}

// Expects `repaired` to equal `small` after renumbering the live peers in ascending order.
void expect_equal_up_to_ranks(const Topology& repaired, const std::vector<bool>& absent,
                              const Topology& small) {
  std::vector<PeerId> live;
  for (PeerId r = 0; r < absent.size(); ++r)
    if (!absent[r]) live.push_back(r);
  ASSERT_EQ(live.size(), small.peer_count());
  for (PeerId i = 0; i < live.size(); ++i) {
    auto expected = small.at(0, i);
    for (auto* list : {&expected.in, &expected.out})
      for (auto& e : *list) e.peer = live[e.peer];
    EXPECT_EQ(repaired.at(0, live[i]), expected) << "rank " << live[i];
  }
}

TEST(Repair, PreservesRing) {
  for (const bool directed : {false, true}) {
    const FamilyOptions options{{"directed", {directed ? 1.0 : 0.0}}};
    const auto base = make_topology(family_spec("ring", 12, options));
    ASSERT_TRUE(base);
    for (const auto& absent : {absent_of(12, {2}), absent_of(12, {0, 11}), absent_of(12, {3, 4, 5}),
                               absent_of(12, {1, 4, 5, 9}), absent_of(12, {0, 1, 2, 4, 5, 6, 8, 9, 10})}) {
      SCOPED_TRACE(ranks(absent));
      const auto live = static_cast<std::size_t>(std::count(absent.begin(), absent.end(), false));
      const auto small = make_topology(family_spec("ring", live, options));
      ASSERT_TRUE(small);
      expect_equal_up_to_ranks(*repair_topology(**base, absent), absent, **small);
    }
  }
}

TEST(Repair, MergesParallelEdges) {
  const auto base = make_topology(family_spec("ring", 6));
  ASSERT_TRUE(base);
  const auto t = repair_topology(**base, absent_of(6, {0, 2, 3, 5}));
  const double third = 1.0 / 3;
  EXPECT_EQ(t->at(0, 1).in, (std::vector<Edge>{{4, third + third}}));
  EXPECT_EQ(t->at(0, 4).in, (std::vector<Edge>{{1, third + third}}));
  const auto last = repair_topology(**base, absent_of(6, {0, 1, 2, 3, 5}));
  EXPECT_EQ(last->at(0, 4), Neighbourhood{});
}

TEST(Repair, PreservesTree) {
  for (const char* family : {"binary-tree", "path", "star"})
    for (const std::size_t n : {2, 3, 7, 15, 20}) {
      const auto base = make_topology(family_spec(family, n));
      ASSERT_TRUE(base);
      for (std::uint64_t stream = 0; stream < 4; ++stream)
        for (const auto& absent : cases(n, stream)) {
          SCOPED_TRACE(std::string(family) + " " + ranks(absent));
          const RepairStats repaired = check(**base, absent);
          const auto live = static_cast<std::size_t>(std::count(absent.begin(), absent.end(), false));
          EXPECT_TRUE(repaired.connected);
          EXPECT_EQ(repaired.edges, 2 * (live - 1));
        }
    }
}

TEST(Repair, StarWithoutCentreBecomesPath) {
  const auto base = make_topology(family_spec("star", 6));
  ASSERT_TRUE(base);
  const auto t = repair_topology(**base, absent_of(6, {0}));
  const double half = 1.0 / 6 / 2;  // an inner peer splits its former edge weight in two
  EXPECT_EQ(t->at(0, 1).in, (std::vector<Edge>{{2, half}}));
  EXPECT_EQ(t->at(0, 3).in, (std::vector<Edge>{{2, half}, {4, half}}));
  EXPECT_EQ(t->at(0, 5).in, (std::vector<Edge>{{4, half}}));
  EXPECT_NEAR(t->at(0, 3).self_weight, 5.0 / 6, 1e-15);
  EXPECT_NEAR(t->at(0, 5).self_weight, 1 - half, 1e-15);
}

TEST(OnePeerExponential, BypassesAbsentPeers) {
  const auto base = make_topology(family_spec("one-peer-exponential", 8));
  ASSERT_TRUE(base);
  const auto t = repair_topology(**base, absent_of(8, {3, 4}));
  EXPECT_EQ(t->at(0, 2), (Neighbourhood{0.5, {{1, 0.5}}, {{5, 0.5}}}));  // 2 -> 3 -> 4 -> 5
  EXPECT_EQ(t->at(0, 5), (Neighbourhood{0.5, {{2, 0.5}}, {{6, 0.5}}}));
  EXPECT_EQ(t->at(1, 1), (Neighbourhood{0.5, {{7, 0.5}}, {{5, 0.5}}}));  // 1 -> 3 -> 5
  EXPECT_EQ(t->at(2, 7), Neighbourhood{});                               // 7 -> 3 -> 7
  EXPECT_EQ(t->at(2, 1), (Neighbourhood{0.5, {{5, 0.5}}, {{5, 0.5}}}));
}

TEST(OnePeerHypercube, ToleratesThreeOfSixteenAbsent) {
  const auto base = make_topology(family_spec("one-peer-hypercube", 16));
  ASSERT_TRUE(base);
  for (PeerId a = 0; a < 16; ++a)
    for (PeerId b = a + 1; b < 16; ++b)
      for (PeerId c = b + 1; c < 16; ++c) {
        const auto absent = absent_of(16, {a, b, c});
        EXPECT_TRUE(check(**base, absent).connected) << ranks(absent);
      }
  // A peer whose partners are all absent has no edges.
  const auto alone = repair_topology(**base, absent_of(16, {1, 2, 4, 8}));
  EXPECT_TRUE(potential_neighbours(*alone, 0).empty());
}

// These random directed graphs are either column stochastic or row stochastic, but not both.
TEST(Repair, PreservesDirectedInvariants) {
  for (const bool columns : {true, false})
    for (std::uint64_t stream = 0; stream < 40; ++stream) {
      Random random(2, Purpose::test, columns, stream);
      const std::size_t n = 4 + random.below(9);
      std::set<std::pair<PeerId, PeerId>> edges;  // (from, to)
      for (PeerId i = 0; i < n; ++i) edges.insert({i, static_cast<PeerId>((i + 1) % n)});
      for (std::size_t chords = random.below(2 * n); chords > 0; --chords) {
        const auto from = static_cast<PeerId>(random.below(n)), to = static_cast<PeerId>(random.below(n));
        if (from != to) edges.insert({from, to});
      }
      TopologySpec spec;
      spec.peers = n;
      spec.weights = WeightRule::given;
      spec.schedule.push_back({.directed = true});
      std::vector<double> degree(n, 1);
      for (const auto& e : edges) ++degree[columns ? e.first : e.second];
      for (const auto& e : edges)
        spec.schedule[0].edges.push_back({e.first, e.second, 1 / degree[columns ? e.first : e.second]});
      for (PeerId i = 0; i < n; ++i) spec.schedule[0].edges.push_back({i, i, 1 / degree[i]});
      const auto base = make_topology(spec);
      ASSERT_TRUE(base) << base.error().message;
      for (const auto& absent : cases(n, stream)) {
        SCOPED_TRACE(std::to_string(stream) + (columns ? " columns " : " rows ") + ranks(absent));
        const RepairStats repaired = check(**base, absent);
        ASSERT_TRUE(repaired.base_connected);
        EXPECT_TRUE(repaired.connected);
      }
    }
}

TEST(Repair, QueriesOnlyAdjacentGaps) {
  constexpr std::size_t kMany = 1'000'000;
  auto made = make_topology(family_spec("ring", kMany));
  ASSERT_TRUE(made);
  const CountingTopology base(std::move(*made));
  std::vector<bool> absent(kMany, false);
  for (PeerId r = 500; r < 510; ++r) absent[r] = true;
  for (PeerId r = 1000; r < kMany; r += 2) absent[r] = true;
  const auto t = repair_topology(base, absent);
  base.calls = 0;
  const auto local = t->at(0, 510);
  EXPECT_EQ(local.in, ((std::vector<Edge>{{499, 1.0 / 3}, {511, 1.0 / 3}})));
  EXPECT_EQ(base.calls, 11u);
}

TEST(Repair, NameListsAbsentPeers) {
  const auto base = make_topology(family_spec("ring", 8));
  ASSERT_TRUE(base);
  EXPECT_EQ(repair_topology(**base, absent_of(8, {2}))->name(), "ring of 8 without 2");
  EXPECT_EQ(repair_topology(**base, absent_of(8, {0, 2, 5}))->name(), "ring of 8 without 0, 2 and 5");
  EXPECT_EQ(repair_topology(**base, absent_of(8, {0, 1, 2, 3, 5}))->name(), "ring of 8 without 5 peers");
}

TEST(BrokenLinks, PreserveStochasticityAndConnectivity) {
  const std::vector<bool> absent(8);
  for (const char* family :
       {"ring", "torus", "star", "binary-tree", "complete", "static-exponential", "one-peer-exponential"})
    for (PeerId other = 1; other < 8; ++other) {
      SCOPED_TRACE(std::string(family) + " without 0-" + std::to_string(other));
      const auto base = make_topology(family_spec(family, 8)).value();
      const auto graph = remove_links(*base, absent, {{0, other}});
      ASSERT_TRUE(graph);
      std::set<std::pair<PeerId, PeerId>> edges;
      for (Round round = 0; round < base->period(); ++round) {
        const Matrix w = matrix(*graph, round);
        const Shape before = shape(matrix(*base, round), 8), after = shape(w, 8);
        EXPECT_LE(after.row, before.row + 1e-12);
        EXPECT_LE(after.column, before.column + 1e-12);
        EXPECT_GE(after.symmetric, before.symmetric);
        for (const auto& [edge, weight] : w) edges.insert(edge);
        for (PeerId peer = 0; peer < 8; ++peer) EXPECT_GT(w.at({peer, peer}), 0);
      }
      EXPECT_FALSE(edges.contains({0, other}) || edges.contains({other, 0}));
      EXPECT_TRUE(is_connected(edges, absent));
    }
  const auto pair = make_topology(family_spec("complete", 2)).value();
  EXPECT_FALSE(remove_links(*pair, {false, false}, {{0, 1}}));
}

// Checks the graph without the links among the peers in the bit mask `closed`.
void expect_mixing_without_closed_links(const Topology& base, std::uint64_t closed) {
  const std::size_t peers = base.peer_count();
  SCOPED_TRACE(std::string(base.name()) + " with the closed peers " + std::to_string(closed));
  std::vector<std::pair<PeerId, PeerId>> broken;
  for (PeerId a = 0; a < peers; ++a)
    for (PeerId b = a + 1; b < peers; ++b)
      if ((closed >> a & closed >> b & 1) != 0) broken.emplace_back(a, b);
  const std::vector<bool> absent(peers);
  const auto graph = remove_links(base, absent, broken);
  ASSERT_TRUE(graph);
  std::set<std::pair<PeerId, PeerId>> edges;
  for (Round round = 0; round < base.period(); ++round) {
    const Matrix w = matrix(*graph, round);
    const Shape after = shape(w, peers);
    EXPECT_LE(std::max(after.row, after.column), 1e-12);
    EXPECT_GE(after.symmetric, shape(matrix(base, round), peers).symmetric);
    for (const auto& [a, b] : broken) EXPECT_FALSE(w.contains({a, b}) || w.contains({b, a}));
    for (PeerId peer = 0; peer < peers; ++peer) EXPECT_GT(w.at({peer, peer}), 0);
    // A star has weights of 1 / peers. Much weaker edges would connect the graph only in name.
    for (const auto& [edge, weight] : w)
      if (weight * static_cast<double>(peers) > 0.1) edges.insert(edge);
  }
  EXPECT_TRUE(is_connected(edges, absent));
}

// These include the graphs of the default, and of AD-PSGD and CHOCO-SGD with and without tuning.
TEST(BrokenLinks, OneReachablePeerIsEnough) {
  for (const char* family : {"matchings", "one-peer-exponential", "ring", "complete"})
    for (const std::size_t peers : {3, 4, 5, 6, 9, 16}) {
      const auto base = make_topology(family_spec(family, peers)).value();
      const std::uint64_t all = (std::uint64_t{1} << peers) - 1;
      // Small runs get every set. The others get a sample, and the largest sets.
      for (std::uint64_t closed = 0; closed < all; closed += all < 64 ? 1 : all / 7)
        expect_mixing_without_closed_links(*base, closed);
      for (const std::size_t open : {std::size_t{0}, peers - 1})
        expect_mixing_without_closed_links(*base, all ^ std::uint64_t{1} << open);
    }
}

// Expects the edges of `expected` on its ranks, and none on the further ranks of `actual`.
void expect_same_edges(const Topology& actual, const Topology& expected) {
  ASSERT_EQ(actual.period(), expected.period());
  for (Round round = 0; round < expected.period(); ++round)
    for (PeerId peer = 0; peer < actual.peer_count(); ++peer)
      EXPECT_EQ(actual.at(round, peer),
                peer < expected.peer_count() ? expected.at(round, peer) : Neighbourhood());
}

TEST(SpareRanks, ChangeTheGraphOnlyWhileOneIsPresent) {
  for (const char* family : {"matchings", "one-peer-exponential", "ring"})
    for (std::size_t regular = 2; regular <= 16; ++regular) {
      SCOPED_TRACE(family + std::to_string(regular));
      TopologySpec spec = family_spec(family, 2 * regular);
      const auto large = make_topology(spec).value();
      const auto small = make_topology(family_spec(family, regular)).value();
      spec.first_spare = regular;
      const auto with_room = make_topology(spec).value();
      for (PeerId peer = 0; peer < regular; ++peer)
        EXPECT_EQ(first_neighbours(*with_room, peer), potential_neighbours(*small, peer));

      for (const bool lacks_member : {false, true}) {
        std::vector<bool> absent(regular);
        absent[1] = lacks_member;
        const auto expected = repair_topology(*small, absent);
        absent.resize(2 * regular, true);
        expect_same_edges(*repair_topology(*with_room, absent), *expected);
        absent[regular] = false;
        expect_same_edges(*repair_topology(*with_room, absent), *repair_topology(*large, absent));
      }
    }
}

TEST(SpareRanks, KeepThePlannedOrder) {
  TopologySpec spec = family_spec("matchings", 6, {{"order", {2, 0, 1, 3, 4, 5}}});
  spec.first_spare = 3;
  const auto graph = make_topology(spec).value();
  expect_same_edges(*repair_topology(*graph, {false, false, false, true, true, true}),
                    *make_topology(family_spec("matchings", 3, {{"order", {2, 0, 1}}})).value());
}

}  // namespace
}  // namespace gossamer::repair_test
