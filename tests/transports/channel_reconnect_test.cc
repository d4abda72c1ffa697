// Channels over real connections that are reset.
#include "tests/base/reset_connections.h"
#include "tests/transports/channel_backends_fixture.h"
#include "transports/tcp/tcp.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::channel_reconnect_test {
namespace {

constexpr std::size_t kPayloadSize = 300'000;

ChannelsSetup reconnecting(PeerId self) {
  return {.self = self,
          .peers = 2,
          .payload_size_max = kPayloadSize,
          .window = 3,
          .reconnect_timeout = std::chrono::minutes(1)};
}

using ChannelResets = ChannelBackendsFixture;

TEST_P(ChannelResets, DeliversEachPayloadOnceAcrossResets) {
  constexpr std::uint64_t kPayloads = 60, kResetInterval = 13;
  Node a = make(reconnecting(0)), b = make(reconnecting(1));
  connect(a, b);
  std::uint64_t sent[2] = {}, received[2] = {};
  int resets = 0;
  ASSERT_TRUE(until({&a, &b},
                    [&] {
                      for (Node* node : {&a, &b}) {
                        for (const Arrival& arrival : std::exchange(node->events.arrivals, {})) {
                          EXPECT_EQ(arrival.header.round, received[node->id]);
                          EXPECT_EQ(first_difference(arrival.bytes, received[node->id]++), kPayloadSize);
                          node->transport->release(arrival);
                        }
                        while (sent[node->id] < kPayloads && node->transport->has_credit(1 - node->id)) {
                          node->send(sent[node->id]++, kPayloadSize, 1 - node->id);
                          if (node == &a && sent[0] % kResetInterval == 0) resets += reset_connections();
                        }
                      }
                      return received[0] == kPayloads && received[1] == kPayloads && a.transport->drained() &&
                             b.transport->drained();
                    }))
      << "received " << received[0] << " and " << received[1];
  EXPECT_GE(resets, 4);
  for (Node* node : {&a, &b}) {
    EXPECT_TRUE(node->events.gone.empty() && node->events.faults.empty());
    EXPECT_TRUE(node->transport->has_outages());
    for (const Outage& outage : node->transport->take_outages()) EXPECT_TRUE(outage.restored);
  }
}

// No later payload reveals that this one was lost.
TEST_P(ChannelResets, RecoversLastPayload) {
  Node a = make(reconnecting(0)), b = make(reconnecting(1));
  connect(a, b);
  exchange(a, b, 1, 100);
  b.events.clear();
  a.send(2, 100, b.id);
  ASSERT_GT(reset_connections(), 0);
  ASSERT_TRUE(until({&a, &b}, [&] { return a.transport->drained(); }));
  ASSERT_EQ(b.events.arrivals.size(), 1u);
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 2), 100u);
}

TEST_P(ChannelResets, SurvivesResetDuringHandshake) {
  if (GetParam().name.starts_with("ucx") && ucx_version().starts_with("1.13."))
    GTEST_SKIP() << "UCX 1.13 can abort; tests/cuda/releases_test.py runs this test with later versions";
  for (int polls = 0; polls < 8; ++polls) {
    SCOPED_TRACE(polls);
    Node a = make(reconnecting(0)), b = make(reconnecting(1));
    ChannelWorld::introduce_both(a, b);
    must(a.transport->open(b.id, true));
    must(b.transport->open(a.id, true));
    int polled = 0;
    ASSERT_TRUE(wait_until({}, [&] {
      (polled % 2 == 0 ? b : a).poll();
      return ++polled > polls && reset_connections() > 0;
    }));
    ASSERT_NO_FATAL_FAILURE(exchange(a, b, 1, 100));
    ASSERT_NO_FATAL_FAILURE(exchange(b, a, 1, 100));
  }
}

std::vector<Backend> socket_backends() {
  std::vector<Backend> backends = all_backends();
  std::erase_if(backends, [](const Backend& backend) { return !backend.name.ends_with("tcp"); });
  return backends;
}
INSTANTIATE_TEST_SUITE_P(Over, ChannelResets, ::testing::ValuesIn(socket_backends()),
                         [](const auto& info) { return info.param.name; });

// Peer 1 has exited, so every connection to it is refused.
class UnreachablePeer : public ::testing::Test {
 protected:
  void SetUp() override {
    must(transport_.set_peer(1, make_tcp().value()->address(), 1));
    must(transport_.open(1, true));
  }
  bool poll_until_gone(Duration step) {
    return wait_until({}, [&] {
      clock_.advance(step);
      transport_.poll(&events_);
      return !events_.gone.empty();
    });
  }

  ManualClock clock_;
  const std::unique_ptr<Fabric> fabric_ = make_tcp({.use_shared_memory = false}).value();
  Channels transport_{reconnecting(0), *fabric_, clock_};
  TransportEvents events_;
};

TEST_F(UnreachablePeer, IsGoneAfterTimeout) {
  ASSERT_TRUE(poll_until_gone(std::chrono::seconds(1)));
  const std::vector<Outage> outages = transport_.take_outages();
  ASSERT_EQ(outages.size(), 1u);
  EXPECT_FALSE(outages[0].restored);
  EXPECT_GE(outages[0].duration, std::chrono::minutes(1));
  EXPECT_TRUE(outages[0].cause.ends_with("Connection refused")) << outages[0].cause;
}

TEST_F(UnreachablePeer, IsGoneImmediatelyIfDeclaredDead) {
  transport_.stop_reconnecting(1, 1);
  EXPECT_TRUE(poll_until_gone(Duration::zero()));
  EXPECT_FALSE(transport_.has_outages());
}

}  // namespace
}  // namespace gossamer::testing::channel_reconnect_test
