// Handshakes and memory registration on an RDMA device. The suite `vm` provides one.
#include <gmock/gmock.h>

#include <fstream>
#include <optional>
#include <thread>

#include "tests/transports/channel_backends_fixture.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::channel_rdma_test {
namespace {

using ::testing::HasSubstr;
using ::testing::IsEmpty;

std::vector<Backend> select(std::vector<Backend> backends, const std::vector<std::string>& names) {
  std::erase_if(backends,
                [&](const Backend& backend) { return std::ranges::count(names, backend.name) == 0; });
  return backends;
}

// Counts the registrations of all processes, with the kernel probe that tests/vm/guest.py installs.
std::optional<std::uint64_t> registrations() {
  std::ifstream profile("/sys/kernel/tracing/kprobe_profile");
  std::string name;
  for (std::uint64_t hits = 0, misses = 0; profile >> name >> hits >> misses;)
    if (name == "registration") return hits + misses;
  return std::nullopt;
}

using RdmaRegistration = ChannelBackendsFixture;

TEST_P(RdmaRegistration, EndsAfterFirstPayloads) {
  const auto at_start = registrations();
  if (!at_start) GTEST_SKIP() << "needs the kernel probe of the suite `vm`";
  constexpr std::size_t kSizeMax = 300'000;
  Node a = make(setup(0, kSizeMax)), b = make(setup(1, kSizeMax));
  connect(a, b);
  std::uint64_t number = 0;
  // The sizes cover inline messages, messages that the adapter reads in place, and writes.
  const auto exchange_all_sizes = [&](int repeats) {
    for (int i = 0; i < repeats; ++i)
      for (const std::size_t size : {100u, 2'000u, 7'000u, 16'000u, 40'000u, 300'000u}) {
        exchange(a, b, ++number, size);
        exchange(b, a, ++number, size);
      }
  };
  exchange_all_sizes(2);
  const auto when_steady = registrations();
  ASSERT_GT(when_steady, at_start) << "the probe counts nothing";
  exchange_all_sizes(5);
  EXPECT_EQ(registrations(), when_steady);
}

class RdmaHandshake : public ChannelBackendsFixture {
 protected:
  static constexpr std::size_t kSize = 1000;
  const std::chrono::milliseconds timeout_ = std::chrono::milliseconds(1000) * kTimeoutScale;

  static ChannelsSetup reconnecting(PeerId id, std::size_t peers = 2) {
    ChannelsSetup result = setup(id, kSize, peers);
    result.reconnect_timeout = std::chrono::hours(1);
    return result;
  }
  // Unless it `answers_when_idle`, a node that the test does not poll is like a frozen process.
  Node make_impatient(const ChannelsSetup& setup, bool answers_when_idle) {
    UcxOptions options{.tls = "rc_v,self", .wire_up_timeout = timeout_};
    options.idle_poll_after = answers_when_idle ? timeout_ / 16 : std::chrono::hours(1);
    Node node{.id = setup.self, .fabric = make_ucx(options).value()};
    node.transport = std::make_unique<Channels>(setup, *node.fabric, clock_);
    return node;
  }
};

TEST_P(RdmaHandshake, WaitsForPeerThatIsBusy) {
  Node early = make_impatient(reconnecting(0), true), late = make_impatient(reconnecting(1), true);
  ChannelWorld::introduce_both(early, late);
  must(early.transport->open(1, true));
  const auto has_timed_out = [&] {
    return early.fabric->last_error().find("handshake") != std::string::npos;
  };
  EXPECT_FALSE(until({&early}, has_timed_out, 2 * timeout_)) << early.fabric->last_error();
  must(late.transport->open(0, true));
  exchange(early, late, 1, kSize);
  exchange(late, early, 2, kSize);
  for (Node* node : {&early, &late}) EXPECT_FALSE(node->transport->has_outages());
}

TEST_P(RdmaHandshake, IsRetriedAndReportedIfPeerIsFrozen) {
  Node early = make_impatient(reconnecting(0), false), frozen = make_impatient(reconnecting(1), false);
  ChannelWorld::introduce_both(early, frozen);
  must(early.transport->open(1, true));
  ASSERT_TRUE(
      until({&early}, [&] { return early.fabric->last_error().find("handshake") != std::string::npos; }));
  must(frozen.transport->open(0, true));
  exchange(early, frozen, 1, kSize);
  exchange(frozen, early, 2, kSize);
  ASSERT_TRUE(until({&early, &frozen}, [&] { return early.transport->has_outages(); }));
  const Outage outage = early.transport->take_outages().front();
  EXPECT_TRUE(outage.restored);
  EXPECT_THAT(outage.cause, HasSubstr("the RDMA handshake over rc_verbs did not complete"));
}

// 280 handshakes, in which both ends of all links of new fabrics connect at once.
TEST_P(RdmaHandshake, CompletesRepeatedlyUnderLoad) {
  constexpr PeerId kPeers = 8;
  constexpr int kRepeats = 10;
  const std::jthread load([](const std::stop_token& stop) {
    while (!stop.stop_requested()) {
    }
  });
  std::size_t retried = 0;
  for (int repeat = 0; repeat < kRepeats; ++repeat) {
    std::vector<Node> nodes;
    for (PeerId id = 0; id < kPeers; ++id) nodes.push_back(make(reconnecting(id, kPeers)));
    std::vector<Node*> all;
    std::vector<std::pair<Node*, PeerId>> links;
    for (Node& node : nodes) {
      all.push_back(&node);
      for (Node& other : nodes) {
        if (other.id == node.id) continue;
        must(node.transport->set_peer(other.id, other.fabric->address(), 1));
        links.emplace_back(&node, other.id);
      }
    }
    for (const auto& [node, to] : links) must(node->transport->open(to, true));
    const auto is_open = [](const auto& link) { return link.first->transport->has_credit(link.second); };
    ASSERT_TRUE(until(all, [&] { return std::ranges::all_of(links, is_open); })) << "in repeat " << repeat;
    for (Node& node : nodes) {
      EXPECT_THAT(node.events.gone, IsEmpty());
      for (const Outage& outage : node.transport->take_outages()) {
        EXPECT_TRUE(outage.restored);
        ++retried;
      }
    }
  }
  RecordProperty("retried", static_cast<int>(retried));
}

constexpr auto kName = [](const auto& info) { return info.param.name; };
INSTANTIATE_TEST_SUITE_P(Every, RdmaRegistration,
                         ::testing::ValuesIn(select(all_backends(), {"ucx_rc", "ucx_ud", "libfabric_verbs"})),
                         kName);
INSTANTIATE_TEST_SUITE_P(OnDevice, RdmaRegistration,
                         ::testing::ValuesIn(select(device_backends(),
                                                    {"ucx_rc_staged", "libfabric_verbs_staged"})),
                         kName);
INSTANTIATE_TEST_SUITE_P(Every, RdmaHandshake, ::testing::ValuesIn(select(all_backends(), {"ucx_rc"})),
                         kName);

}  // namespace
}  // namespace gossamer::testing::channel_rdma_test
