// Tests ordering, exactly-once delivery, credits and buffers, over reliable and unreliable fabrics.
#include <algorithm>
#include <array>
#include <limits>
#include <ostream>
#include <random>
#include <tuple>

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_test {
namespace {

// Checks that payloads arrive as 1, 2, 3, ..., and releases them in random order.
struct Sink {
  std::uint64_t next = 1;
  std::vector<Arrival> held;
  std::size_t max_held = 0;

  void take(Node& node, std::mt19937& random, unsigned release_one_in) {
    for (const Arrival& arrival : node.events.arrivals) {
      EXPECT_EQ(arrival.header.sequence, next);
      EXPECT_EQ(arrival.header.round, next) << "another payload's header";
      held.push_back(arrival);
      ++next;
    }
    node.events.arrivals.clear();
    max_held = std::max(max_held, held.size());
    // Verify the data just before the release, to catch slots that were overwritten too early.
    while (!held.empty() && random() % release_one_in == 0) {
      const std::size_t at = random() % held.size();
      EXPECT_EQ(first_difference(held[at].bytes, held[at].header.round), held[at].bytes.size())
          << "corrupt payload " << held[at].header.round;
      node.transport->release(held[at]);
      held.erase(held.begin() + static_cast<std::ptrdiff_t>(at));
    }
  }
};

struct StreamCase {
  std::string name;
  FaultOptions faults;
  std::uint64_t payloads = 2000;
  std::uint32_t window = 4;
  bool checksum = false;
  bool zero_copy = false;

  friend void PrintTo(const StreamCase& c, std::ostream* out) { *out << c.name; }
};

class ChannelStream : public ::testing::TestWithParam<std::tuple<StreamCase, PayloadMemory>> {};

// Sends in both directions concurrently, so that faults affect acknowledgements and payloads.
TEST_P(ChannelStream, DeliversEachPayloadOnceAndInOrder) {
  const StreamCase& c = std::get<0>(GetParam());
  const PayloadMemory& memory = std::get<1>(GetParam());
  if (!memory.missing.empty()) GTEST_SKIP() << memory.missing;
  for (const std::uint64_t seed : {1u, 2u, 3u}) {
    SCOPED_TRACE("seed " + std::to_string(seed));
    ChannelWorld world(memory);
    FaultyFabric* faulty[2] = {};
    Node nodes[2];
    for (PeerId id : {0u, 1u}) {
      ChannelsSetup setup = ChannelWorld::setup(id);
      setup.window = c.window;
      setup.checksum = c.checksum;
      setup.zero_copy_min_bytes = c.zero_copy ? 20 : kZeroCopyDisabled;
      setup.send_buffers_max = 16;  // few, so that each is reused often
      setup.resend_after = std::chrono::milliseconds(5);
      FaultOptions faults = c.faults;
      faults.seed = seed * 10 + id;
      nodes[id] = world.make(setup, [&](std::unique_ptr<Fabric> inner) {
        auto made = std::make_unique<FaultyFabric>(std::move(inner), faults);
        faulty[id] = made.get();
        return made;
      });
    }
    ChannelWorld::introduce_both(nodes[0], nodes[1]);
    for (PeerId id : {0u, 1u}) ASSERT_TRUE(nodes[id].transport->open(1 - id, true));
    std::mt19937 random(static_cast<unsigned>(seed));
    Sink sinks[2];
    std::uint64_t sent[2] = {}, delivered[2] = {};
    const auto done = [&] {
      for (PeerId id : {0u, 1u}) {
        Node& node = nodes[id];
        while (sent[id] < c.payloads && node.transport->has_credit(1 - id))
          node.send(++sent[id], random() % 101, 1 - id);
        sinks[id].take(node, random, 2);
        for (const Delivery& delivery : node.events.deliveries) {
          EXPECT_EQ(delivery.sequence, ++delivered[id]) << "deliveries are reported once and in order";
          EXPECT_EQ(delivery.status, Errc::ok);
        }
        node.events.deliveries.clear();
      }
      return delivered[0] == c.payloads && delivered[1] == c.payloads && sinks[0].held.empty() &&
             sinks[1].held.empty();
    };
    ASSERT_TRUE(world.until({&nodes[0], &nodes[1]}, done, 200000))
        << "sent " << sent[0] << " and " << sent[1] << ", delivered " << delivered[0] << " and "
        << delivered[1];
    EXPECT_TRUE(world.until({&nodes[0], &nodes[1]},
                            [&] { return nodes[0].transport->drained() && nodes[1].transport->drained(); }));
    for (PeerId id : {0u, 1u}) {
      EXPECT_EQ(sinks[id].next, c.payloads + 1);
      EXPECT_LE(sinks[id].max_held, c.window) << "more unreleased payloads than the window allows";
      EXPECT_TRUE(nodes[id].events.faults.empty()) << nodes[id].events.faults.front().error.message;
      EXPECT_TRUE(nodes[id].events.gone.empty());
      EXPECT_EQ(nodes[id].transport->traffic().bytes_sent > nodes[id].fabric->traffic().bytes_sent,
                c.zero_copy && !memory.device)
          << "zero-copy requires host memory";
    }
    const FaultCounts counts = faulty[0]->counts();
    EXPECT_EQ(counts.dropped > 0, c.faults.drop_put > 0 || c.faults.drop_notification > 0);
    EXPECT_EQ(counts.duplicated > 0, c.faults.duplicate_notification > 0);
    EXPECT_EQ(counts.rejected > 0, c.faults.reject > 0);
    EXPECT_EQ(counts.delayed > 0, c.faults.delay_notification > 0 || c.faults.delay_completion > 0);
    EXPECT_EQ(counts.reordered > 0, c.faults.reorder > 0);
  }
}

INSTANTIATE_TEST_SUITE_P(
    Faults, ChannelStream,
    ::testing::Combine(
        ::testing::Values(StreamCase{"none", {}, 10000, 4, false}, StreamCase{"one_slot", {}, 1000, 1, true},
                          StreamCase{"reject", {.reject = .3}},
                          StreamCase{"delay",
                                     {.delay_completion = .2, .delay_notification = .3, .reorder = .5}},
                          StreamCase{"drop", {.drop_put = .05, .drop_notification = .05}},
                          StreamCase{"drop_one_slot", {.drop_put = .1, .drop_notification = .1}, 500, 1},
                          StreamCase{"duplicate", {.duplicate_notification = .2}},
                          StreamCase{"everything",
                                     {.reject = .1,
                                      .delay_completion = .1,
                                      .delay_notification = .1,
                                      .reorder = .3,
                                      .drop_put = .03,
                                      .drop_notification = .03,
                                      .duplicate_notification = .1},
                                     2000,
                                     8,
                                     true},
                          StreamCase{"zero_copy", {}, 10000, 4, true, true},
                          StreamCase{"zero_copy_one_slot", {}, 1000, 1, false, true},
                          StreamCase{"zero_copy_delay",
                                     {.delay_completion = .2, .delay_notification = .3, .reorder = .5},
                                     2000,
                                     4,
                                     false,
                                     true},
                          StreamCase{"zero_copy_everything",
                                     {.reject = .1,
                                      .delay_completion = .1,
                                      .delay_notification = .1,
                                      .reorder = .3,
                                      .drop_put = .03,
                                      .drop_notification = .03,
                                      .duplicate_notification = .1},
                                     2000,
                                     7,
                                     true,
                                     true}),
        ::testing::ValuesIn(payload_memories())),
    [](const auto& info) { return std::get<0>(info.param).name + "_in_" + std::get<1>(info.param).name; });

class ChannelCredits : public ChannelFixture {};
class ChannelTime : public ChannelFixture {};
class ChannelBuffers : public ChannelFixture {};
class ChannelBasics : public ChannelFixture {};
IN_EVERY_MEMORY(ChannelCredits);
IN_EVERY_MEMORY(ChannelTime);
IN_EVERY_MEMORY(ChannelBuffers);
IN_EVERY_MEMORY(ChannelBasics);

TEST_P(ChannelCredits, MatchWindowAndReturnOnRelease) {
  Node a = world_.make(ChannelWorld::setup(0)), b = world_.make(ChannelWorld::setup(1));
  EXPECT_FALSE(a.transport->has_credit(1)) << "the peer is unknown";
  ChannelWorld::introduce_both(a, b);
  EXPECT_FALSE(a.transport->has_credit(1));
  world_.connect(a, b);
  EXPECT_FALSE(b.transport->has_credit(0)) << "there is no mailbox for the other direction";
  a.send(1, 10, 1);
  EXPECT_TRUE(a.transport->has_credit(1));
  a.send(2, 10, 1);
  EXPECT_FALSE(a.transport->has_credit(1));
  world_.settle({&a, &b}, 500);
  ASSERT_EQ(b.events.arrivals.size(), 2u);
  EXPECT_FALSE(a.transport->has_credit(1)) << "a slot is free only after the release";
  // Releasing payload 2 first returns no credit until payload 1 is released.
  b.transport->release(b.events.arrivals[1]);
  world_.settle({&a, &b});
  EXPECT_FALSE(a.transport->has_credit(1));
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 1), 10u);
  b.transport->release(b.events.arrivals[0]);
  world_.settle({&a, &b});
  EXPECT_TRUE(a.transport->has_credit(1));
  a.send(3, 10, 1);
  a.send(4, 10, 1);
  EXPECT_FALSE(a.transport->has_credit(1));
  EXPECT_TRUE(world_.until({&a, &b}, [&] { return b.events.arrivals.size() == 4; }));
}

