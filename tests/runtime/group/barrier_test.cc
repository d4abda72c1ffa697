// Tests the barrier with reordered messages, aggregator failures and delayed view changes.
#include "runtime/group/barrier.h"

#include <gtest/gtest.h>

#include <deque>
#include <vector>

#include "base/random.h"

namespace gossamer::barrier_test {
namespace {

class BarrierGroup {
 public:
  explicit BarrierGroup(std::size_t peers) : members_(peers, 1) {
    for (PeerId peer = 0; peer < peers; ++peer) barriers_.emplace_back(peer, peers);
    for (PeerId peer = 0; peer < peers; ++peer) set_members(peer);
    has_view_.resize(peers, true);
  }

  Barrier& operator[](PeerId peer) { return barriers_[peer]; }

  void die(PeerId peer) {
    members_[peer] = 0;
    for (Barrier& barrier : barriers_) barrier.forget(peer);
    std::erase_if(in_flight_, [&](const auto& envelope) { return envelope.message.to == peer; });
    has_view_.assign(has_view_.size(), false);
  }

  // Delivers a random number of messages, preserving the order on each link.
  void advance(Random& random) {
    for (;;) {
      for (PeerId peer = 0; peer < barriers_.size(); ++peer)
        if (!has_view_[peer] && random.below(4) == 0) set_members(peer), has_view_[peer] = true;
      for (PeerId peer = 0; peer < barriers_.size(); ++peer)
        for (auto& message : barriers_[peer].take_messages())
          if (members_[peer] && members_[message.to]) in_flight_.push_back({peer, std::move(message)});
      if (in_flight_.empty()) return;
      std::size_t next = random.below(in_flight_.size());
      for (std::size_t i = 0; i < next; ++i)
        if (in_flight_[i].from == in_flight_[next].from &&
            in_flight_[i].message.to == in_flight_[next].message.to)
          next = i;
      const Envelope envelope = std::move(in_flight_[next]);
      in_flight_.erase(in_flight_.begin() + static_cast<std::ptrdiff_t>(next));
      EXPECT_TRUE(barriers_[envelope.message.to].receive(envelope.from, envelope.message.topic,
                                                         envelope.message.bytes));
      if (random.below(10) == 0) return;
    }
  }

  bool all_released() const {
    for (PeerId peer = 0; peer < barriers_.size(); ++peer)
      if (members_[peer] && !barriers_[peer].released()) return false;
    return true;
  }
  bool is_alive(PeerId peer) const { return members_[peer] != 0; }
  std::size_t alive() const { return members_.size() - std::count(members_.begin(), members_.end(), 0u); }

 private:
  struct Envelope {
    PeerId from;
    Barrier::Message message;
  };
  void set_members(PeerId peer) {
    PeerId lowest = 0;
    while (members_[lowest] == 0) ++lowest;
    if (members_[peer]) barriers_[peer].set_members(lowest, members_);
  }

  std::vector<Incarnation> members_;
  std::vector<Barrier> barriers_;
  std::vector<bool> has_view_;  // by peer: whether it has the current view
  std::deque<Envelope> in_flight_;
};

TEST(Barrier, WaitsForAllAndReturnsMaximum) {
  Random random(1, Purpose::test);
  BarrierGroup group(4);
  for (const PeerId peer : {3, 0, 2}) group[peer].reach(10 + peer);
  for (int i = 0; i < 50; ++i) group.advance(random);
  EXPECT_FALSE(group.all_released());
  group[1].reach(5);
  for (int i = 0; i < 50; ++i) group.advance(random);
  ASSERT_TRUE(group.all_released());
  for (PeerId peer = 0; peer < 4; ++peer) EXPECT_EQ(group[peer].result(), 13u);
}

TEST(Barrier, SurvivorsAgreeAfterFailures) {
  for (std::uint64_t seed = 0; seed < 3000; ++seed) {
    Random random(seed, Purpose::test);
    const std::size_t peers = 2 + random.below(5);
    BarrierGroup group(peers);
    for (int point = 0; point < 4; ++point) {
      std::vector<bool> entered(peers);
      for (int turn = 0; turn < 400 && !(group.all_released() && turn > 200); ++turn) {
        const PeerId peer = static_cast<PeerId>(random.below(peers));
        if (group.is_alive(peer) && !entered[peer]) {
          entered[peer] = true;
          group[peer].reach(100 * point + peer);
        }
        if (group.alive() > 1 && random.below(60) == 0) {
          const PeerId dead = static_cast<PeerId>(random.below(peers));
          if (group.is_alive(dead)) group.die(dead);
        }
        group.advance(random);
      }
      ASSERT_TRUE(group.all_released()) << "seed " << seed << ", point " << point;
      std::optional<std::uint64_t> result;
      for (PeerId peer = 0; peer < peers; ++peer) {
        if (!group.is_alive(peer)) continue;
        ASSERT_EQ(group[peer].result(), result.value_or(group[peer].result())) << "seed " << seed;
        result = group[peer].result();
      }
    }
  }
}

TEST(Barrier, RejectsMalformedMessages) {
  Barrier barrier(0, 2);
  barrier.set_members(0, {1, 1});
  EXPECT_FALSE(barrier.receive(1, Barrier::kReached, "short"));
  EXPECT_FALSE(barrier.receive(1, Barrier::kReleased, std::string(9, '\xff')));
  EXPECT_FALSE(barrier.receive(7, Barrier::kReached, std::string(32, '\0')));
}

}  // namespace
}  // namespace gossamer::barrier_test
