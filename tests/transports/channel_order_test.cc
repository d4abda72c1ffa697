// When a payload waits for an earlier one that goes to another peer.
#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_order_test {
namespace {

constexpr Duration kTransferTime = std::chrono::seconds(1);

// The sender has timed one slow transfer to `first_`, and no later one completes until arrive() is called.
class ChannelOrder : public ::testing::Test {
 protected:
  void SetUp() override {
    for (Node* receiver : {&first_, &second_}) {
      ChannelWorld::introduce_both(sender_, *receiver);
      world_.connect(sender_, *receiver);
      world_.connect(*receiver, sender_);  // measures the round trip
      world_.settle({&sender_, receiver});
    }
    send(first_, {.round = 0}, 0);
    world_.clock.advance(kTransferTime);
    sender_.poll();
    fabric().after_poll = [this](FabricEvents* events) {
      for (const Completion& completion : std::exchange(events->completions, {}))
        withheld_.push_back(completion);
    };
  }
  void TearDown() override { arrive(); }

  HookedFabric& fabric() { return static_cast<HookedFabric&>(*sender_.fabric); }

  void send(const Node& to, PayloadHeader header, std::optional<std::uint32_t> hop) {
    header.used = 1;
    sender_.transport->send(sender_.transport->lease().value(), header, {&to.id, 1}, true, hop);
  }
  void arrive() {
    fabric().after_poll = [this](FabricEvents* events) {
      for (const Completion& completion : std::exchange(withheld_, {}))
        events->completions.push_back(completion);
    };
  }
  bool second_has_payload() {
    world_.settle({&sender_, &second_});
    return !second_.events.arrivals.empty();
  }
  void hold_second_hop() {
    send(first_, {.round = 1}, 0);
    send(second_, {.round = 1}, 1);
    ASSERT_FALSE(second_has_payload());
  }

  std::vector<Completion> withheld_;
  ChannelWorld world_;
  Node sender_ = world_.make(ChannelWorld::setup(0, 3), [](std::unique_ptr<Fabric> inner) {
    return std::make_unique<HookedFabric>(std::move(inner));
  });
  Node first_ = world_.make(ChannelWorld::setup(1, 3));
  Node second_ = world_.make(ChannelWorld::setup(2, 3));
};

TEST_F(ChannelOrder, HopWaitsForThePreviousOne) {
  hold_second_hop();
  arrive();
  EXPECT_TRUE(second_has_payload());
}

TEST_F(ChannelOrder, FirstHopWaitsForThePreviousRound) {
  send(first_, {.round = 1}, 1);
  send(second_, {.round = 2}, 0);
  EXPECT_FALSE(second_has_payload());
  arrive();
  EXPECT_TRUE(second_has_payload());
}

// The requests and replies of AD-PSGD have such headers.
TEST_F(ChannelOrder, PhasesAreNotHops) {
  send(first_, {.phase = 0, .round = 1}, std::nullopt);
  send(second_, {.phase = 1, .round = 1}, std::nullopt);
  EXPECT_TRUE(second_has_payload());
}

TEST_F(ChannelOrder, StallDoesNotExtendTheWait) {
  hold_second_hop();
  world_.clock.advance(20 * kTransferTime);
  EXPECT_TRUE(second_has_payload());
}

TEST_F(ChannelOrder, HopDoesNotWaitForAnExcludedLink) {
  hold_second_hop();
  sender_.transport->set_excluded(first_.id, true);
  EXPECT_TRUE(second_has_payload());
}

TEST_F(ChannelOrder, HopDoesNotWaitForADepartedPeer) {
  hold_second_hop();
  sender_.transport->stop_reconnecting(first_.id, 1);
  EXPECT_TRUE(second_has_payload());
}

TEST_F(ChannelOrder, RoundDoesNotWaitForAnExcludedLink) {
  send(first_, {.round = 1}, std::nullopt);
  world_.clock.advance(20 * kTransferTime);
  send(second_, {.round = 2}, std::nullopt);
  EXPECT_FALSE(second_has_payload());
  sender_.transport->set_excluded(first_.id, true);
  EXPECT_TRUE(second_has_payload());
}

}  // namespace
}  // namespace gossamer::testing::channel_order_test
