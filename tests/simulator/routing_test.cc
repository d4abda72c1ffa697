// Tests routed networks and Slurm topologies against hand-computed routes and times.
#include "simulator/routing.h"

#include <gtest/gtest.h>

#include <fstream>

#include "simulator/slurm_topology.h"
#include "tests/base/temp_dir.h"
#include "tests/simulator/runs.h"
#include "topologies/analysis/design.h"
#include "topologies/topology_file.h"

namespace gossamer::sim::routing_test {
namespace {

NetworkOptions line_network(std::size_t peers, const std::string& link) {
  std::string yaml = "compute: 5 ms\nlinks:\n";
  for (std::size_t i = 1; i < peers; ++i)
    yaml += "  - {from: " + std::to_string(i - 1) + ", to: " + std::to_string(i) + ", " + link + "}\n";
  return parse_network(yaml, "line.yaml").value();
}

TEST(Routing, UsesDirectLinkOrLowestLatencyPath) {
  const NetworkOptions network =
      parse_network(
          "links: [{from: 0, to: 1, latency: 1 ms, loss: 0.5}, {from: 1, to: 2, latency: 2 ms},"
          " {from: 2, to: 3, latency: 4 ms, loss: 0.5}, {from: 0, to: 2, latency: 50 ms},"
          " {from: 3, to: 0, latency: 1 ms, both_ways: false}]",
          "net")
          .value();
  Router router(network, 4);
  EXPECT_EQ(router.route(0, 3)->mean_latency(), std::chrono::milliseconds(7));
  EXPECT_EQ(router.route(0, 3)->loss, 0.75);
  EXPECT_EQ(router.route(3, 1)->mean_latency(), std::chrono::milliseconds(2));
  EXPECT_EQ(router.route(0, 2)->mean_latency(), std::chrono::milliseconds(50));
}

TEST(Routing, AppliesWhenUnlistedPairsAreUndefined) {
  const std::string latency = "links: [{from: 0, to: 1, latency: 9 ms}]\n",
                    bandwidth = "links: [{from: 0, to: 1, bandwidth: 1 MB/s}]\n";
  for (const std::string& yaml :
       {latency, bandwidth + "latency: 1 ms", latency + "latency: 1 ms\nrouted: true"}) {
    const auto valid = validate(parse_network(yaml, "net").value(), {}, 3);
    ASSERT_FALSE(valid) << yaml;
    EXPECT_NE(valid.error().message.find("no path from peer 1 to peer 2"), std::string::npos);
  }
  for (const std::string& yaml :
       {latency + "latency: 1 ms", latency + "routed: false", bandwidth + "bandwidth: 1 GB/s"})
    EXPECT_TRUE(validate(parse_network(yaml, "net").value(), {}, 3)) << yaml;
  EXPECT_FALSE(parse_network("routed: true\nracks: [{peers: 0-1}]", "net"));
}

TEST(Routing, DesignUsesOnlyListedLinks) {
  std::map<std::string, double> times;
  const auto candidates = design_topology(network_times(line_network(8, "latency: 20 ms"), 8, 4000), 0.05);
  for (const Candidate& candidate : candidates.value()) {
    EXPECT_GE(candidate.step_time, 0.025 - 1e-9) << candidate.name;
    times[candidate.name] = candidate.step_time;
  }
  EXPECT_NEAR(times.at("path"), 0.005 + 0.02, 1e-9);
  EXPECT_NEAR(times.at("complete"), 0.005 + 7 * 0.02, 1e-9);
}

// In a complete graph on a line of four peers, the longest route has three hops, and the middle link carries
// four payloads in each direction.
TEST(Routing, AddsLatenciesAndSharesBandwidth) {
  const auto complete = make_topology(family_spec("complete", 4)).value();
  for (const auto& [link, expected] : {std::pair{"latency: 20 ms", 0.065}, {"bandwidth: 4 MB/s", 4.005}}) {
    NetworkOptions network = line_network(4, link);
    network.parameters = 1e6;
    EXPECT_NEAR(round_time(network_times(network, 4, 4e6), std::vector{read_matrix(*complete, 0)}), expected,
                1e-3);
    const auto simulated = [&](std::uint64_t steps) {
      const RunConfig run = testing_support::small_run("d-psgd", "complete", 4, steps);
      return testing_support::must_simulate({.run = run, .network = network}).seconds;
    };
    EXPECT_NEAR((simulated(40) - simulated(10)) / 30, expected, 0.03 * expected) << link;
  }
}

class SlurmNetwork : public testing::Test {
 protected:
  Result<NetworkOptions> load(const std::string& options) {
    std::ofstream(directory_ / "topology.conf")
        << "# Two pods. The first has redundant spines.\n"
           "SwitchName=core Level=2 Nodes=n[01-06] Switches=spine[0-2]\n"
           "SwitchName=spine0 Switches=leaf[0-1]\n"
           "SwitchName=spine1 Switches=leaf[0-1]\n"
           "SwitchName=spine2 Switches=leaf2\n"
           "switchname=leaf0 NODES=n[01-02] LinkSpeed=100  # comment\r\n"
           "SwitchName=leaf1 Nodes=n03,\\\nn04\n"
           "SwitchName=leaf2 Nodes=n[05,06]";
    std::ofstream(directory_ / "net.yaml") << "slurm: {file: topology.conf, " << options << "}";
    return load_network(directory_ / "net.yaml");
  }
  test::TempDir directory_;
};

TEST_F(SlurmNetwork, RoutesThroughLowestCommonSwitch) {
  const auto network = load("uplink: [2 MB/s, 1 MB/s]");
  ASSERT_TRUE(network) << network.error().message;
  Router router(*network, 6);
  const auto bandwidths = [&](PeerId to) {
    std::vector<double> result;
    const Route route = router.route(0, to).value();
    for (const std::size_t hop : route.shared) result.push_back(router.shared_bandwidths()[hop]);
    return result;
  };
  EXPECT_TRUE(bandwidths(1).empty());
  EXPECT_EQ(bandwidths(3), (std::vector{2e6, 2e6}));
  EXPECT_EQ(bandwidths(5), (std::vector{2e6, 1e6, 1e6, 2e6}));
}

TEST_F(SlurmNetwork, AssignsRanksInNodeListOrder) {
  const auto network = load("uplink: 1 MB/s, nodes: 'n04,n[02-03]', peers_per_node: 2");
  ASSERT_TRUE(network) << network.error().message;
  ASSERT_EQ(network->racks.size(), 2u);
  EXPECT_EQ(network->racks[0].peers, (std::vector<PeerId>{2, 3}));
  EXPECT_EQ(network->racks[1].peers, (std::vector<PeerId>{0, 1, 4, 5}));
  std::vector<std::string> hosts;
  for (const PeerSpec& peer : network->members) hosts.push_back(peer.host);
  EXPECT_EQ(hosts, (std::vector<std::string>{"n04", "n04", "n02", "n02", "n03", "n03"}));
  for (const std::size_t peers : {5, 6, 7}) EXPECT_EQ(validate(*network, {}, peers).has_value(), peers == 6);
}

TEST_F(SlurmNetwork, IgnoresAggregatedAndEmptyBlocks) {
  const auto blocks = parse_slurm_topology(
      "BlockName=absent\n"
      "BlockName=\n"
      "BlockName=a BlockIndex=0 Nodes=n[1-2] BlockSize=2\n"
      "BlockName=b BlockIndex=1 Nodes=n[3-4] BlockSize=2\n"
      "AggregatedBlock=a,b BlockIndex=2 Nodes=n[1-4] BlockSize=4\n",
      "f", "", 1);
  ASSERT_TRUE(blocks) << blocks.error().message;
  ASSERT_EQ(blocks->size(), 2u);
  EXPECT_EQ(blocks->back().peers, (std::vector<PeerId>{2, 3}));
}

constexpr const char* kSeveralTopologies = R"(%YAML 1.1
---
- topology: cpus
  cluster_default: false
  flat: true
  tree: {}
- topology: fabric
  cluster_default: true
  block: {}
  flat: false
  tree:
    switches:
      - switch: top
        children: a,b,spare
        nodes: ''
      - switch: a
        nodes: n[1-3]
      - switch: b
        nodes: n4
      - switch: spare
- topology: racks
  block:
    block_sizes: [2, 4]
    blocks:
      - {block: a, nodes: "n[1-2]"}
      - {block: b, nodes: "n[3-4]"}
- topology: loops
  ring: {rings: [{ring: a, nodes: "n1,n3"}, {ring: b, nodes: "n2,n4"}]}
- topology: cubes
  torus3d:
    toruses:
      - {name: a, dims: {x: 1, y: 1, z: 1}, nodes: n1}
      - {name: b, regions: [{anchor: {x: 0}, nodes: n2}, {nodes: "n[3-4]"}]}
...
)";

TEST_F(SlurmNetwork, ReadsEveryFormat) {
  using Switches = std::vector<std::vector<PeerId>>;
  const Switches tree = {{0, 1, 2}, {3}, {0, 1, 2, 3}};
  std::ofstream(directory_ / "leaves.conf") << "SwitchName = a Nodes= n[1-3]\nSwitchName=b Nodes=\"n4\"\n";
  const struct {
    const char* text;
    const char* topology;
    Switches expected;
  } cases[] = {
      {kSeveralTopologies, "", tree},
      {kSeveralTopologies, "cpus", {{0, 1, 2, 3}}},
      {kSeveralTopologies, "racks", {{0, 1}, {2, 3}}},
      {kSeveralTopologies, "loops", {{0, 2}, {1, 3}}},
      {kSeveralTopologies, "cubes", {{0}, {1, 2, 3}}},
      {"Include leaves.conf\nSwitchName=c Level=0 Nodes=(null)\nSwitchName=top Switches=a,b,c", "", tree},
      {"Include leaves.conf\nSwitchName=miswired Switches=a\nSwitchName=top Switches=a,b", "", tree},
      {"RingName=a Nodes=n[1-2]\nRingName=b Nodes=n[3-4]", "", {{0, 1}, {2, 3}}},
  };
  for (const auto& [text, topology, expected] : cases) {
    const auto switches = parse_slurm_topology(text, directory_ / "f", "n[1-4]", 1, topology);
    ASSERT_TRUE(switches) << switches.error().message;
    Switches found;
    for (const SlurmSwitch& each : *switches) found.push_back(each.peers);
    EXPECT_EQ(found, expected) << text << topology;
  }
}

TEST_F(SlurmNetwork, RejectsInvalidInput) {
  const auto expect_error = [](const auto& result, const char* expected) {
    ASSERT_FALSE(result) << expected;
    EXPECT_NE(result.error().message.find(expected), std::string::npos) << result.error().message;
  };
  expect_error(load("nodes: n01"), "uplink");
  expect_error(load("uplink: 1 MB/s"), "no bandwidth for switch level 1");
  expect_error(load("uplink: 1 MB/s, nodes: n07"), "node n07 is not connected");
  expect_error(load_network(directory_ / "topology.conf"), "has no bandwidths");
  expect_error(load_topology(directory_ / "topology.conf"), "topology design --network");
  expect_error(load("uplink: 1 MB/s, topology: fabric"), "remove slurm.topology");
  expect_error(parse_slurm_topology(kSeveralTopologies, "f", "", 1, "gpus"), "one of: cpus, fabric, racks");
  expect_error(parse_slurm_topology(kSeveralTopologies, "f", "", 1, "cpus"), "set slurm.nodes");
  std::ofstream(directory_ / "topology.yaml") << kSeveralTopologies;
  expect_error(load_network(directory_ / "topology.yaml"), "has no bandwidths");
  std::ofstream(directory_ / "loop.conf") << "Include loop.conf";
  expect_error(parse_slurm_topology("Include loop.conf", directory_ / "f", "", 1), "form a cycle");
  std::ofstream(directory_ / "map.gml") << "graph [ ]";
  expect_error(load_network(directory_ / "map.gml"), "not a network");
  const std::pair<const char*, const char*> cases[] = {
      {"", "found no nodes"},
      {"\nSwitchName=a Node=n1", "f:2: unexpected `Node=n1`"},
      {"Nodes=n1", "needs SwitchName="},
      {"SwitchName=a Nodes=n[3-1]", "invalid host list"},
      {"SwitchName=a Nodes=n1\nSwitchName=a Nodes=n2", "f:2: switch a is defined twice"},
      {"SwitchName=a Nodes=n1\nSwitchName=b Switches=a,b", "cycle"},
      {"SwitchName=a Nodes=n[1-2]\nSwitchName=b Nodes=n[2-3]",
       "partially overlaps another leaf switch, at node n2"},
      {"SwitchName=a Nodes=n1\nSwitchName=b Nodes=n2", "no switch in common"}};
  for (const auto& [text, expected] : cases) expect_error(parse_slurm_topology(text, "f", "", 1), expected);
}

}  // namespace
}  // namespace gossamer::sim::routing_test
