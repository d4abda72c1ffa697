// Tests round times against published values, and topology design on networks with bottlenecks.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "topologies/analysis/design.h"
#include "topologies/topology_file.h"

namespace gossamer::design_test {
namespace {

// Upper triangles of the distance matrices, in km, of two networks from Marfoq et al. 2020 (gaia.gml and
// amazon_us.gml).
const std::vector<std::vector<double>> kGaia = {
    {3561, 3617, 5684, 6775, 11032, 11332, 15737, 15551, 13113, 7501},
    {825, 8111, 9097, 8621, 9370, 13931, 12161, 13727, 10079},
    {7552, 8489, 8028, 8700, 13325, 12383, 12902, 10611},
    {1091, 9611, 8975, 11204, 17207, 7621, 9367},
    {9359, 8572, 10261, 16478, 6578, 9807},
    {1161, 5311, 7790, 6751, 18529},
    {4659, 8296, 5614, 18338},
    {6301, 3899, 16000},
    {10145, 13378},
    {13773}};
const std::vector<std::vector<double>> kNorthAmerica = {
    {853, 656, 915,  1872, 2361, 3861, 1039, 3660, 1493, 1460, 785,
     351, 340, 3875, 3150, 224,  3291, 3704, 799,  1107, 536},
    {1508, 946,  1160, 1950, 3415, 459,  3117, 972, 1460, 1596,
     1201, 1191, 3424, 2562, 1072, 2638, 3512, 896, 757,  1182},
    {1369, 2497, 2848, 4322, 1636, 4179, 2021, 1809, 404, 307, 316, 4338, 3701, 436, 3811, 4011, 1259, 1673,
     694},
    {1295, 1481, 2968, 1388, 2810, 1912, 572, 1197, 1147, 1132, 2984, 2341, 1070, 3556, 2796, 116, 421, 702},
    {1066, 2357, 1462, 1996, 1787, 1388, 2438, 2209, 2197, 2362, 1427, 2092, 2847, 2706, 1359, 881, 1938},
    {1502, 2361, 1338, 2777, 1126, 2634, 2625, 2611, 1515, 943, 2540, 3898, 1644, 1595, 1278, 2166},
    {3792, 530, 4144, 2530, 4070, 4115, 4101, 26, 1020, 4036, 4886, 1104, 3084, 2779, 3630},
    {3456, 525, 1917, 1824, 1343, 1338, 3799, 2888, 1219, 2273, 3951, 1325, 1213, 1492},
    {3764, 2452, 3972, 3944, 3930, 517, 575, 3852, 4388, 1543, 2921, 2554, 3501},
    {2432, 2266, 1753, 1750, 4149, 3189, 1641, 1801, 4399, 1850, 1711, 1985},
    {1541, 1640, 1626, 2547, 2059, 1586, 3983, 2245, 676, 746, 1116},
    {533, 531, 4088, 3529, 629, 4067, 3682, 1104, 1568, 502},
    {14, 4130, 3451, 130, 3552, 3875, 1032, 1409, 551},
    {4116, 3437, 121, 3550, 3862, 1018, 1395, 539},
    {1017, 4050, 4880, 1129, 3099, 2791, 3647},
    {3351, 3870, 1792, 2446, 2045, 3042},
    {3441, 3829, 954, 1307, 540},
    {5503, 3525, 3240, 3764},
    {2909, 2770, 3334},
    {478, 604},
    {1066}};

NetworkTimes flat(std::size_t peers, double compute) {
  NetworkTimes times{.peers = peers};
  times.compute.assign(peers, compute);
  times.latency.assign(peers * peers, 0);
  times.link.assign(peers * peers, 0);
  times.rack.assign(peers, 0);
  times.route.resize(peers * peers);
  return times;
}

// Connects racks 0 and 1 with a full-duplex link that takes `seconds` per payload.
void connect_racks(NetworkTimes& times, double seconds) {
  times.shared = {seconds, seconds};
  for (std::size_t i = 0; i < times.peers; ++i)
    for (std::size_t j = 0; j < times.peers; ++j)
      if (times.rack[i] != times.rack[j]) times.route[i * times.peers + j] = {times.rack[i]};
}

// The paper's setting: a 44,961,717-bit ResNet-18, 1 Gbit/s links and 10 Gbit/s NICs.
NetworkTimes published(const std::vector<std::vector<double>>& km) {
  constexpr double kBits = 44'961'717;
  const std::size_t n = km.size() + 1;
  NetworkTimes times = flat(n, 25.4e-3);
  times.nic = kBits / 10e9;
  for (std::size_t i = 0; i < n; ++i)
    for (std::size_t j = i + 1; j < n; ++j)
      times.latency[i * n + j] = times.latency[j * n + i] = 4e-3 + .0085e-3 * km[i][j - i - 1];
  for (double& link : times.link) link = kBits / 1e9;
  return times;
}

double milliseconds_of(const std::vector<Candidate>& found, const std::string& name) {
  for (const Candidate& one : found)
    if (one.name == name) return one.step_time * 1e3;
  ADD_FAILURE() << "no candidate " << name;
  return 0;
}

TEST(RoundTime, MatchesPublishedValues) {
  const struct {
    const std::vector<std::vector<double>>& km;
    double star, tree, ring;
  } networks[] = {{kGaia, 391, 138, 118}, {kNorthAmerica, 288, 90, 81}};
  for (const auto& network : networks) {
    const NetworkTimes times = published(network.km);
    const auto star = make_topology(family_spec("star", times.peers));
    ASSERT_TRUE(star);
    const std::vector<MixingMatrix> rounds{read_matrix(**star, 0)};
    // A server replies only after it has received all models, so the transfer counts twice.
    EXPECT_NEAR(2e3 * round_time(times, rounds) - 25.4, network.star, 0.5);
    const auto found = design_topology(times, 0.05);
    ASSERT_TRUE(found) << found.error().message;
    EXPECT_NEAR(milliseconds_of(*found, "minimum spanning tree"), network.tree, 0.5);
    EXPECT_NEAR(milliseconds_of(*found, "ring, directed"), network.ring, 0.5);
  }
}

TEST(RoundTime, AccountsForSharedResources) {
  NetworkTimes times = flat(8, 1);
  times.nic = 0.5;
  const auto cube = make_topology(family_spec("one-peer-hypercube", 8));
  ASSERT_TRUE(cube);
  std::vector<MixingMatrix> rounds;
  for (Round r = 0; r < 3; ++r) rounds.push_back(read_matrix(**cube, r));
  EXPECT_NEAR(round_time(times, rounds), 1.5, 1e-12);
  // Four payloads share the uplink in the last round.
  for (PeerId i = 4; i < 8; ++i) times.rack[i] = 1;
  connect_racks(times, 1);
  EXPECT_NEAR(round_time(times, rounds), (1.5 + 1.5 + 5) / 3, 1e-12);
  // The uplink limits throughput even if no peer waits for the next payload.
  const auto ring = make_topology(family_spec("ring", 8, {{"directed", {1}}}));
  ASSERT_TRUE(ring);
  EXPECT_NEAR(round_time(times, std::vector{read_matrix(**ring, 0)}), (6 * 1.5 + 2 * 2) / 8, 1e-12);
  connect_racks(times, 4);
  EXPECT_NEAR(round_time(times, std::vector{read_matrix(**ring, 0)}), 4, 1e-12);
  // A straggler never waits, and determines the round time.
  connect_racks(times, 0);
  times.compute[5] = 3;
  EXPECT_NEAR(round_time(times, rounds), 3, 1e-12);
}

TEST(Design, PrefersIntraRackRounds) {
  NetworkTimes times = flat(16, 5e-3);
  times.nic = 1e-3;
  for (PeerId i = 0; i < 16; ++i) times.rack[i] = i % 2;  // racks are not contiguous in rank
  connect_racks(times, 20e-3);
  const auto found = design_topology(times, 0.05);
  ASSERT_TRUE(found) << found.error().message;
  const Candidate& best = found->front();
  EXPECT_NE(best.name.find("inside"), std::string::npos) << best.name;
  const auto family = std::find_if(found->begin(), found->end(), [](const Candidate& one) {
    return one.name.find("inside") == std::string::npos;
  });
  EXPECT_GT(family->noise, 1.1 * best.noise) << family->name;
  const auto yaml = to_yaml(best.spec);
  ASSERT_TRUE(yaml) << yaml.error().message;
  const auto again = parse_topology_yaml(*yaml, "design", ".");
  ASSERT_TRUE(again) << again.error().message;
  EXPECT_EQ(*again, best.spec);
}

TEST(Design, InfersGroupsFromLatencies) {
  // Three sites of four peers, 30 ms from each other.
  NetworkTimes times = flat(12, 5e-3);
  for (std::size_t i = 0; i < 12; ++i)
    for (std::size_t j = 0; j < 12; ++j) times.latency[i * 12 + j] = i / 4 == j / 4 ? 1e-4 : 30e-3;
  const auto found = design_topology(times, 0.05);
  ASSERT_TRUE(found);
  EXPECT_NE(found->front().name.find("inside"), std::string::npos) << found->front().name;
}

TEST(Design, FindsNoGroupsInUniformNetwork) {
  NetworkTimes times = flat(16, 5e-3);
  times.nic = 5e-3;
  const auto found = design_topology(times, 0.05);
  ASSERT_TRUE(found);
  for (const Candidate& one : *found) EXPECT_EQ(one.name.find("inside"), std::string::npos);
  EXPECT_FALSE(design_topology(flat(1, 1), 0.05));
}

}  // namespace
}  // namespace gossamer::design_test
