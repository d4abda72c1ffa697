// The asynchronous parameter server: its equations, and its invariant under any order of events.
#include <gtest/gtest.h>

#include "tests/base/saved_state.h"
#include "tests/gossip/free_running.h"
#include "tests/gossip/training.h"

namespace gossamer::parameter_server_async_test {
namespace {

using namespace testing_support;

constexpr PeerId kServer = 0;

NetworkOptions server(std::size_t dimension, CodecId codec = CodecId::none) {
  return {.algorithm = "parameter-server-async", .compression = {.codec = codec}, .dimension = dimension};
}

// Gives all peers the same model, as at the start of a run.
void start_from(Network& network, float value) {
  for (PeerId p = 0; p < network.size(); ++p) {
    std::fill(network.model(p).begin(), network.model(p).end(), value);
    network.mixer(p).start(network.model(p));
  }
}

// Delivers all pushes to the server, then updates all workers.
void flush(Network& network) {
  for (int i = 0; i < 3; ++i) {
    const auto done = network.round();
    ASSERT_TRUE(done) << done.error().message;
  }
}

TEST(AsyncServer, MatchesEquations) {
  const auto topology = graph("star", 3);
  Network network(*topology, server(1));
  start_from(network, 10);
  network.engine(kServer).publish(network.model(kServer), 0);

  network.model(1)[0] += 3;
  network.engine(1).publish(network.model(1), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(kServer)[0], 11) << "a third of the push";
  EXPECT_EQ(network.model(1)[0], 11) << "the worker has the server's model";
  EXPECT_EQ(network.model(2)[0], 10) << "and no other peer moves";

  network.model(1)[0] += 6;
  network.engine(1).publish(network.model(1), 0);
  network.model(1)[0] += 0.75f;  // a local step during the exchange
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(kServer)[0], 13);
  EXPECT_EQ(network.model(1)[0], 13.75f) << "the server's model and the step that it has not seen";

  network.model(2)[0] -= 3;  // computed on a model that is two pushes stale
  network.engine(2).publish(network.model(2), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(kServer)[0], 12);
  EXPECT_EQ(network.model(2)[0], 12);

  network.engine(1).publish(network.model(1), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(1)[0], 12.25f) << "the concurrent step is pushed exactly once";