// The acknowledgement that returns the only credit is lost, so the sender must probe for another one.
TEST_P(ChannelCredits, RecoverFromLostAck) {
  HookedFabric* hooks = nullptr;
  const auto unreliable = [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    made->reliable = false;
    hooks = made.get();
    return made;
  };
  ChannelsSetup setup = ChannelWorld::setup(1);
  setup.window = 1;
  Node b = world_.make(setup, unreliable);
  Node a = world_.make(ChannelWorld::setup(0), unreliable);
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 10, 1);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return a.events.deliveries.size() == 1; }));
  EXPECT_FALSE(a.transport->has_credit(1));
  int lost = 0;
  hooks->after_poll = [&](FabricEvents* events) {
    lost += static_cast<int>(std::erase_if(events->notifications, is_ack));
  };
  b.transport->release(b.events.arrivals[0]);
  world_.settle({&a, &b}, 50);
  ASSERT_EQ(lost, 1);
  EXPECT_FALSE(a.transport->has_credit(1));
  hooks->after_poll = {};
  EXPECT_NE(a.transport->next_deadline().ns, std::numeric_limits<std::int64_t>::max())
      << "the sender has to wake up for a probe";
  EXPECT_TRUE(world_.until(
      {&a, &b}, [&] { return a.transport->has_credit(1); }, 1000));
  EXPECT_EQ(b.events.arrivals.size(), 1u) << "a probe must not deliver a duplicate";
}

