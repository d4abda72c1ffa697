// Channel conformance tests for every backend, in host and device memory.
#include <array>
#include <atomic>
#include <random>
#include <thread>

#include "tests/transports/channel_backends_fixture.h"

namespace gossamer::testing::channel_backends_test {
namespace {

class ChannelBackends : public ChannelBackendsFixture {
 protected:
  // Sends payloads of random sizes in both directions concurrently, until all are acknowledged.
  void stream(Node (&nodes)[2], std::uint64_t payloads, std::size_t size_max) {
    std::uint64_t sent[2] = {}, received[2] = {}, delivered[2] = {};
    std::mt19937 random(3);
    EXPECT_TRUE(until(
        {&nodes[0], &nodes[1]},
        [&] {
          for (PeerId id : {0u, 1u}) {
            Node& node = nodes[id];
            while (sent[id] < payloads && node.transport->has_credit(1 - id))
              node.send(++sent[id], random() % 10 == 0 ? size_max - random() % 100 : random() % 3000, 1 - id);
            for (const Arrival& arrival : node.events.arrivals) {
              EXPECT_EQ(arrival.header.sequence, ++received[id]);
              EXPECT_EQ(arrival.bytes.device(), GetParam().device.get())
                  << "the payload is not in the backend's memory";
              EXPECT_EQ(first_difference(arrival.bytes, received[id]), arrival.bytes.size());
              node.transport->release(arrival);
            }
            for (const Delivery& delivery : node.events.deliveries)
              EXPECT_EQ(delivery.sequence, ++delivered[id]);
            for (const Fault& fault : node.events.faults) ADD_FAILURE() << fault.error.message;
            node.events.clear();
          }
          return delivered[0] == payloads && delivered[1] == payloads && nodes[0].transport->drained() &&
                 nodes[1].transport->drained();
        }))
        << "received: " << received[0] << " and " << received[1];
    EXPECT_EQ(received[0], payloads);
    EXPECT_EQ(received[1], payloads);
  }
};

TEST_P(ChannelBackends, DeliversInOrderInBothDirections) {
  constexpr std::size_t kSizeMax = 300'000;  // large enough for one-sided writes
  Node nodes[2] = {make(setup(0, kSizeMax)), make(setup(1, kSizeMax))};
  ChannelWorld::introduce_both(nodes[0], nodes[1]);
  for (PeerId id : {0u, 1u}) ASSERT_TRUE(nodes[id].transport->open(1 - id, true));
  stream(nodes, 300, kSizeMax);
}

// On an unreliable fabric, puts and notifications may be lost, repeated, reordered, delayed or rejected.
TEST_P(ChannelBackends, RetransmitsLostPayloads) {
  constexpr std::size_t kSizeMax = 30'000;
  FaultyFabric* faulty[2] = {};
  Node nodes[2];
  for (PeerId id : {0u, 1u}) {
    ChannelsSetup lossy = setup(id, kSizeMax);
    lossy.resend_after = std::chrono::milliseconds(5);
    const FaultOptions faults{.seed = 20 + id,
                              .reject = .1,
                              .delay_completion = .1,
                              .delay_notification = .1,
                              .reorder = .3,
                              .drop_put = .05,
                              .drop_notification = .05,
                              .duplicate_notification = .1};
    nodes[id] = make(lossy, [&](std::unique_ptr<Fabric> inner) {
      auto made = std::make_unique<FaultyFabric>(std::move(inner), faults);
      faulty[id] = made.get();
      return made;
    });
  }
  ChannelWorld::introduce_both(nodes[0], nodes[1]);
  for (PeerId id : {0u, 1u}) ASSERT_TRUE(nodes[id].transport->open(1 - id, true));
  stream(nodes, 100, kSizeMax);
  for (PeerId id : {0u, 1u})
    EXPECT_TRUE(faulty[id]->counts().dropped > 0 && faulty[id]->counts().duplicated > 0);
}

TEST_P(ChannelBackends, ReturnsCreditsInOrder) {
  Node a = make(setup(0, 5000)), b = make(setup(1, 5000));
  connect(a, b);
  for (std::uint64_t i = 1; i <= 3; ++i) {
    ASSERT_TRUE(a.transport->has_credit(1)) << i;
    a.send(i, 5000 - i, 1);
  }
  EXPECT_FALSE(a.transport->has_credit(1));
  ASSERT_TRUE(until({&a, &b}, [&] { return b.events.arrivals.size() == 3; }));
  const auto arrivals = b.events.arrivals;
  b.transport->release(arrivals[2]);
  b.transport->release(arrivals[1]);
  wait({&a, &b});
  EXPECT_FALSE(a.transport->has_credit(1)) << "credits return only after payload 1 is released";
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 4999u);
  b.transport->release(arrivals[0]);
  EXPECT_TRUE(until({&a, &b}, [&] { return a.transport->has_credit(1) && a.events.deliveries.size() == 3; }));
}

TEST_P(ChannelBackends, ReturnsMulticastBufferOnce) {
  constexpr std::size_t kPeers = 4;
  const std::array<PeerId, 3> others{1, 2, 3};
  std::vector<Node> nodes;
  for (PeerId id = 0; id < kPeers; ++id) {
    ChannelsSetup one = setup(id, 70'000, kPeers);
    one.send_buffers_max = 1;
    one.zero_copy_min_bytes = kZeroCopyDisabled;  // zero-copy would pin the buffer until release
    nodes.push_back(make(one));
  }
  std::vector<Node*> all;
  for (Node& node : nodes) all.push_back(&node);
  for (const PeerId id : others) connect(nodes[0], nodes[id]);
  for (std::uint64_t round = 1; round <= 5; ++round) {
    SendBuffer buffer;
    ASSERT_TRUE(until(all, [&] {
      const auto leased = nodes[0].transport->lease();
      if (leased)
        buffer = *leased;
      else
        EXPECT_EQ(leased.error().code, Errc::would_block);
      return leased.has_value();
    }));
    EXPECT_EQ(buffer.bytes.device(), GetParam().device.get());
    EXPECT_EQ(buffer.bytes.size(), 70'000u);
    EXPECT_FALSE(nodes[0].transport->lease()) << "the buffer is in the pool twice";
    ASSERT_TRUE(until(all, [&] {
      return std::ranges::all_of(others, [&](PeerId id) { return nodes[0].transport->has_credit(id); });
    }));
    fill(buffer.bytes, round);
    PayloadHeader header;
    header.round = round;
    header.used = 70'000;
    nodes[0].transport->send(buffer, header, std::span(others).first(2), false);
    // Wait until the first two receivers have the payload.
    ASSERT_TRUE(
        until(all, [&] { return !nodes[1].events.arrivals.empty() && !nodes[2].events.arrivals.empty(); }));
    nodes[0].poll();
    EXPECT_FALSE(nodes[0].transport->lease()) << "returned before the last receiver";
    nodes[0].transport->send(buffer, header, std::span(others).subspan(2), true);
    ASSERT_TRUE(until(all, [&] {
      return std::ranges::all_of(others, [&](PeerId id) { return nodes[id].events.arrivals.size() == 1; });
    }));
    for (const PeerId id : others) {
      EXPECT_EQ(first_difference(nodes[id].events.arrivals[0].bytes, round), 70'000u);
      nodes[id].transport->release(nodes[id].events.arrivals[0]);
      nodes[id].events.clear();
    }
  }
}

// The peer shuts down with payloads in flight; each must be reported once.
TEST_P(ChannelBackends, FailsPendingSendsWhenPeerLeaves) {
  Node a = make(setup(0, 100'000)), b = make(setup(1, 100'000));
  ChannelWorld::introduce_both(a, b);
  ASSERT_TRUE(a.transport->open(1, false));
  ASSERT_TRUE(b.transport->open(0, true));
  ASSERT_TRUE(until({&a, &b}, [&] { return a.transport->has_credit(1); }));
  for (std::uint64_t i = 1; i <= 3; ++i) a.send(i, 100'000, 1);
  b.transport.reset();
  b.fabric.reset();
  EXPECT_TRUE(until({&a}, [&] { return !a.events.gone.empty() && a.transport->drained(); }));
  EXPECT_EQ(a.events.gone, std::vector<PeerId>{1});
  ASSERT_EQ(a.events.deliveries.size(), 3u);
  for (const Delivery& delivery : a.events.deliveries) EXPECT_EQ(delivery.status, Errc::peer_gone);
}

TEST_P(ChannelBackends, KeepsArrivalsAfterSenderDies) {
  Node a = make(setup(0, 100'000)), b = make(setup(1, 100'000));
  connect(a, b);
  b.send(1, 100'000, 0);
  b.send(2, 70'000, 0);
  ASSERT_TRUE(until({&a, &b}, [&] { return a.events.arrivals.size() == 2; }));
  const auto arrivals = a.events.arrivals;
  b.send(3, 99'000, 0);  // may still be arriving in the dropped mailbox
  a.transport->drop_peer(1);
  wait({&a, &b});
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 100'000u);
  b.transport.reset();
  b.fabric.reset();
  wait({&a});
  EXPECT_EQ(first_difference(arrivals[1].bytes, 2), 70'000u);
  a.transport->release(arrivals[1]);
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 100'000u) << "only the other payload was released";
  a.transport->release(arrivals[0]);
}

TEST_P(ChannelBackends, RestartsSequenceForNewIncarnation) {
  Node a = make(setup(0, 50'000)), b = make(setup(1, 50'000));
  connect(a, b);
  b.send(1, 40'000, 0);
  ASSERT_TRUE(until({&a, &b}, [&] { return a.events.arrivals.size() == 1; }));
  const Arrival old = a.events.arrivals[0];
  a.events.clear();
  ChannelsSetup again = setup(1, 50'000);
  again.incarnation = 5;
  // Node a ignores hellos until it knows the new address, so retransmit quickly.
  again.resend_after = std::chrono::milliseconds(20);
  Node second = make(again);
  ChannelWorld::introduce(second, a);
  must(second.transport->open(0, true));
  ASSERT_TRUE(until({&a, &second}, [&] { return !a.events.restarted.empty(); }));
  wait({&a, &second});
  EXPECT_EQ(a.events.restarted, std::vector<PeerId>{1}) << "reported once, although hellos are repeated";
  EXPECT_EQ(a.events.gone, std::vector<PeerId>{1});
  ChannelWorld::introduce(a, second, 5);
  must(a.transport->open(1, true));
  for (std::uint64_t i = 1; i <= 4; ++i) {
    exchange(a, second, 10 + i, 45'000);
    EXPECT_EQ(second.events.arrivals.at(0).header.sequence, i);
    exchange(second, a, 20 + i, 45'000);
    EXPECT_EQ(a.events.arrivals.at(0).header.sequence, i);
  }
  EXPECT_EQ(first_difference(old.bytes, 1), 40'000u)
      << "an arrival of the first incarnation is not released yet";
  a.transport->release(old);
}

TEST_P(ChannelBackends, DestroysWithPayloadsInFlight) {
  Node a = make(setup(0, 200'000)), b = make(setup(1, 200'000));
  connect(a, b);
  for (std::uint64_t i = 1; i <= 3; ++i) a.send(i, 200'000, 1);
  std::atomic<bool> completed{false};
  std::thread other([&] {  // some fabrics complete a put only when the receiver polls
    while (!completed) b.poll();
  });
  a.transport.reset();
  completed = true;
  other.join();
  FabricEvents left;
  a.fabric->poll(&left);
  EXPECT_TRUE(left.completions.empty()) << "the Channels object was destroyed before its puts completed";
}

constexpr auto kName = [](const auto& info) { return info.param.name; };
INSTANTIATE_TEST_SUITE_P(Every, ChannelBackends, ::testing::ValuesIn(all_backends()), kName);
INSTANTIATE_TEST_SUITE_P(OnDevice, ChannelBackends, ::testing::ValuesIn(device_backends()), kName);

}  // namespace
}  // namespace gossamer::testing::channel_backends_test
