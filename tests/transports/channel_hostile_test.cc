// Tests channels against protocol violations. After each test, traffic with a well-behaved peer must still
// work.
#include <limits>
#include <random>

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_hostile_test {
namespace {

class ChannelHostile : public ChannelFixture {
 protected:
  static ChannelsSetup three(PeerId self) { return ChannelWorld::setup(self, 3); }

  // Peer 0 is the victim, peer 1 is the attacker, and peer 2 is well-behaved.
  void SetUp() override {
    ChannelFixture::SetUp();
    if (IsSkipped()) return;
    must(victim_.transport->set_peer(1, attacker_.fabric->address(), 1));
    attacker_.connect_to(victim_);
    ChannelWorld::introduce_both(victim_, good_);
    world_.connect(victim_, good_);
    world_.connect(good_, victim_);
  }
  void TearDown() override {
    if (!HasFatalFailure() && !IsSkipped()) expect_good_peer_works();
  }

  // Checks that payloads to and from the well-behaved peer arrive.
  void expect_good_peer_works() {
    for (int i = 0; i < 5; ++i) {
      victim_.events.clear();
      good_.events.clear();
      ASSERT_TRUE(world_.until(
          {&victim_, &good_},
          [&] { return victim_.transport->has_credit(2) && good_.transport->has_credit(0); }, 1000));
      const auto number = ++served_;
      victim_.send(number, 100, 2);
      good_.send(number, 100, 0);
      ASSERT_TRUE(world_.until(
          {&victim_, &good_},
          [&] { return !victim_.events.arrivals.empty() && !good_.events.arrivals.empty(); }, 1000));
      EXPECT_EQ(first_difference(victim_.events.arrivals[0].bytes, number), 100u);
      EXPECT_EQ(first_difference(good_.events.arrivals[0].bytes, number), 100u);
      victim_.transport->release(victim_.events.arrivals[0]);
      good_.transport->release(good_.events.arrivals[0]);
    }
  }

  // Sends a notification from the attacker and returns the victim's faults.
  const std::vector<Fault>& inject(std::span<const std::byte> notification) {
    victim_.events.clear();
    attacker_.notify(notification);
    victim_.poll();
    attacker_.poll();
    return victim_.events.faults;
  }
  void expect_fault(std::span<const std::byte> notification, Errc code, const std::string& word,
                    PeerId expected_peer = 1) {
    const auto& faults = inject(notification);
    ASSERT_EQ(faults.size(), 1u) << word;
    EXPECT_EQ(faults[0].error.code, code) << faults[0].error.message;
    EXPECT_EQ(faults[0].peer, expected_peer) << faults[0].error.message;
    EXPECT_NE(faults[0].error.message.find(word), std::string::npos) << faults[0].error.message;
    EXPECT_TRUE(victim_.events.arrivals.empty());
  }
  // Completes the handshake between the victim and the attacker in both directions.
  void open_both_directions() {
    must(victim_.transport->open(1, true));
    inject(attacker_.hello());
    ASSERT_TRUE(victim_.transport->has_credit(1));
    world_.clock.advance(std::chrono::milliseconds(250));
    victim_.poll();
    attacker_.poll();
    ASSERT_EQ(attacker_.slots, 2u);
    attacker_.target = attacker_.link->open(attacker_.granted).value();
    auto known = RawPeer::Hello{};
    known.flags = 3;
    inject(attacker_.hello(known));
  }

  RawPeer attacker_{1, world_.hub};
  Node victim_ = world_.make(three(0));
  Node good_ = world_.make(three(2));
  std::uint64_t served_ = 0;
};
IN_EVERY_MEMORY(ChannelHostile);

TEST_P(ChannelHostile, RejectsInvalidHello) {
  expect_fault(attacker_.hello({.run = 8}), Errc::version, "another run");
  expect_fault(attacker_.hello({.payload_size_max = 101}), Errc::version, "same model size");
  expect_fault(attacker_.hello({.version = 2}), Errc::version, "wire version 2");
  expect_fault(attacker_.hello({.slots = 65}), Errc::corrupt, "malformed");
  expect_fault(attacker_.hello({.slot_size = 0}), Errc::corrupt, "malformed");
  expect_fault(attacker_.hello({.slot_size = 1024}), Errc::corrupt, "malformed");
  expect_fault(attacker_.hello({.slot_size = ~std::uint64_t{0}}), Errc::corrupt, "malformed");
  EXPECT_FALSE(victim_.transport->has_credit(1));
}

// With undersized slots, payloads would overlap or overflow the mailbox.
TEST_P(ChannelHostile, RejectsUndersizedSlots) {
  expect_fault(attacker_.hello({.slot_size = 99}), Errc::corrupt, "slots of 99 bytes");
  EXPECT_FALSE(victim_.transport->has_credit(1));
  inject(attacker_.hello({.slot_size = 100}));
  EXPECT_TRUE(victim_.transport->has_credit(1));
}

TEST_P(ChannelHostile, AttributesAnonymousFaultsToSelf) {
  const auto hello = attacker_.hello();
  for (const std::size_t size : {1u, 4u, 8u, 11u})
    expect_fault(std::span(hello).first(size), Errc::corrupt, "without a valid Gossamer header", 0);
  expect_fault(std::span(hello).first(30), Errc::corrupt, "malformed", 1);
  expect_fault(truncated(attacker_.payload(1), 63), Errc::corrupt, "payload header", 0);
  attacker_.id = 77;
  expect_fault(truncated(attacker_.hello(), 30), Errc::corrupt, "malformed", 0);
  Writer unknown = attacker_.prefix(9);
  attacker_.id = 1;
  expect_fault(unknown.view(), Errc::corrupt, "unknown kind 9", 0);
  expect_fault(attacker_.prefix(9).view(), Errc::corrupt, "unknown kind 9", 1);
}

TEST_P(ChannelHostile, RejectsAckForUnsentPayload) {
  open_both_directions();
  expect_fault(attacker_.ack(1, 0), Errc::corrupt, "acknowledgement for payload 1 (last sent: 0)");
  victim_.send(1, 10, 1);
  expect_fault(attacker_.ack(0, 1), Errc::corrupt, "invalid acknowledgement");
  expect_fault(attacker_.ack(~Sequence{0}, 0), Errc::corrupt, "invalid acknowledgement");
  expect_fault(truncated(attacker_.ack(1, 1), 35), Errc::corrupt, "malformed");
  EXPECT_TRUE(victim_.events.deliveries.empty());
  EXPECT_TRUE(inject(attacker_.ack(1, 1)).empty());
  EXPECT_EQ(victim_.events.deliveries.size(), 1u);
  EXPECT_TRUE(inject(attacker_.ack(1, 1)).empty());
  EXPECT_TRUE(inject(attacker_.ack(0, 0)).empty()) << "an older acknowledgement may come late";
  EXPECT_TRUE(victim_.events.deliveries.empty());
}

TEST_P(ChannelHostile, RejectsTruncatedPingAndIgnoresBogusReply) {
  open_both_directions();
  Writer ping = attacker_.prefix(6);
  expect_fault(ping.view(), Errc::corrupt, "malformed ping");
  for (const std::int64_t time : {std::numeric_limits<std::int64_t>::min(), std::int64_t{-1},
                                  std::numeric_limits<std::int64_t>::max()}) {
    Writer answer = attacker_.prefix(6);
    answer.put(time);
    answer.put<std::uint32_t>(1);
    EXPECT_TRUE(inject(answer.view()).empty());
  }
}

TEST_P(ChannelHostile, RejectsTruncatedRequest) {
  open_both_directions();
  expect_fault(attacker_.prefix(5).view(), Errc::corrupt, "malformed request");
}

TEST_P(ChannelHostile, EnforcesSizeAndCreditLimits) {
  expect_fault(attacker_.payload(1), Errc::corrupt, "no mailbox");
  open_both_directions();
  expect_fault(attacker_.payload(0), Errc::corrupt, "without credit");
  expect_fault(attacker_.payload(3), Errc::corrupt, "without credit");
  expect_fault(attacker_.payload(~Sequence{0}), Errc::corrupt, "without credit");
  expect_fault(attacker_.payload(1, 101), Errc::corrupt, "the maximum is 100");
  expect_fault(attacker_.payload(1, ~std::uint64_t{0}), Errc::corrupt, "the maximum is 100");
  auto wrong_version = attacker_.payload(1);
  wrong_version[4] = std::byte{9};
  expect_fault(wrong_version, Errc::version, "peer 1", 0);
  // Payloads arrive in order and once, even if their notifications are repeated.
  EXPECT_TRUE(inject(attacker_.payload(2)).empty());
  EXPECT_TRUE(victim_.events.arrivals.empty()) << "2 before 1";
  EXPECT_TRUE(inject(attacker_.payload(2)).empty());
  EXPECT_TRUE(inject(attacker_.payload(1)).empty());
  ASSERT_EQ(victim_.events.arrivals.size(), 2u);
  const auto arrivals = victim_.events.arrivals;
  EXPECT_TRUE(inject(attacker_.payload(1)).empty());
  EXPECT_TRUE(inject(attacker_.payload(2)).empty());
  EXPECT_TRUE(victim_.events.arrivals.empty());
  expect_fault(attacker_.payload(3), Errc::corrupt, "without credit");
  victim_.transport->release(arrivals[0]);
  EXPECT_DEATH(victim_.transport->release(arrivals[0]), "released twice");
  EXPECT_TRUE(inject(attacker_.payload(3)).empty());
  EXPECT_EQ(victim_.events.arrivals.size(), 1u);
}

TEST_P(ChannelHostile, IgnoresOtherIncarnations) {
  open_both_directions();
  victim_.send(1, 10, 1);
  attacker_.incarnation = 2;
  EXPECT_TRUE(inject(attacker_.payload(1)).empty());
  EXPECT_TRUE(victim_.events.arrivals.empty());
  EXPECT_TRUE(inject(attacker_.ack(1, 1)).empty());
  EXPECT_TRUE(victim_.events.deliveries.empty());
  attacker_.incarnation = 1;
  attacker_.to = 9;  // meant for another incarnation of the victim
  EXPECT_TRUE(inject(attacker_.ack(1, 1)).empty());
  EXPECT_TRUE(victim_.events.deliveries.empty());
  attacker_.to = 1;
  EXPECT_TRUE(inject(attacker_.ack(1, 1)).empty());
  EXPECT_EQ(victim_.events.deliveries.size(), 1u);
}

// A hello that requests a reply gets one; a reply does not.
TEST_P(ChannelHostile, RepliesToHelloAtMostOnce) {
  open_both_directions();
  attacker_.poll();
  RawPeer::Hello ask;
  ask.flags = 1;
  int answers = 0;
  for (int i = 0; i < 500; ++i) {
    inject(attacker_.hello(ask));
    answers += static_cast<int>(std::count_if(attacker_.events.notifications.begin(),
                                              attacker_.events.notifications.end(), is_hello));
  }
  EXPECT_GT(answers, 0);
  EXPECT_LE(answers, 500);
  ask.flags = 3;
  for (int i = 0; i < 500; ++i) {
    inject(attacker_.hello(ask));
    EXPECT_EQ(
        std::count_if(attacker_.events.notifications.begin(), attacker_.events.notifications.end(), is_hello),
        0);
  }
  EXPECT_TRUE(victim_.events.faults.empty());
}

// Sends valid notifications with changed bits or bytes, truncated or extended ones, and random bytes.
TEST_P(ChannelHostile, IsolatesMutatedNotifications) {
  std::mt19937_64 random(42);
  Sequence sent = 0;
  std::size_t faults = 0, arrivals = 0;
  std::vector<std::size_t> restarts;
  open_both_directions();
  for (int i = 0; i < 30000; ++i) {
    std::vector<std::byte> notification;
    switch (random() % 4) {
      case 0: notification = attacker_.hello(); break;
      case 1: notification = attacker_.ack(random() % 4, random() % 4); break;
      case 2:
        notification =
            attacker_.payload(random() % 6, random() % 110, static_cast<std::uint32_t>(random() % 2));
        break;
      default:
        notification.resize(random() % (kNotificationSizeMax + 1));
        for (std::byte& byte : notification) byte = static_cast<std::byte>(random());
    }
    for (auto changes = random() % 4; changes > 0 && !notification.empty(); --changes) {
      const std::size_t at = random() % notification.size();
      switch (random() % 3) {
        case 0: notification[at] ^= static_cast<std::byte>(1u << random() % 8); break;
        case 1: notification[at] = static_cast<std::byte>(random()); break;
        default:
          notification.resize(
              std::min<std::size_t>(kNotificationSizeMax, random() % 2 ? at : notification.size() + at));
      }
    }
    faults += inject(notification).size();
    for (const Fault& fault : victim_.events.faults) {
      EXPECT_LT(fault.peer, 3u);
      EXPECT_FALSE(fault.error.message.empty());
    }
    for (const Arrival& arrival : victim_.events.arrivals) {
      ++arrivals;
      EXPECT_LE(arrival.bytes.size(), 100u);
      std::uint64_t sum = 0;
      for (const std::byte byte : copied(arrival.bytes)) sum += static_cast<std::uint64_t>(byte);
      EXPECT_LE(sum, 25500u);
      victim_.transport->release(arrival);
    }
    if (random() % 8 == 0 && victim_.transport->has_credit(1)) {
      victim_.send(++sent, 10, 1);
    }
    world_.clock.advance(std::chrono::milliseconds(7));
    if (!victim_.events.gone.empty()) {
      // A mutation raised the incarnation. Register the attacker again, as the control plane would.
      restarts.push_back(static_cast<std::size_t>(i));
      victim_.transport->drop_peer(1);
      must(victim_.transport->set_peer(1, attacker_.fabric->address(), 1));
      must(victim_.transport->open(1, true));
    }
    if (i % 1000 == 0) expect_good_peer_works();
  }
  EXPECT_GT(faults, 1000u);
  EXPECT_GT(arrivals, 10u) << "no mutated notification passed the checks";
  EXPECT_GT(restarts.size(), 10u);
}

class ChannelChecksum : public ::testing::TestWithParam<std::tuple<bool, PayloadMemory>> {};
class ChannelChecksums : public ChannelFixture {};
IN_EVERY_MEMORY(ChannelChecksums);

TEST_P(ChannelChecksum, DetectsBitFlipWhenEnabled) {
  const auto& [on, memory] = GetParam();
  if (!memory.missing.empty()) GTEST_SKIP() << memory.missing;
  ChannelWorld world(memory);
  HookedFabric* hooks = nullptr;
  ChannelsSetup setup = ChannelWorld::setup(0);
  setup.checksum = on;
  Node a = world.make(setup);
  setup.self = 1;
  Node b = world.make(setup, [&](std::unique_ptr<Fabric> inner) {
    auto made = std::make_unique<HookedFabric>(std::move(inner));
    hooks = made.get();
    return made;
  });
  ChannelWorld::introduce_both(a, b);
  world.connect(a, b);
  ASSERT_EQ(hooks->allocated.size(), 1u);  // the mailbox
  // Flip a bit in slot 0 after the data arrives but before the Channels object reads it.
  hooks->after_poll = [&](FabricEvents* events) {
    for (const Notification& notification : events->notifications)
      if (is_payload(notification)) {
        const PayloadBytes<std::byte> one(hooks->allocated[0].data + 99, 1, hooks->device());
        std::byte flipped = copied(one)[0] ^ std::byte{1};
        std::string error;
        EXPECT_TRUE(copy_bytes(one.device(), &flipped, one.address(), 1, &error)) << error;
      }
    hooks->after_poll = {};
  };
  a.send(1, 100, 1);
  world.settle({&a, &b});
  hooks->after_poll = {};
  a.send(2, 100, 1);
  world.settle({&a, &b});
  if (!on) {
    ASSERT_EQ(b.events.arrivals.size(), 2u);
    EXPECT_TRUE(b.events.faults.empty());
    return;
  }
  ASSERT_EQ(b.events.faults.size(), 1u);
  EXPECT_EQ(b.events.faults[0].peer, 0u);
  EXPECT_EQ(b.events.faults[0].error.code, Errc::corrupt);
  EXPECT_NE(b.events.faults[0].error.message.find("payload 1 from peer 0 is corrupt"), std::string::npos);
  ASSERT_EQ(b.events.arrivals.size(), 1u) << "only the next payload is delivered";
  EXPECT_EQ(b.events.arrivals[0].header.sequence, 2u);
  EXPECT_TRUE(a.transport->has_credit(1)) << "the slot of the corrupt payload is free again";
}

INSTANTIATE_TEST_SUITE_P(OnAndOff, ChannelChecksum,
                         ::testing::Combine(::testing::Bool(), ::testing::ValuesIn(payload_memories())),
                         [](const auto& info) {
                           return std::string(std::get<0>(info.param) ? "on" : "off") + "_in_" +
                                  std::get<1>(info.param).name;
                         });

TEST_P(ChannelChecksums, RejectsMissingChecksum) {
  ChannelsSetup setup = ChannelWorld::setup(0);
  setup.checksum = true;
  Node victim = world_.make(setup);
  Node unchecked = world_.make(ChannelWorld::setup(1));
  ChannelWorld::introduce_both(victim, unchecked);
  world_.connect(unchecked, victim);
  unchecked.send(1, 10, 0);
  world_.settle({&victim, &unchecked});
  ASSERT_EQ(victim.events.faults.size(), 1u);
  EXPECT_NE(victim.events.faults[0].error.message.find("without a checksum"), std::string::npos);
  EXPECT_TRUE(victim.events.arrivals.empty());
}

}  // namespace
}  // namespace gossamer::testing::channel_hostile_test
