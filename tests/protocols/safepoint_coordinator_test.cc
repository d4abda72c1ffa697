// Interleaves the training threads, the background threads and the messages of a safepoint at random.
#include "runtime/coordination/safepoint_coordinator.h"

#include <deque>

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::safepoint_coordinator_test {
namespace {

using Place = PeerStatus::Place;

struct Member {
  SafepointCoordinator safepoints;
  std::set<std::uint64_t> loop_ends = {};
  std::uint64_t step = 1;                                   // the last one that it has begun
  std::map<std::uint64_t, BoundaryDecision> gathered = {};  // by step
  std::map<std::uint64_t, bool> ended = {};                 // whether the end at a step was common
};

class Case {
 public:
  Case(Choices& choose, bool uneven) : choose_(choose), size_(choose.between(1, 6)), requests(size_, choose) {
    for (PeerId rank = 0; rank < size_; ++rank) {
      Member& member = members.emplace_back(Member{SafepointCoordinator(rank, size_)});
      for (const std::uint64_t end : {7, 14, 21})
        member.loop_ends.insert(end + (uneven && choose.one_in(6) ? choose.between(1, 3) : 0));
    }
  }

  void run() {
    const auto has_finished = [](Member& each) { return each.safepoints.own().place == Place::finished; };
    for (int left = 1'000'000; !std::ranges::all_of(members, has_finished); --left) {
      ASSERT_GT(left, 0) << "deadlock";
      const auto rank = static_cast<PeerId>(choose_.between(0, size_ - 1));
      choose_.one_in(3) ? train(rank) : answer(rank);
    }
  }

 private:
  void answer(PeerId rank) {
    const auto from = static_cast<PeerId>(rank == 0 ? choose_.between(0, size_ - 1) : 0);
    if (auto& wire = wires_[{from, rank}]; !wire.empty()) {
      EXPECT_TRUE(members[rank].safepoints.receive(from, wire.front()));
      wire.pop_front();
    }
    for (auto& [to, bytes] : members[rank].safepoints.take_messages()) wires_[{rank, to}].push_back(bytes);
  }

  void train(PeerId rank) {
    Member& self = members[rank];
    PeerStatus& own = self.safepoints.own();
    Place& place = places_[rank];
    if (place == Place::finished) return;
    if (place == Place::training) {
      const auto is_behind = [&](const Member& other) { return other.step < self.step; };
      if (has_foreign_barriers && std::ranges::any_of(members, is_behind)) return;
      own.wants |= requests.made_by(all_request ? 0 : rank, self.step);
      own.place = place = Place::at_boundary;
    }
    const auto decision = self.safepoints.try_leave();
    if (!decision) return;
    if (decision->reasons != 0) self.gathered[self.step] = *decision;
    if (place == Place::loop_ended) self.ended[self.step] = decision->common;
    if (place == Place::at_boundary && self.loop_ends.contains(self.step)) {
      own.place = place = Place::loop_ended;
      return;
    }
    own.place = place = self.step == *self.loop_ends.rbegin() ? Place::finished : Place::training;
    own.earliest_end = ++self.step;
  }

  Choices& choose_;
  const std::size_t size_;
  std::map<std::pair<PeerId, PeerId>, std::deque<std::string>> wires_;
  std::map<PeerId, Place> places_;  // of the training threads

 public:
  const Requests requests;
  std::deque<Member> members;
  bool has_foreign_barriers = false, all_request = false;
};

TEST(SafepointCoordinator, ServesEachRequestOnceAtOneStep) {
  for_each_case([](Choices& choose) {
    Case test(choose, false);
    test.has_foreign_barriers = choose.one_in(2);
    for (Member& member : test.members) member.loop_ends.insert(100);
    test.run();
    for (const Member& member : test.members) {
      int served = 0;
      for (const auto& [step, decision] : member.gathered) {
        served += decision.reasons;
        EXPECT_TRUE(decision.common);
        EXPECT_EQ(decision.reasons, test.members[0].gathered.at(step).reasons);
      }
      EXPECT_EQ(served, test.requests.all());
    }
  });
}

TEST(SafepointCoordinator, RequestOfAllPeersIsServedAtTheEndOfItsStep) {
  for_each_case([](Choices& choose) {
    Case test(choose, false);
    test.all_request = true;
    test.run();
    for (Member& member : test.members)
      for (std::uint64_t step = 1; step <= Requests::kLatestStep; ++step)
        EXPECT_EQ(member.gathered[step].reasons, test.requests.made_by(0, step));
  });
}

TEST(SafepointCoordinator, DecisionIsCommonExactlyIfAllPeersAreThere) {
  std::set<bool> outcomes;
  for_each_case([&](Choices& choose) {
    Case test(choose, true);
    if (choose.one_in(2)) test.members[choose.between(0, test.members.size() - 1)].loop_ends = {7};
    test.run();
    const auto all = [&](auto holds) { return std::ranges::all_of(test.members, holds); };
    for (const Member& member : test.members) {
      for (const auto& end : member.ended)
        EXPECT_EQ(end.second, all([&](const Member& other) { return other.loop_ends.contains(end.first); }));
      for (const auto& at : member.gathered) {
        EXPECT_EQ(at.second.common,
                  all([&](const Member& other) { return other.gathered.contains(at.first); }));
        outcomes.insert(at.second.common);
      }
    }
  });
  EXPECT_EQ(outcomes.size(), 2u);
}

TEST(SafepointCoordinator, SilentPeerIsNotPresentAndStalledOneIsNotWaitedFor) {
  const PeerStatus waiting{.place = Place::at_boundary, .next_boundary = 4, .earliest_end = 5, .wants = 1};
  const PeerStatus ended{.place = Place::loop_ended, .next_boundary = 5, .earliest_end = 5};
  const PeerStatus in_collective{.next_boundary = 4, .earliest_end = 5, .collectives = 1, .stalled = true};
  const auto plan = [](std::vector<std::optional<PeerStatus>> answers) {
    return decide_boundary(answers, 0);
  };
  EXPECT_FALSE(plan({waiting, std::nullopt}).decision);
  EXPECT_FALSE(plan({ended, std::nullopt}).decision);
  EXPECT_EQ(plan({waiting, in_collective}).target, 5u);
  EXPECT_FALSE(plan({ended, in_collective}).decision.value().common);
}

TEST(SafepointCoordinator, SlowFinalSaveKeepsTheRequestForAReply) {
  SafepointCoordinator stopping(0, 2);
  SafepointCoordinator other(1, 2);
  stopping.own().next_boundary = 5;
  other.own().next_boundary = 4;
  stopping.announce(PeerStatus::kStop);
  stopping.own().place = PeerStatus::Place::saving;
  stopping.announce(0);
  for (const auto& [receiver, bytes] : stopping.take_messages()) ASSERT_TRUE(other.receive(0, bytes));
  EXPECT_TRUE(other.take_messages().empty());

  other.own().next_boundary = 5;
  EXPECT_EQ(other.take_messages().size(), 1u) << "it has completed the last step of the stopping peer";
  other.own().stalled = true;
  EXPECT_EQ(other.take_messages().size(), 1u) << "it is waiting for the save";
}

}  // namespace
}  // namespace gossamer::protocol_test::safepoint_coordinator_test
