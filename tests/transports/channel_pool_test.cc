// Tests the mailbox pool that a receiver shares among its senders.
#include <gtest/gtest.h>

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
  Arrival transfer(PeerId sender, Round round) {
    nodes_[0].events.arrivals.clear();
    nodes_[sender].send(round, 100, 0);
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

}  // namespace
}  // namespace gossamer::testing::channel_pool_test
