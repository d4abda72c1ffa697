// Tests the barrier with reordered messages, aggregator failures and delayed view changes.
#include "runtime/session/barrier.h"

#include <gtest/gtest.h>

#include <deque>
#include <vector>

#include "base/random.h"

namespace gossamer {
namespace {

class Room {
 public:
  explicit Room(std::size_t peers) : members_(peers, 1) {
    for (PeerId peer = 0; peer < peers; ++peer) meetings_.emplace_back(peer, peers);
    for (PeerId peer = 0; peer < peers; ++peer) follow(peer);
    follows_.resize(peers, true);
  }

  Barrier& operator[](PeerId peer) { return meetings_[peer]; }

  void die(PeerId peer) {
    members_[peer] = 0;
    for (Barrier& meeting : meetings_) meeting.forget(peer);
    std::erase_if(in_flight_, [&](const auto& letter) { return letter.message.to == peer; });
    follows_.assign(follows_.size(), false);
  }

  // Delivers a random number of messages, preserving the order on each link.
  void settle(Random& random) {
    for (;;) {
      for (PeerId peer = 0; peer < meetings_.size(); ++peer)
        if (!follows_[peer] && random.below(4) == 0) follow(peer), follows_[peer] = true;
      for (PeerId peer = 0; peer < meetings_.size(); ++peer)
        for (auto& message : meetings_[peer].take_messages())
          if (members_[peer] && members_[message.to]) in_flight_.push_back({peer, std::move(message)});
      if (in_flight_.empty()) return;
      std::size_t next = random.below(in_flight_.size());
      for (std::size_t i = 0; i < next; ++i)
        if (in_flight_[i].from == in_flight_[next].from &&
            in_flight_[i].message.to == in_flight_[next].message.to)
          next = i;
      const Letter letter = std::move(in_flight_[next]);
      in_flight_.erase(in_flight_.begin() + static_cast<std::ptrdiff_t>(next));
      EXPECT_TRUE(
          meetings_[letter.message.to].heard(letter.from, letter.message.topic, letter.message.bytes));
      if (random.below(10) == 0) return;
    }
  }

  bool all_met() const {
    for (PeerId peer = 0; peer < meetings_.size(); ++peer)
      if (members_[peer] && !meetings_[peer].met()) return false;
    return true;
  }
  bool here(PeerId peer) const { return members_[peer] != 0; }
  std::size_t alive() const { return members_.size() - std::count(members_.begin(), members_.end(), 0u); }

 private:
  struct Letter {
    PeerId from;
    Barrier::Message message;
  };
  void follow(PeerId peer) {
    PeerId lowest = 0;
    while (members_[lowest] == 0) ++lowest;
    if (members_[peer]) meetings_[peer].follow(lowest, members_);
  }

  std::vector<Incarnation> members_;
  std::vector<Barrier> meetings_;
  std::vector<bool> follows_;  // by peer: whether it has the current view
  std::deque<Letter> in_flight_;
};

TEST(Barrier, WaitsForAllAndReturnsMaximum) {
  Random random(1, Purpose::test);
  Room room(4);
  for (const PeerId peer : {3, 0, 2}) room[peer].reach(10 + peer);
  for (int i = 0; i < 50; ++i) room.settle(random);
  EXPECT_FALSE(room.all_met());
  room[1].reach(5);
  for (int i = 0; i < 50; ++i) room.settle(random);
  ASSERT_TRUE(room.all_met());
  for (PeerId peer = 0; peer < 4; ++peer) EXPECT_EQ(room[peer].result(), 13u);
}

TEST(Barrier, SurvivorsAgreeAfterFailures) {
  for (std::uint64_t seed = 0; seed < 3000; ++seed) {
    Random random(seed, Purpose::test);
    const std::size_t peers = 2 + random.below(5);
    Room room(peers);
    for (int point = 0; point < 4; ++point) {
      std::vector<bool> there(peers);
      for (int turn = 0; turn < 400 && !(room.all_met() && turn > 200); ++turn) {
        const PeerId peer = static_cast<PeerId>(random.below(peers));
        if (room.here(peer) && !there[peer]) {
          there[peer] = true;
          room[peer].reach(100 * point + peer);
        }
        if (room.alive() > 1 && random.below(60) == 0) {
          const PeerId dead = static_cast<PeerId>(random.below(peers));
          if (room.here(dead)) room.die(dead);
        }
        room.settle(random);
      }
      ASSERT_TRUE(room.all_met()) << "seed " << seed << ", point " << point;
      std::optional<std::uint64_t> result;
      for (PeerId peer = 0; peer < peers; ++peer) {
        if (!room.here(peer)) continue;
        ASSERT_EQ(room[peer].result(), result.value_or(room[peer].result())) << "seed " << seed;
        result = room[peer].result();
      }
    }
  }
}

TEST(Barrier, RejectsMalformedMessages) {
  Barrier meeting(0, 2);
  meeting.follow(0, {1, 1});
  EXPECT_FALSE(meeting.heard(1, Barrier::kReached, "short"));
  EXPECT_FALSE(meeting.heard(1, Barrier::kMet, std::string(9, '\xff')));
  EXPECT_FALSE(meeting.heard(7, Barrier::kReached, std::string(24, '\0')));
}

}  // namespace
}  // namespace gossamer