// The slot was released, but a retransmission to it is still in flight.
TEST_P(ChannelCredits, WaitForRetransmission) {
  HookedFabric* hooks = nullptr;
  const auto unreliable = [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    made->reliable = false;
    hooks = made.get();
    return made;
  };
  ChannelsSetup setup = ChannelWorld::setup(1);
  setup.window = 1;
  Node b = world_.make(setup, unreliable);
  Node a = world_.make(ChannelWorld::setup(0), unreliable);
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 10, 1);
  a.poll();
  world_.clock.advance(std::chrono::milliseconds(250));
  std::vector<Completion> withheld;
  hooks->after_poll = [&](FabricEvents* events) {
    withheld.insert(withheld.end(), events->completions.begin(), events->completions.end());
    events->completions.clear();
  };
  a.poll();  // retransmits the payload
  a.poll();
  ASSERT_EQ(withheld.size(), 1u);
  ASSERT_TRUE(world_.until({&b}, [&] { return !b.events.arrivals.empty(); }));
  b.transport->release(b.events.arrivals[0]);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return !a.events.deliveries.empty(); }));
  world_.settle({&a, &b});
  EXPECT_FALSE(a.transport->has_credit(1)) << "the repeated put could overwrite payload 2";
  hooks->after_poll = [&](FabricEvents* events) {
    events->completions.insert(events->completions.end(), withheld.begin(), withheld.end());
    withheld.clear();
  };
  a.poll();
  EXPECT_TRUE(a.transport->has_credit(1));
}

