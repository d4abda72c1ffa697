// Long transfers over each backend with lost messages, early retransmissions and connection resets.
#include <random>

#include "tests/base/reset_connections.h"
#include "tests/transports/channel_backends_fixture.h"

namespace gossamer::testing::channel_stress_test {
namespace {

constexpr std::size_t kSizeMax = 1'200'000;  // several TCP frames
constexpr std::uint64_t kPayloads = 400;

// The receiver computes the size too, so a truncated payload is an error.
std::size_t size_of(std::uint64_t number) {
  std::minstd_rand random(static_cast<unsigned>(number));
  random.discard(2);
  return number % 8 == 0 ? kSizeMax - random() % 1000 : random() % 70'000;
}

// One end of a transfer in both directions. No two payloads have the same contents.
struct End {
  Node node;
  std::uint64_t sent = 0, received = 0;
  std::deque<Arrival> held;

  static std::uint64_t number(PeerId sender, std::uint64_t index) { return 2 * index + sender; }
  bool done() const { return received == kPayloads && held.empty() && node.transport->drained(); }

  static void verify(const Arrival& arrival) {
    const std::size_t size = size_of(arrival.header.round);
    ASSERT_EQ(arrival.bytes.size(), size) << "payload " << arrival.header.round;
    EXPECT_EQ(first_difference(arrival.bytes, arrival.header.round), size)
        << "payload " << arrival.header.round;
  }

  // Payloads are held for a while and verified again, because a late retransmission could overwrite them.
  void advance(std::mt19937& random) {
    const PeerId other = 1 - node.id;
    for (const Arrival& arrival : node.events.arrivals) {
      EXPECT_EQ(arrival.header.round, number(other, ++received));
      verify(held.emplace_back(arrival));
    }
    for (const Fault& fault : node.events.faults) ADD_FAILURE() << fault.error.message;
    EXPECT_TRUE(node.events.gone.empty());
    node.events.clear();
    while (!held.empty() && random() % 3 == 0) {
      verify(held.front());
      node.transport->release(held.front());
      held.pop_front();
    }
    while (sent < kPayloads && node.transport->has_credit(other)) {
      const std::uint64_t next = number(node.id, ++sent);
      node.send(next, size_of(next), other);
    }
  }
};

class ChannelLong : public ChannelBackendsFixture {
 protected:
  void transfer(const FaultOptions& faults) {
    End ends[2];
    for (const PeerId id : {0u, 1u}) {
      ChannelsSetup options = setup(id, kSizeMax);
      options.checksum = false;  // the test must find what a checksum would repair
      options.resend_after = std::chrono::milliseconds(2);
      options.reconnect_timeout = std::chrono::minutes(1);
      ends[id].node = make(options, [&](std::unique_ptr<Fabric> inner) -> std::unique_ptr<Fabric> {
        if (faults.drop_put == 0) return inner;
        FaultOptions own = faults;
        own.seed += id;
        return std::make_unique<FaultyFabric>(std::move(inner), own);
      });
    }
    connect(ends[0].node, ends[1].node);

    std::mt19937 random(static_cast<unsigned>(faults.seed));
    std::uint64_t next_reset = 10;
    int resets = 0;
    const auto step = [&] {
      for (End& end : ends) end.advance(random);
      if (const auto both = std::min(ends[0].received, ends[1].received);
          has_sockets() && both >= next_reset) {
        resets += reset_connections() > 0;
        next_reset = both + 10 + random() % 30;
      }
      return HasFailure() || (ends[0].done() && ends[1].done());
    };
    EXPECT_TRUE(until({&ends[0].node, &ends[1].node}, step, 10 * kTimeout))
        << "received " << ends[0].received << " and " << ends[1].received;
    EXPECT_TRUE(!has_sockets() || resets >= 5);
  }

  static bool has_sockets() { return GetParam().name.ends_with("tcp"); }
};

TEST_P(ChannelLong, DeliversEveryByteOverAReliableFabric) { transfer({}); }

TEST_P(ChannelLong, DeliversEveryByteOverALossyFabric) {
  transfer({.reject = .05,
            .delay_completion = .1,
            .delay_notification = .1,
            .reorder = .3,
            .drop_put = .03,
            .drop_notification = .03,
            .duplicate_notification = .1});
}

INSTANTIATE_TEST_SUITE_P(Every, ChannelLong, ::testing::ValuesIn(all_backends()),
                         [](const auto& info) { return info.param.name; });

}  // namespace
}  // namespace gossamer::testing::channel_stress_test