  network.model(kServer)[0] += 9;
  network.engine(kServer).publish(network.model(kServer), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(kServer)[0], 15.25f) << "the server's own step counts like a worker's";
}

struct Star {
  std::size_t peers;
  std::vector<unsigned> slowdown;
};

class AsyncServers : public ::testing::TestWithParam<Star> {};
INSTANTIATE_TEST_SUITE_P(, AsyncServers,
                         ::testing::Values(Star{2, {1, 1}}, Star{6, {1, 1, 1, 1, 1, 1}},
                                           Star{6, {1, 20, 1, 1, 3, 1}}, Star{5, {20, 1, 1, 1, 1}}),
                         [](const auto& info) { return "Case" + std::to_string(info.index); });

// z = start + 1/n sum of all steps: each step counts once, also with slow peers.
TEST_P(AsyncServers, AppliesEveryStepOnce) {
  const auto topology = graph("star", GetParam().peers);
  Network network(*topology, server(3));
  start_from(network, 1);
  const Outcome outcome = run_free(network, 3000, 1e-3, GetParam().slowdown, 11);
  EXPECT_GT(std::abs(outcome.expected[0] - 1), 1) << "the steps must move the model";
  flush(network);
  for (PeerId p = 0; p < network.size(); ++p)
    for (std::size_t i = 0; i < 3; ++i)
      EXPECT_NEAR(network.model(p)[i], outcome.expected[i], 1e-4 * std::abs(outcome.expected[i]))
          << "peer " << p;
}

// Each push compensates for earlier rounding errors, and rounded replies do not affect pushes.
TEST(AsyncServer, RoundingCodecLosesNoStep) {
  const auto topology = graph("star", 6);
  Network network(*topology, server(20, CodecId::bf16));
  start_from(network, 1);
  const Outcome outcome = run_free(network, 2000, 1e-3, std::vector<unsigned>(6, 1), 12);
  flush(network);
  for (std::size_t i = 0; i < 20; ++i)
    EXPECT_NEAR(network.model(kServer)[i], outcome.expected[i], 1e-4 * std::abs(outcome.expected[i]));
  for (std::size_t i = 0; i < 20; ++i)
    EXPECT_NEAR(network.model(1)[i], outcome.expected[i], std::ldexp(std::abs(outcome.expected[i]), -8))
        << "workers match up to bf16 precision";
}

// Peers that step equally often reach the optimum of the average loss.
TEST(AsyncServer, ReachesGlobalOptimum) {
  const auto topology = graph("star", 6);
  Network network(*topology, server(4));
  start_from(network, 0);
  train(network, 400, 0.02);
  EXPECT_LT(largest_error(network), 0.05);
}

// Joining peers do not share an initial model, so they fetch the server's first.
TEST(AsyncServer, JoiningPeerAdoptsServerModel) {
  const auto topology = graph("star", 3);
  Network network(*topology, server(2));
  network.model(kServer) = {5, 6};
  network.model(1) = {-50, 70};
  network.model(2) = {9, 9};
  flush(network);
  for (PeerId p = 0; p < 3; ++p) EXPECT_EQ(network.model(p), (std::vector<float>{5, 6})) << "peer " << p;
}

TEST(AsyncServer, RescalesWhenWorkerLeaves) {
  const auto topology = graph("star", 4);
  Network network(*topology, server(1));
  start_from(network, 0);
  flush(network);
  for (PeerId p = 0; p < 3; ++p)
    network.engine(p).install({.number = 1, .first_round = 0, .incarnations = {1, 1, 1, 0}});
  network.model(1)[0] += 3;
  network.engine(1).publish(network.model(1), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(kServer)[0], 1);
  EXPECT_EQ(network.model(1)[0], 1);
}

TEST(AsyncServer, SavesAndLoadsState) {
  const auto topology = graph("star", 3);
  Network network(*topology, server(2)), other(*topology, server(2));
  start_from(network, 1);
  network.model(1)[0] += 3;
  flush(network);
  const SavedState saved(network.mixer(1));
  const StateReader reader = saved.reader();
  ASSERT_TRUE(other.mixer(1).load(reader));
  EXPECT_EQ(SavedState(other.mixer(1)).bytes(), saved.bytes());
  const StateReader cut = saved.truncated().back();
  EXPECT_FALSE(other.mixer(1).load(cut));
}

TEST(AsyncServer, UnsupportedGraphsAreRejected) {
  EXPECT_NE(rejection("parameter-server-async", *graph("ring", 4)).find("family: star"), std::string::npos);
  // A star around peer 1.
  const TopologySpec around{.peers = 4, .schedule = {{.edges = {{1, 0}, {1, 2}, {1, 3}}}}};
  const auto star = make_topology(around);
  ASSERT_TRUE(star) << star.error().message;
  EXPECT_EQ(rejection("parameter-server-async", **star), "");
}

TEST(AsyncServer, ReportsServerRank) {
  const TopologySpec around{.peers = 4, .schedule = {{.edges = {{1, 0}, {1, 2}, {1, 3}}}}};
  const auto star = make_topology(around).value();
  Network network(*star, server(1));
  for (PeerId p = 0; p < 4; ++p) EXPECT_EQ(network.mixer(p).traits().server, 1u);
}

// The server accepts only pushes from workers, and workers accept only replies from the server.
TEST(AsyncServer, RejectsUnexpectedPayloads) {
  const auto topology = graph("star", 3);
  Network network(*topology, server(1));
  start_from(network, 0);
  Stream stream;
  std::vector<std::byte> bytes(network.mixer(1).payload_capacity());
  const std::vector<float> snapshot = {1};
  const RoundInfo info{.self = 1, .peers = 3};
  const Plan push = network.mixer(1).begin(stream, info, snapshot);
  ASSERT_EQ(push.send.size(), 1u);
  const auto encoded = network.mixer(1).encode(stream, info, push.send[0], bytes);
  ASSERT_TRUE(encoded);
  Arrival arrival{.from = 1, .header = {}, .bytes = std::span(bytes).first(encoded->used)};
  arrival.header.codec = static_cast<std::uint8_t>(encoded->codec);
  arrival.header.count = encoded->count;
  network.mixer(kServer).begin(stream, {.self = kServer, .peers = 3}, snapshot);
  EXPECT_FALSE(network.mixer(2).arrived(stream, info, {&arrival, 1})) << "a push to a worker";
  arrival.header.kind = 1;
  EXPECT_FALSE(network.mixer(2).arrived(stream, info, {&arrival, 1})) << "a reply from a worker";
  EXPECT_FALSE(network.mixer(kServer).arrived(stream, info, {&arrival, 1})) << "a reply to the server";
  arrival.header.kind = 0;
  EXPECT_TRUE(network.mixer(kServer).arrived(stream, info, {&arrival, 1}));
  EXPECT_FALSE(network.mixer(kServer).arrived(stream, info, {&arrival, 1}))
      << "a second push before the first gets its reply";
}

}  // namespace
}  // namespace gossamer::parameter_server_async_test