// Time zero must not mean "never", because a manual clock starts at zero.
TEST_P(ChannelTime, HandlesTimeZero) {
  ChannelsSetup setup = ChannelWorld::setup(0);
  Node b = world_.make(ChannelWorld::setup(1));
  HookedFabric* hooks = nullptr;
  Node a = world_.make(setup, [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    made->reliable = false;
    hooks = made.get();
    return made;
  });
  ChannelWorld::introduce(a, b);
  ASSERT_TRUE(a.transport->open(1, false));  // b does not know a yet, so it drops this hello
  ASSERT_EQ(a.fabric->traffic().notifications_sent, 1u);
  b.poll();
  ChannelWorld::introduce(b, a);
  EXPECT_LE(a.transport->next_deadline(), Time{} + setup.resend_after);
  ASSERT_TRUE(b.transport->open(0, true));
  for (int i = 0; i < 10; ++i) {
    a.poll();
    b.poll();
  }
  ASSERT_TRUE(a.transport->has_credit(1));
  a.send(1, 1, 1);
  const auto puts = a.fabric->traffic().puts_sent;
  hooks->after_poll = [](FabricEvents* events) { events->notifications.clear(); };
  for (int i = 0; i < 10; ++i) a.poll();
  EXPECT_EQ(a.fabric->traffic().puts_sent, puts) << "retransmitted too early";
  world_.clock.advance(setup.resend_after);
  a.poll();
  EXPECT_EQ(a.fabric->traffic().puts_sent, puts + 1);
}

TEST_P(ChannelTime, RetransmitsHelloSentAtTimeZero) {
  Node a = world_.make(ChannelWorld::setup(0)), b = world_.make(ChannelWorld::setup(1));
  ChannelWorld::introduce(a, b);
  ASSERT_TRUE(a.transport->open(1, true));
  b.poll();  // drops the hello, because a is unknown
  ChannelWorld::introduce(b, a);
  EXPECT_TRUE(world_.until(
      {&a, &b}, [&] { return b.transport->has_credit(0); }, 1000));
}

TEST(ChannelTime, HasNoDeadlineWhenIdle) {
  constexpr std::int64_t never = std::numeric_limits<std::int64_t>::max();
  ChannelWorld world;
  Node a = world.make(ChannelWorld::setup(0)), b = world.make(ChannelWorld::setup(1));
  EXPECT_EQ(a.transport->next_deadline().ns, never);
  ChannelWorld::introduce_both(a, b);
  EXPECT_EQ(a.transport->next_deadline().ns, never);
  ASSERT_TRUE(a.transport->open(1, true));
  EXPECT_GT(a.transport->next_deadline(), world.clock.now()) << "a deadline in the past causes a busy loop";
  EXPECT_LE(a.transport->next_deadline(), world.clock.now() + std::chrono::milliseconds(200));
  ASSERT_TRUE(b.transport->open(0, true));
  world.settle({&a, &b}, 1000);
  EXPECT_EQ(a.transport->next_deadline().ns, never) << "the handshake is complete";
  a.send(1, 50, 1);
  world.settle({&a, &b});
  b.transport->release(b.events.arrivals[0]);
  world.settle({&a, &b});
  EXPECT_EQ(a.transport->next_deadline().ns, never);
  EXPECT_EQ(b.transport->next_deadline().ns, never);
}

