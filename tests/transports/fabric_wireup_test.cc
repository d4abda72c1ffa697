// Kills processes while they are connecting. The survivors must keep communicating and shut down cleanly.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <random>
#include <thread>

#include "tests/transports/fabric_child.h"

namespace gossamer::testing::fabric_wireup_test {
namespace {

constexpr std::size_t kPeers = 6;

class FabricWireUp : public ::testing::TestWithParam<TransportCase> {
 protected:
  void SetUp() override {
    if (const std::string reason = missing(GetParam()); !reason.empty()) GTEST_SKIP() << reason;
  }

  struct Peer {
    std::unique_ptr<Child> child;
    std::string address;
    RemoteRegion region;
    bool alive = true;
  };

  // Kills some peers and lets one leave, at times chosen by the seed.
  void kill_some_peers(std::uint64_t seed) {
    std::mt19937_64 random(seed);
    std::vector<Peer> peers(kPeers);
    for (Peer& peer : peers) peer.child = std::make_unique<Child>(GetParam(), "mesh");
    for (Peer& peer : peers) ASSERT_TRUE(peer.child->hello(&peer.address, &peer.region));
    const std::size_t killed = 1 + random() % 3;
    std::vector<std::size_t> order(kPeers);
    for (std::size_t i = 0; i < kPeers; ++i) order[i] = i;
    std::ranges::shuffle(order, random);
    for (const std::size_t i : order) introduce(peers, i);
    for (std::size_t k = 0; k <= killed; ++k) {
      std::this_thread::sleep_for(std::chrono::microseconds(random() % 4000));
      Peer& victim = peers[order[k]];
      victim.alive = false;
      if (k < killed) {
        victim.child->kill();
      } else {
        victim.child->close_input();
      }
    }
    for (std::uint64_t number = 1; number <= 2; ++number) {
      for (std::size_t i = 0; i < kPeers; ++i)
        if (peers[i].alive) {
          ASSERT_TRUE(peers[i].child->send(std::to_string(number) + ' ' + alive_mask(peers, i)));
        }
      for (std::size_t i = 0; i < kPeers; ++i) {
        if (!peers[i].alive) continue;
        std::string answer;
        ASSERT_TRUE(peers[i].child->receive(&answer))
            << "peer " << i << " did not receive from all live peers";
        ASSERT_EQ(answer, "ok");
      }
    }
    for (std::size_t i = 0; i < kPeers; ++i)
      if (peers[i].alive) peers[i].child->close_input();
    for (std::size_t i = 0; i < kPeers; ++i)
      if (peers[i].alive || i == order[killed]) {
        EXPECT_EQ(peers[i].child->finish(), 0) << "peer " << i;
      }
  }

  void repeat(int rounds) {
    const char* const chosen = std::getenv("GOSSAMER_TEST_SEED");
    const std::uint64_t first = chosen ? std::strtoull(chosen, nullptr, 10) : std::random_device()();
    for (int i = 0; i < rounds; ++i) {
      const std::uint64_t seed = first + static_cast<std::uint64_t>(i);
      kill_some_peers(seed);
      if (HasFailure()) FAIL() << "with GOSSAMER_TEST_SEED=" << seed << ", in round " << i;
    }
  }

 private:
  static void introduce(std::vector<Peer>& peers, std::size_t to) {
    Child& child = *peers[to].child;
    bool delivered = child.send(std::to_string(to)) && child.send(std::to_string(kPeers - 1));
    for (std::size_t i = 0; i < kPeers; ++i) {
      if (i == to) continue;
      const RemoteRegion& region = peers[i].region;
      delivered = delivered && child.send(peers[i].address) && child.send(region.key) &&
                  child.send(std::string(reinterpret_cast<const char*>(&region.address), 8)) &&
                  child.send(std::string(reinterpret_cast<const char*>(&region.size), 8));
    }
    EXPECT_TRUE(delivered);
  }

  static std::string alive_mask(const std::vector<Peer>& peers, std::size_t excluded) {
    std::string text;
    for (std::size_t i = 0; i < kPeers; ++i)
      if (i != excluded) text += peers[i].alive ? '1' : '0';
    return text;
  }
};

// Fewer rounds for libfabric, because it takes 0.4 s to start.
TEST_P(FabricWireUp, SurvivesKillsDuringConnect) { repeat(GetParam().kind == "libfabric" ? 2 : 8); }

using FabricWireUpChaos = FabricWireUp;
TEST_P(FabricWireUpChaos, SurvivesKillsDuringConnect) { repeat(GetParam().kind == "libfabric" ? 60 : 400); }

// libfabric's shm is tested only with mapped memory, so that its own queues are not used. If a process is
// killed while it holds the lock of its queue, the next sender hangs inside libfabric (1.17;
// docs/reference/clusters.md).
const auto kTransports = ::testing::Values(TransportCase{"builtin_tcp", "tcp", "", "", false},
                                           TransportCase{"tcp", "ucx", "tcp,self", "lo"},
                                           TransportCase{"shared_memory", "ucx", "posix,sysv,self", ""},
                                           TransportCase{"libfabric_tcp", "libfabric", "tcp", "lo", false},
                                           TransportCase{"libfabric_shm", "libfabric", "shm", ""});
INSTANTIATE_TEST_SUITE_P(Over, FabricWireUp, kTransports, [](const auto& info) { return info.param.name; });
INSTANTIATE_TEST_SUITE_P(Over, FabricWireUpChaos, kTransports,
                         [](const auto& info) { return info.param.name; });

}  // namespace
}  // namespace gossamer::testing::fabric_wireup_test
