// Channels whose peers die, are dropped, or restart.
#include <limits>

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_peer_changes_test {
namespace {

class ChannelPeerChanges : public ChannelFixture {
 protected:
  // Restarts peer 1, with a new fabric, a new Channels and a larger incarnation.
  Node restart(Incarnation incarnation) {
    ChannelsSetup setup = ChannelWorld::setup(1);
    setup.incarnation = incarnation;
    Node node = world_.make(setup);
    must(node.transport->set_peer(0, a_.fabric->address(), 1));
    return node;
  }

  void SetUp() override {
    ChannelFixture::SetUp();
    if (IsSkipped()) return;
    ChannelWorld::introduce_both(a_, b_);
    world_.connect(a_, b_);
    world_.connect(b_, a_);
  }

  Node a_ = world_.make(ChannelWorld::setup(0));
  Node b_ = world_.make(ChannelWorld::setup(1));
};
class ChannelReconnect : public ChannelFixture {};
class ChannelCompletion : public ChannelFixture {};
IN_EVERY_MEMORY(ChannelPeerChanges);
IN_EVERY_MEMORY(ChannelReconnect);
IN_EVERY_MEMORY(ChannelCompletion);

TEST_P(ChannelPeerChanges, FailsPendingSendsToDeadPeerOnce) {
  a_.send(1, 10, 1);
  world_.settle({&a_, &b_});  // on a reliable fabric b acknowledges only with the release
  b_.transport->release(b_.events.arrivals.at(0));
  world_.settle({&a_, &b_});
  a_.send(2, 10, 1);
  a_.send(3, 10, 1);
  a_.events.clear();
  b_.transport.reset();
  b_.fabric.reset();
  world_.settle({&a_}, 50);
  EXPECT_EQ(a_.events.gone, std::vector<PeerId>{1});
  ASSERT_EQ(a_.events.deliveries.size(), 2u);
  EXPECT_EQ(a_.events.deliveries[0].sequence, 2u);
  EXPECT_EQ(a_.events.deliveries[1].sequence, 3u);
  EXPECT_EQ(a_.events.deliveries[0].status, Errc::peer_gone);
  EXPECT_EQ(a_.events.deliveries[1].status, Errc::peer_gone);
  EXPECT_FALSE(a_.transport->has_credit(1));
  EXPECT_TRUE(a_.transport->drained()) << "nothing is left to do for a dead peer";
  EXPECT_EQ(a_.transport->next_deadline().ns, std::numeric_limits<std::int64_t>::max());
  const auto opened = a_.transport->open(1, true);
  ASSERT_FALSE(opened);
  EXPECT_EQ(opened.error().code, Errc::peer_gone);
}

// A peer may restart or leave between open() and request().
TEST_P(ChannelPeerChanges, DropsRequestWithoutLink) {
  const Node again = restart(2);
  must(a_.transport->set_peer(1, again.fabric->address(), 2));
  a_.transport->request({.peer = 1});
  a_.transport->drop_peer(1);
  a_.transport->request({.peer = 1});
  const auto opened = a_.transport->open(1, true);
  ASSERT_FALSE(opened);
  EXPECT_EQ(opened.error().code, Errc::invalid_argument);
}

// The completion may belong to a put from an earlier Channels on the same fabric.
TEST_P(ChannelCompletion, IgnoresUnknownCompletion) {
  Node a = world_.make(ChannelWorld::setup(0), [](std::unique_ptr<Fabric> inner) {
    auto hooks = std::make_unique<HookedFabric>(std::move(inner));
    hooks->after_poll = [](FabricEvents* events) { events->completions.push_back({99, Errc::ok}); };
    return hooks;
  });
  a.poll();
  EXPECT_TRUE(a.events.deliveries.empty());
}

// The link goes down before the acknowledgement arrives.
TEST_P(ChannelCompletion, IgnoresLateAck) {
  Node a = world_.make(ChannelWorld::setup(0));
  RawPeer p(1, world_.hub);
  must(a.transport->set_peer(1, p.fabric->address(), 1));
  must(a.transport->open(1, false));
  p.connect_to(a);
  p.notify(p.hello());
  a.poll();
  ASSERT_TRUE(a.transport->has_credit(1));
  a.send(1, 10, 1);
  a.poll();
  // A second RawPeer with the same rank sends the late acknowledgement.
  RawPeer later(1, world_.hub);
  later.connect_to(a);
  p.link.reset();
  p.source.reset();
  p.mailbox.reset();
  p.fabric.reset();
  a.poll();
  ASSERT_EQ(a.events.deliveries.size(), 1u);
  EXPECT_EQ(a.events.deliveries[0].status, Errc::peer_gone);
  later.notify(later.ack(1, 1));
  a.poll();
  EXPECT_EQ(a.events.deliveries.size(), 1u) << "the same payload was reported twice";
}

TEST_P(ChannelPeerChanges, DropPeerFailsPendingSends) {
  a_.send(1, 10, 1);
  a_.send(2, 10, 1);
  a_.transport->drop_peer(1);
  EXPECT_FALSE(a_.transport->has_credit(1));
  world_.settle({&a_});
  ASSERT_EQ(a_.events.deliveries.size(), 2u);
  for (const Delivery& delivery : a_.events.deliveries) EXPECT_EQ(delivery.status, Errc::peer_gone);
  a_.transport->drop_peer(1);
  world_.settle({&a_});
  EXPECT_EQ(a_.events.deliveries.size(), 2u);
  // All send buffers must be back in the pool.
  std::vector<SendBuffer> all;
  for (std::size_t i = 0; i < ChannelsSetup{}.send_buffers_max; ++i) {
    auto buffer = a_.transport->lease();
    ASSERT_TRUE(buffer) << i;
    all.push_back(*buffer);
  }
  for (const SendBuffer& buffer : all) a_.transport->return_buffer(buffer);
}

TEST_P(ChannelPeerChanges, KeepsArrivalsAfterDropPeer) {
  b_.send(1, 100, 0);
  b_.send(2, 100, 0);
  ASSERT_TRUE(world_.until({&a_, &b_}, [&] { return a_.events.arrivals.size() == 2; }));
  a_.transport->drop_peer(1);
  EXPECT_EQ(first_difference(a_.events.arrivals[0].bytes, 1), 100u);
  EXPECT_EQ(first_difference(a_.events.arrivals[1].bytes, 2), 100u);
  a_.transport->release(a_.events.arrivals[1]);
  EXPECT_EQ(first_difference(a_.events.arrivals[0].bytes, 1), 100u);
  a_.transport->release(a_.events.arrivals[0]);
}

TEST_P(ChannelPeerChanges, RestartsSequenceForNewIncarnation) {
  b_.send(1, 50, 0);
  a_.send(1, 50, 1);
  ASSERT_TRUE(world_.until({&a_, &b_},
                           [&] { return a_.events.arrivals.size() == 1 && b_.events.arrivals.size() == 1; }));
  b_.transport->release(b_.events.arrivals[0]);
  world_.settle({&a_, &b_});
  a_.send(2, 50, 1);
  const Arrival old = a_.events.arrivals[0];
  a_.events.clear();
  Node second = restart(5);
  ASSERT_TRUE(second.transport->open(0, true));
  world_.settle({&a_, &second}, 1000);
  EXPECT_EQ(a_.events.restarted, std::vector<PeerId>{1}) << "reported once, although hellos are repeated";
  EXPECT_EQ(a_.events.gone, std::vector<PeerId>{1});
  ASSERT_EQ(a_.events.deliveries.size(), 1u);
  EXPECT_EQ(a_.events.deliveries[0].sequence, 2u);
  EXPECT_EQ(a_.events.deliveries[0].status, Errc::peer_gone);
  a_.events.clear();

  ChannelWorld::introduce(a_, second, 5);
  ASSERT_TRUE(a_.transport->open(1, true));
  ASSERT_TRUE(world_.until({&a_, &second},
                           [&] { return a_.transport->has_credit(1) && second.transport->has_credit(0); }));
  // The first incarnation still sends messages; they are ignored.
  if (b_.transport->has_credit(0)) b_.send(99, 50, 0);
  b_.transport->release(Arrival{.from = 0});  // an unknown arrival is ignored
  second.send(10, 50, 0);
  a_.send(20, 50, 1);
  world_.settle({&a_, &b_, &second}, 500);
  ASSERT_EQ(a_.events.arrivals.size(), 1u);
  EXPECT_EQ(a_.events.arrivals[0].header.sequence, 1u);
  EXPECT_EQ(a_.events.arrivals[0].header.round, 10u);
  ASSERT_EQ(second.events.arrivals.size(), 1u);
  EXPECT_EQ(second.events.arrivals[0].header.sequence, 1u);
  EXPECT_TRUE(a_.events.faults.empty()) << a_.events.faults.front().error.message;
  EXPECT_EQ(first_difference(old.bytes, 1), 50u) << "an arrival of the first incarnation is not released yet";
  a_.transport->release(old);
  a_.transport->release(a_.events.arrivals[0]);
  EXPECT_TRUE(world_.until({&a_, &second}, [&] { return second.events.deliveries.size() == 1; }));
}

TEST_P(ChannelPeerChanges, IgnoresOlderIncarnation) {
  Node second = restart(5);
  ChannelWorld::introduce(a_, second, 5);
  ASSERT_TRUE(second.transport->open(0, true));
  ASSERT_TRUE(a_.transport->open(1, true));
  ASSERT_TRUE(world_.until({&a_, &second}, [&] { return a_.transport->has_credit(1); }));
  ChannelWorld::introduce(a_, b_, 1);
  EXPECT_TRUE(a_.transport->has_credit(1));
  // An earlier incarnation is ignored even after the newer one has exited.
  second.transport.reset();
  second.fabric.reset();
  ASSERT_TRUE(world_.until({&a_, &b_}, [&] { return !a_.events.gone.empty(); }));
  ChannelWorld::introduce(a_, b_, 4);
  EXPECT_FALSE(a_.transport->open(1, true)) << "an earlier incarnation was accepted";
}

TEST_P(ChannelPeerChanges, IgnoresHelloFromOlderIncarnation) {
  Node second = restart(5);
  ChannelWorld::introduce(a_, second, 5);
  ASSERT_TRUE(a_.transport->open(1, true));
  // b_ is incarnation 1. It sends another hello, as after a restart of its channel.
  b_.transport->drop_peer(0);
  must(b_.transport->set_peer(0, a_.fabric->address(), 1));
  ASSERT_TRUE(b_.transport->open(0, true));
  a_.events.clear();
  world_.settle({&a_, &b_}, 300);
  EXPECT_TRUE(a_.events.restarted.empty());
  EXPECT_TRUE(a_.events.gone.empty());
  EXPECT_TRUE(a_.events.faults.empty());
  EXPECT_FALSE(a_.transport->has_credit(1));
}

// A put on the dropped channel completes after set_peer() is called again with the same incarnation.
TEST_P(ChannelReconnect, IgnoresStaleCompletion) {
  HookedFabric* hooks = nullptr;
  Node a = world_.make(ChannelWorld::setup(0), [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    made->reliable = false;
    hooks = made.get();
    return made;
  });
  RawPeer p(1, world_.hub);
  const auto connect_peers = [&] {
    must(a.transport->set_peer(1, p.fabric->address(), 1));
    must(a.transport->open(1, false));
    p.connect_to(a);
    p.notify(p.hello());
    a.poll();
    ASSERT_TRUE(a.transport->has_credit(1));
  };
  connect_peers();
  std::vector<Completion> withheld;
  hooks->after_poll = [&](FabricEvents* events) {
    withheld.insert(withheld.end(), events->completions.begin(), events->completions.end());
    events->completions.clear();
  };
  a.send(1, 10, 1);
  a.poll();
  ASSERT_EQ(withheld.size(), 1u);
  a.transport->drop_peer(1);
  connect_peers();
  a.send(2, 10, 1);
  a.poll();
  ASSERT_EQ(withheld.size(), 2u);
  hooks->after_poll = [&](FabricEvents* events) {
    if (!withheld.empty()) events->completions.push_back(withheld.front());
    withheld.erase(withheld.begin());
    hooks->after_poll = [](FabricEvents*) {};
  };
  a.poll();  // completes the old put
  world_.clock.advance(std::chrono::seconds(10));
  const auto puts = a.fabric->traffic().puts_sent;
  a.poll();
  EXPECT_EQ(a.fabric->traffic().puts_sent, puts) << "retransmitted while the first put was in flight";
  hooks->after_poll = [&](FabricEvents* events) {
    events->completions.insert(events->completions.end(), withheld.begin(), withheld.end());
    withheld.clear();
  };
  a.poll();
  hooks->after_poll = {};
}

TEST_P(ChannelCompletion, DestructorWaitsForPuts) {
  Node b = world_.make(ChannelWorld::setup(1));
  Node a = world_.make(ChannelWorld::setup(0));
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 100, 1);
  a.send(2, 100, 1);
  a.transport.reset();
  FabricEvents left;
  a.fabric->poll(&left);
  EXPECT_TRUE(left.completions.empty()) << "the Channels object was destroyed before its puts completed";
}

// A manual clock never advances during destruction. The destructor must still wait for a late completion.
TEST_P(ChannelCompletion, DestructorPollsWithFrozenClock) {
  HookedFabric* hooks = nullptr;
  Node b = world_.make(ChannelWorld::setup(1));
  Node a = world_.make(ChannelWorld::setup(0), [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    hooks = made.get();
    return made;
  });
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  std::vector<Completion> withheld;
  hooks->after_poll = [&](FabricEvents* events) {
    withheld.insert(withheld.end(), events->completions.begin(), events->completions.end());
    events->completions.clear();
  };
  int polls = 0;
  hooks->after_poll = [&](FabricEvents* events) {
    withheld.insert(withheld.end(), events->completions.begin(), events->completions.end());
    events->completions.clear();
    if (++polls == 200'000) events->completions = std::move(withheld);
  };
  a.send(1, 1, 1);
  a.transport.reset();
  EXPECT_EQ(polls, 200'000) << "the destructor did not wait for the completion";
}

}  // namespace
}  // namespace gossamer::testing::channel_peer_changes_test