TEST(ChannelBuffers, ReturnsMulticastBufferOnce) {
  constexpr std::size_t n = 6;
  ChannelWorld world;
  std::vector<Node> nodes;
  std::vector<Node*> all;
  std::vector<PeerId> others;
  ChannelsSetup setup = ChannelWorld::setup(0, n);
  setup.send_buffers_max = 1;
  for (PeerId id = 0; id < n; ++id) {
    setup.self = id;
    nodes.push_back(world.make(setup));
    if (id > 0) others.push_back(id);
  }
  for (Node& node : nodes) all.push_back(&node);
  for (PeerId id : others) {
    ChannelWorld::introduce_both(nodes[0], nodes[id]);
    world.connect(nodes[0], nodes[id]);
  }
  for (std::uint64_t round = 1; round <= 50; ++round) {
    ASSERT_TRUE(world.until(all, [&] {
      auto buffer = nodes[0].transport->lease();
      if (!buffer) {
        EXPECT_EQ(buffer.error().code, Errc::would_block);
        return false;
      }
      const auto second = nodes[0].transport->lease();
      EXPECT_FALSE(second) << "the buffer is in the pool twice";
      nodes[0].transport->return_buffer(*buffer);
      return std::all_of(others.begin(), others.end(),
                         [&](PeerId id) { return nodes[0].transport->has_credit(id); });
    }));
    // Send to half of the peers first. The buffer must not return before the second send.
    auto buffer = nodes[0].transport->lease();
    ASSERT_TRUE(buffer);
    fill(buffer->bytes.first(64), round);
    PayloadHeader header;
    header.round = round;
    header.used = 64;
    nodes[0].transport->send(*buffer, header, std::span(others).first(3), false);
    world.settle(all, 3);
    EXPECT_FALSE(nodes[0].transport->lease()) << "returned before the last receiver";
    nodes[0].transport->send(*buffer, header, std::span(others).subspan(3), true);
    world.settle(all, 3);
    for (PeerId id : others) {
      ASSERT_EQ(nodes[id].events.arrivals.size(), 1u);
      EXPECT_EQ(first_difference(nodes[id].events.arrivals[0].bytes, round), 64u);
      nodes[id].transport->release(nodes[id].events.arrivals[0]);
      nodes[id].events.clear();
    }
  }
}

TEST_P(ChannelBuffers, LeaseWouldBlockWhenExhausted) {
  ChannelsSetup setup = ChannelWorld::setup(0);
  setup.send_buffers_max = 3;
  Node a = world_.make(setup);
  std::vector<SendBuffer> leased;
  for (int i = 0; i < 3; ++i) {
    auto buffer = a.transport->lease();
    ASSERT_TRUE(buffer);
    EXPECT_EQ(buffer->bytes.size(), 100u);
    leased.push_back(*buffer);
  }
  const auto none = a.transport->lease();
  ASSERT_FALSE(none);
  EXPECT_EQ(none.error().code, Errc::would_block);
  a.transport->return_buffer(leased[1]);
  EXPECT_TRUE(a.transport->lease());
  a.transport->return_buffer(leased[0]);
  EXPECT_DEATH(a.transport->return_buffer(leased[0]), "returned twice");
}

