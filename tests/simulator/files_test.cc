// Round trips and error locations for network and faults files.
#include <gtest/gtest.h>

#include "simulator/network_options.h"
#include "tests/simulator/network_yaml.h"

namespace gossamer::sim::files_test {
namespace {

TEST(Files, NetworkRoundTrips) {
  constexpr std::string_view kText =
      "latency: {uniform: [10 us, 50 us]}\nbandwidth: 125 MB\nnic_bandwidth: 1 GB\nin_order: "
      "false\nputs_in_flight: 3\n"
      "resend_after: 20 ms\ncontrol: {exponential: 3 ms, least: 1 ms}\ncompute: {lognormal: 10 ms, sigma: "
      "0.25}\nclocks: {offset: 2 s, drift: 2e-5}\n"
      "stragglers: [{peer: 1, factor: 2.5}]\nracks: [{peers: 0-2, uplink: 1 Gbit/s}, {peers: '3, 5-6', "
      "latency: 2 ms}]\nlinks: [{from: 0, to: 1, both_ways: false, latency: "
      "{exponential: 1 ms, least: 5 us}, loss: 0.5}]\nemulated_model: {parameters: 25.6 M}\n";
  const auto network = parse_network(kText, "net.yaml");
  ASSERT_TRUE(network) << network.error().message;
  EXPECT_EQ(network->latency.kind, Delay::Kind::uniform);
  EXPECT_EQ(network->latency.spread, std::chrono::microseconds(50));
  EXPECT_EQ(network->bandwidth, 125e6);
  EXPECT_EQ(network->racks.at(0).uplink, 125e6);
  EXPECT_EQ(network->racks.at(1).peers, (std::vector<PeerId>{3, 5, 6}));
  EXPECT_EQ(network->rack_of(5), 1u);
  EXPECT_EQ(network->rack_of(4), 2u);
  EXPECT_EQ(network->links.at(0).latency->base, std::chrono::microseconds(5));
  EXPECT_EQ(network->links.at(0).loss, 0.5);
  ASSERT_TRUE(network->control);
  EXPECT_EQ(network->control->spread, std::chrono::milliseconds(3));
  EXPECT_FALSE(network->links.at(0).both_ways);
  EXPECT_EQ(network->parameters, 25.6e6);
  EXPECT_EQ(parse_network("emulated_model: {compute: 100 ms}", "net")->compute.base,
            std::chrono::milliseconds(100));
  EXPECT_NE(parse_network("compute: 1 ms\nemulated_model: {compute: 100 ms}", "net")
                .error()
                .message.find("keep one"),
            std::string::npos);
  const auto again = parse_network(to_yaml(*network), "again");
  ASSERT_TRUE(again) << again.error().message;
  EXPECT_EQ(to_yaml(*again), to_yaml(*network));
  EXPECT_EQ(to_yaml(parse_network("", "empty").value()), to_yaml(NetworkOptions{}));
}

TEST(Files, NetworkMayNameItsPeers) {
  const std::string peers = "peers: [{name: vm}, {name: box}, {name: pc}]\n";
  const auto network = parse_network(peers +
                                         "links: [{from: pc, to: 1}]\nracks: [{peers: [box, vm]}]\n"
                                         "stragglers: [{peer: pc, factor: 2}]",
                                     "net");
  ASSERT_TRUE(network) << network.error().message;
  EXPECT_EQ(network->links.at(0).from, 2u);
  EXPECT_EQ(network->links.at(0).to, 1u);
  EXPECT_EQ(network->racks.at(0).peers, (std::vector<PeerId>{1, 0}));
  EXPECT_EQ(network->stragglers.at(0).peer, 2u);
  const auto misspelled = parse_network(peers + "links: [{from: vm, to: bux}]", "net");
  ASSERT_FALSE(misspelled);
  EXPECT_NE(misspelled.error().message.find("bux is not listed"), std::string::npos);
}

TEST(Files, FaultsRoundTrip) {
  constexpr std::string_view kText =
      "loss: 0.1\nduplicate: 0.2\nreorder: 0.3\nreorder_delay: 7 ms\nrefuse: 0.05\nrepair: false\n"
      "partitions: [{from: 1 s, until: 2 s, peers: [0, 2], one_way: true}]\npauses: [{peer: 1, at: 1 s, "
      "length: 500 ms, restart_after: 2 s}, {every: 3 s, length: 10 ms}]\n"
      "crashes: [{peer: 0, at: 3 s, noticed_after: never}, {peer: 1, at: 4 s, restart_after: 70 ms}]\n";
  const auto faults = parse_faults(kText, "faults.yaml");
  ASSERT_TRUE(faults) << faults.error().message;
  EXPECT_EQ(faults->partitions.at(0).peers, (std::vector<PeerId>{0, 2}));
  EXPECT_FALSE(faults->crashes.at(0).noticed_after);
  EXPECT_EQ(faults->crashes.at(1).noticed_after, std::chrono::milliseconds(10));
  EXPECT_EQ(faults->pauses.at(0).restart_after, std::chrono::seconds(2));
  EXPECT_FALSE(faults->pauses.at(1).peer) << "all peers";
  EXPECT_EQ(faults->pauses.at(1).every, std::chrono::seconds(3));
  EXPECT_FALSE(faults->crashes.at(0).restart_after);
  EXPECT_EQ(faults->crashes.at(1).restart_after, std::chrono::milliseconds(70));
  const auto again = parse_faults(to_yaml(*faults), "again");
  ASSERT_TRUE(again) << again.error().message;
  EXPECT_EQ(to_yaml(*again), to_yaml(*faults));
  EXPECT_EQ(to_yaml(parse_faults("", "empty").value()), to_yaml(FaultPlan{}));
}

TEST(Files, ErrorsIncludeLocation) {
  for (const auto& [text, expected] : {std::pair{"latency: {uniform: [50 us, 10 us]}", "swap"},
                                       {"latency: {normal: 1 s}", "normal: unknown key; known: uniform"},
                                       {"latency: {sigma: 1}", "no distribution"},
                                       {"latensy: 1 s", "latency"},
                                       {"bandwidth: fast Gbit/s", "1 Gbit/s"},
                                       {"emulated_model: {parameters: 25 Q}", "25.6 M"},
                                       {"racks: [{peers: 3-1}]", "0-7"},
                                       {"racks: [{peers: 0-3}, {peers: [3, 4]}]", "another rack"},
                                       {"latency: {uniform: [1 s]}", "two durations"}}) {
    const auto rejected = parse_network(text, "net.yaml");
    ASSERT_FALSE(rejected) << text;
    EXPECT_NE(rejected.error().message.find(expected), std::string::npos) << rejected.error().message;
    EXPECT_EQ(rejected.error().message.find("net.yaml:1:"), 0u) << rejected.error().message;
  }
  for (const auto& [text, expected] : {std::pair{"loss: 1", "0.9"},
                                       {"partitions: [{until: 1 s}]", "peers: required key is missing"},
                                       {"partitions: [{until: 1 s, peers: []}]", "no peers"},
                                       {"pauses: [{at: 1 s, length: 1 s}]", "peer"},
                                       {"pauses: [{at: 1 s, every: 2 s, length: 1 s}]", "keep one"},
                                       {"partitions: [{from: 2 s, until: 1 s, peers: [0]}]", "later"}}) {
    const auto rejected = parse_faults(text, "faults.yaml");
    ASSERT_FALSE(rejected) << text;
    EXPECT_NE(rejected.error().message.find(expected), std::string::npos) << rejected.error().message;
  }
}

}  // namespace
}  // namespace gossamer::sim::files_test
