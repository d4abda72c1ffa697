// Runs ControlAllReduce with random message delays, failures and failure detection delays.
#include "runtime/group/control_all_reduce.h"

#include <gtest/gtest.h>

#include <random>

namespace gossamer::control_all_reduce_test {
namespace {

constexpr PeerId kPeers = 5;
constexpr std::size_t kCalls = 3;

class ControlAllReduceCluster {
 public:
  ControlAllReduceCluster() {
    for (PeerId self = 0; self < kPeers; ++self) {
      peers_.emplace_back(self, [this, self](PeerId peer, Incarnation) { return !detected_[self][peer]; });
      begin(self);
    }
  }

  // `self` receives a message from `other`, or learns that it has failed.
  void advance(PeerId self, PeerId other, bool detect) {
    if (failed[self]) return;
    ControlAllReduce& peer = peers_[self];
    if (detect) {
      detected_[self][other] = failed[other];
    } else if (auto& queue = queues_[other][self]; !queue.empty()) {
      EXPECT_TRUE(peer.receive(other, queue.front()));
      queue.pop_front();
    }
    if (const auto values = peer.take_values()) {
      std::string joined;
      for (const auto& [rank, value] : *values) joined += value;
      peer.decide(joined);
    }
    for (auto& [to, bytes] : peer.take_messages()) queues_[self][to].push_back(std::move(bytes));
    if (!peer.result() || results[self].size() == kCalls) return;
    results[self].push_back(*peer.result());
    if (results[self].size() < kCalls) begin(self);
  }

  static std::string value_of(PeerId peer, std::size_t call) {
    return {static_cast<char>('a' + peer), static_cast<char>('0' + call)};
  }

  bool failed[kPeers] = {};
  std::vector<std::string> results[kPeers];

 private:
  void begin(PeerId self) {
    const std::size_t call = results[self].size();
    peers_[self].begin({7, call + 1}, std::vector<Incarnation>(kPeers, 1), value_of(self, call));
  }

  std::vector<ControlAllReduce> peers_;
  bool detected_[kPeers][kPeers] = {};
  std::deque<std::string> queues_[kPeers][kPeers];  // by sender and receiver
};

TEST(ControlAllReduce, SurvivorsGetEqualResults) {
  for (unsigned seed = 0; seed < 200; ++seed) {
    std::minstd_rand random(seed + 1);
    const auto below = [&](PeerId limit) { return static_cast<PeerId>(random() % limit); };
    ControlAllReduceCluster cluster;
    for (int event = 0; event < 2500; ++event) {
      if (event < 600 && below(150) == 0) cluster.failed[below(kPeers - 2)] = true;
      const PeerId self = below(kPeers), other = below(kPeers);
      cluster.advance(self, other, below(3) == 0);
    }
    for (PeerId peer = 0; peer < kPeers; ++peer) {
      if (cluster.failed[peer]) continue;
      ASSERT_EQ(cluster.results[peer].size(), kCalls) << seed;
      ASSERT_EQ(cluster.results[peer], cluster.results[kPeers - 1]) << seed;
      for (std::size_t call = 0; call < kCalls; ++call)
        ASSERT_NE(cluster.results[peer][call].find(cluster.value_of(peer, call)), std::string::npos) << seed;
    }
  }
}

TEST(ControlAllReduce, RejectsTruncatedMessage) { EXPECT_FALSE(ControlAllReduce(0, {}).receive(1, "short")); }

}  // namespace
}  // namespace gossamer::control_all_reduce_test