TEST_P(ChannelBasics, DrainsOnlyAfterAcks) {
  Node a = world_.make(ChannelWorld::setup(0)), b = world_.make(ChannelWorld::setup(1));
  EXPECT_TRUE(a.transport->drained());
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  world_.settle({&a, &b});
  EXPECT_TRUE(a.transport->drained());
  a.send(1, 10, 1);
  EXPECT_FALSE(a.transport->drained());
  a.poll();
  EXPECT_FALSE(a.transport->drained()) << "the put has completed, but is not acknowledged";
  world_.settle({&a, &b});
  ASSERT_EQ(b.events.arrivals.size(), 1u);
  b.transport->release(b.events.arrivals[0]);
  world_.settle({&a, &b});
  EXPECT_TRUE(a.transport->drained());
  EXPECT_TRUE(b.transport->drained());
  ASSERT_EQ(a.events.deliveries.size(), 1u);
  EXPECT_EQ(a.events.deliveries[0].status, Errc::ok);
}

// Without padding, models of 2^k floats could be a multiple of 256 MiB apart in memory, which slows down
// mixing.
TEST(ChannelBasics, LargeSlotsAreAnOddMultipleOf8KiB) {
  for (const std::size_t payload : {std::size_t{1} << 20, std::size_t{1} << 22, (std::size_t{1} << 22) + 8,
                                    (std::size_t{1} << 22) - 8192}) {
    ChannelWorld world;
    ChannelsSetup setup = ChannelWorld::setup(0);
    setup.payload_size_max = payload;
    Node node = world.make(setup);
    RawPeer raw_peer(1, world.hub);
    must(node.transport->set_peer(1, raw_peer.fabric->address(), 1));
    raw_peer.connect_to(node);
    must(node.transport->open(1, true));
    node.poll();
    raw_peer.poll();
    EXPECT_GE(raw_peer.slot_size, payload);
    EXPECT_LE(raw_peer.slot_size, payload + 16384);
    EXPECT_EQ(raw_peer.slot_size % 16384, 8192u);
  }
}

TEST(ChannelBasics, ConnectsLazilyAmong200Peers) {
  constexpr std::size_t n = 200;
  ChannelWorld world;
  std::vector<Node> nodes;
  std::vector<Node*> all;
  for (PeerId id = 0; id < n; ++id) {
    ChannelsSetup setup = ChannelWorld::setup(id, n);
    setup.payload_size_max = 16;
    nodes.push_back(world.make(setup));
  }
  for (Node& node : nodes) all.push_back(&node);
  for (Node& a : nodes)
    for (Node& b : nodes)
      if (a.id != b.id) ChannelWorld::introduce(a, b);
  // In round k, each peer sends to the peers at distance k in both directions. Channels open only when they
  // are needed.
  for (std::size_t k = 1; k <= n / 2; ++k) {
    const auto partners = [&](PeerId id) {
      return std::array{static_cast<PeerId>((id + k) % n), static_cast<PeerId>((id + n - k) % n)};
    };
    for (PeerId id = 0; id < n; ++id)
      for (const PeerId partner : partners(id)) ASSERT_TRUE(nodes[id].transport->open(partner, true));
    std::vector<std::size_t> sent(n);
    ASSERT_TRUE(world.until(
        all,
        [&] {
          bool done = true;
          for (PeerId id = 0; id < n; ++id) {
            while (sent[id] < 2 && nodes[id].transport->has_credit(partners(id)[sent[id]])) {
              const PeerId to = partners(id)[sent[id]++];
              nodes[id].send(k * n + id, 16, to);
            }
            done &= sent[id] == 2 && nodes[id].events.arrivals.size() == 2;
          }
          return done;
        },
        100))
        << "round " << k;
    for (Node& node : nodes) {
      std::vector<PeerId> from;
      for (const Arrival& arrival : node.events.arrivals) {
        from.push_back(arrival.from);
        EXPECT_EQ(first_difference(arrival.bytes, k * n + arrival.from), 16u);
        node.transport->release(arrival);
      }
      const auto expected = partners(node.id);
      EXPECT_TRUE(std::is_permutation(from.begin(), from.end(), expected.begin(), expected.end()));
      EXPECT_TRUE(node.events.faults.empty());
      node.events.clear();
    }
  }
}

}  // namespace
}  // namespace gossamer::testing::channel_test
