// Tests the family `matchings` with `reaches_all`, by multiplying its matrices.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <numeric>

#include "base/random.h"
#include "topologies/repair.h"
#include "topologies/topology_spec.h"

namespace gossamer::reaching_matchings_test {
namespace {

std::unique_ptr<Topology> reaching(std::size_t peers) {
  return make_topology(family_spec("matchings", peers, {{"reaches_all", {1}}})).value();
}

struct Reach {
  double variance = 0;  // that independent updates keep around their mean, relative to that of the mean
  double smallest_share = 1;
};

Reach reach_of_one_period(const Topology& graph, const std::vector<bool>& absent) {
  const auto live = static_cast<double>(std::ranges::count(absent, false));
  std::vector<std::vector<Neighbourhood>> rounds(graph.period());
  for (Round round = 0; round < graph.period(); ++round)
    for (PeerId peer = 0; peer < absent.size(); ++peer) rounds[round].push_back(graph.at(round, peer));
  Reach reach;
  for (PeerId source = 0; source < absent.size(); ++source) {
    if (absent[source]) continue;
    std::vector<double> shares(absent.size());
    shares[source] = 1;
    for (const std::vector<Neighbourhood>& round : rounds) {
      const std::vector<double> before = shares;
      for (PeerId peer = 0; peer < absent.size(); ++peer) {
        shares[peer] *= round[peer].self_weight;
        for (const Edge& edge : round[peer].in) shares[peer] += edge.weight * before[edge.peer];
      }
    }
    for (PeerId peer = 0; peer < absent.size(); ++peer) {
      if (absent[peer]) continue;
      reach.variance += (shares[peer] - (1 / live)) * (shares[peer] - (1 / live));
      reach.smallest_share = std::min(reach.smallest_share, shares[peer]);
    }
  }
  return reach;
}

TEST(ReachingMatchings, EveryModelReachesEveryPeer) {
  for (std::size_t peers = 2; peers <= 260; ++peers) {
    SCOPED_TRACE(peers);
    const auto graph = reaching(peers);
    const Reach reach = reach_of_one_period(*graph, std::vector<bool>(peers));
    EXPECT_GT(reach.smallest_share, 0);
    EXPECT_LE(reach.variance, std::has_single_bit(peers) ? 0 : 0.125 + 1e-9);
    const auto log2 = static_cast<std::size_t>(std::bit_width(peers - 1));
    EXPECT_EQ(graph->period(), log2 + (peers % 2));
    for (PeerId peer = 0; peer < peers; ++peer) ASSERT_LE(potential_neighbours(*graph, peer).size(), log2);
  }
}

TEST(ReachingMatchings, NearlyAverageAmongAnyMembers) {
  for (const std::size_t peers : {4, 5, 6, 8, 12, 24, 31, 32, 33, 64}) {
    const auto base = reaching(peers);
    Random random(peers, Purpose::test);
    std::vector<bool> absent(peers);
    for (std::size_t live = peers - 1; live > 0; --live) {
      std::size_t leaver = random.below(peers);
      while (absent[leaver]) leaver = (leaver + 1) % peers;
      absent[leaver] = true;
      const auto repaired = repair_topology(*base, absent);
      EXPECT_LE(reach_of_one_period(*repaired, absent).variance, 0.3 + 1e-9) << live << " of " << peers;
    }
  }
}

TEST(ReachingMatchings, OneFailureAmongManyKeepsAllOtherEdges) {
  for (const std::size_t peers : {8, 32, 128}) {
    const auto base = reaching(peers);
    std::vector<bool> absent(peers);
    absent[3] = true;
    const auto repaired = repair_topology(*base, absent);
    for (PeerId peer = 0; peer < peers; ++peer) {
      if (absent[peer]) continue;
      std::vector<PeerId> expected = potential_neighbours(*base, peer);
      std::erase(expected, PeerId{3});
      EXPECT_EQ(potential_neighbours(*repaired, peer), expected);
    }
  }
}

}  // namespace
}  // namespace gossamer::reaching_matchings_test
