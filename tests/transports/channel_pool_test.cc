// Tests the mailbox pool that a receiver shares among its senders.
#include <gtest/gtest.h>

#include <random>
#include <set>
#include <vector>

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_pool_test {
namespace {

// Rank 0 receives from five senders through two mailboxes.
class MailboxPool : public ::testing::Test {
 protected:
  static constexpr PeerId kPeers = 6;

  void SetUp() override {
    for (PeerId id = 0; id < kPeers; ++id) {
      ChannelsSetup setup = ChannelWorld::setup(id, kPeers);
      setup.mailboxes_max = 2;
      setup.mailbox_size_max = 10000;
      nodes_.push_back(world_.make(setup, [&](std::unique_ptr<Fabric> inner) {
        auto hooked = std::make_unique<HookedFabric>(std::move(inner));
        if (id == 0) hooks_ = hooked.get();
        return hooked;
      }));
      if (id > 0) ChannelWorld::introduce_both(nodes_[0], nodes_[id]);
    }
  }
  void TearDown() override {
    for (const Node& node : nodes_) EXPECT_TRUE(node.events.faults.empty());
  }

  void poll_all() {
    for (int turn = 0; turn < 10; ++turn)
      for (Node& node : nodes_)
        if (!frozen_.contains(node.id)) node.poll();
  }
  void activate(PeerId sender) {
    nodes_[0].transport->set_active_senders({sender});
    poll_all();
    ASSERT_TRUE(nodes_[0].transport->open(sender, true));
    poll_all();
    ASSERT_TRUE(nodes_[sender].transport->has_credit(0));
  }
  Arrival transfer(PeerId sender, Round round, std::size_t size = 100) {
    nodes_[0].events.arrivals.clear();
    nodes_[sender].send(round, size, 0);
    poll_all();
    const Arrival arrival = nodes_[0].events.arrivals.at(0);
    EXPECT_EQ(arrival.from, sender);
    EXPECT_EQ(arrival.header.round, round);
    return arrival;
  }
  void rotate_senders(PeerId first) {
    for (Round round = 1; round <= 30; ++round) {
      const auto sender = static_cast<PeerId>(first + round % (kPeers - first));
      ASSERT_NO_FATAL_FAILURE(activate(sender));
      nodes_[0].transport->release(transfer(sender, round));
    }
  }

  ChannelWorld world_;
  std::vector<Node> nodes_;
  HookedFabric* hooks_ = nullptr;
  std::set<PeerId> frozen_;
};

TEST_F(MailboxPool, ReusesMailboxesAcrossSenders) {
  rotate_senders(1);
  EXPECT_EQ(hooks_->allocated.size(), 2u);
}

TEST_F(MailboxPool, KeepsMailboxWithUnreleasedPayload) {
  activate(1);
  const Arrival held = transfer(1, 99);
  const std::vector<std::byte> before(held.bytes.data(), held.bytes.data() + held.bytes.size());
  rotate_senders(2);
  EXPECT_FALSE(nodes_[1].transport->has_credit(0));
  EXPECT_TRUE(std::ranges::equal(held.bytes.range(), before));
}

TEST_F(MailboxPool, DoesNotWaitForFrozenSenders) {
  activate(1);
  activate(2);
  frozen_ = {1, 2};
  rotate_senders(3);
  // A sender that has not seen the revocation may still use its credit.
  frozen_.clear();
  transfer(1, 99);
}

TEST_F(MailboxPool, EnlargesMailboxWithUnreleasedPayload) {
  Channels& receiver = *nodes_[0].transport;
  activate(1);
  const Arrival held = transfer(1, 99);
  receiver.enlarge_mailbox(1, receiver.payload_size_for(1'000'000));
  poll_all();
  ASSERT_EQ(nodes_[1].transport->payload_size_to(0), 5000u);
  const Arrival large = transfer(1, 100, 5000);
  EXPECT_EQ(first_difference(held.bytes, 99), 100u);
  receiver.release(held);
  EXPECT_EQ(first_difference(large.bytes, 100), 5000u);
  receiver.release(large);

  rotate_senders(2);
  EXPECT_EQ(nodes_[2].transport->payload_size_to(0), 100u);
  activate(1);
  EXPECT_EQ(first_difference(transfer(1, 101, 5000).bytes, 101), 5000u);
}

// Interleaves sends, releases, revocations and enlargements at random. Odd seeds also lose notifications.
TEST(EnlargedMailbox, DeliversEveryPayloadInAnyInterleaving) {
  for (std::uint32_t seed = 0; seed < 40; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937 random(seed);
    ChannelWorld world;
    const auto make = [&](PeerId id) {
      ChannelsSetup setup = ChannelWorld::setup(id);
      setup.window = 2 + seed % 3;
      setup.mailboxes_max = 0;
      setup.resend_after = std::chrono::milliseconds(2);
      setup.mailbox_size_max = 1 << 15;
      return world.make(setup, [&](std::unique_ptr<Fabric> inner) {
        auto hooked = std::make_unique<HookedFabric>(std::move(inner));
        hooked->reliable = seed % 2 == 0;
        hooked->after_poll = [&, loses = !hooked->reliable](FabricEvents* events) {
          std::ranges::shuffle(events->notifications, random);
          std::erase_if(events->notifications,
                        [&](const Notification&) { return loses && random() % 4 == 0; });
        };
        return hooked;
      });
    };
    Node receiver = make(0);
    Node sender = make(1);
    ChannelWorld::introduce_both(receiver, sender);
    Channels& in = *receiver.transport;
    Channels& out = *sender.transport;
    Round sent = 0;
    Round released = 0;
    for (int turn = 0; released < 60 || out.payload_size_to(0) < 1000; ++turn) {
      ASSERT_LT(turn, 200'000);
      if (random() % 2 == 0) receiver.poll();
      if (random() % 2 == 0) sender.poll();
      if (random() % 4 == 0) must(in.open(1, true));
      if (random() % 32 == 0) in.set_active_senders({});
      if (random() % 16 == 0) in.enlarge_mailbox(1, in.payload_size_for(200 + 50 * released));
      if (random() % 2 == 0 && out.has_credit(0))
        sender.send(sent++, 1 + random() % out.payload_size_to(0), 0);
      if (random() % 4 == 0 && released < receiver.events.arrivals.size()) {
        const Arrival& arrival = receiver.events.arrivals[released];
        ASSERT_EQ(first_difference(arrival.bytes, released), arrival.bytes.size());
        in.release(arrival);
        ++released;
      }
      ASSERT_TRUE(receiver.events.faults.empty()) << receiver.events.faults[0].error.message;
      ASSERT_TRUE(sender.events.faults.empty()) << sender.events.faults[0].error.message;
      world.clock.advance(std::chrono::milliseconds(1));
    }
  }
}

}  // namespace
}  // namespace gossamer::testing::channel_pool_test
