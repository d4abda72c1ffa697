#include "runtime/checkpoint/pause_coordinator.h"

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::pause_coordinator_test {
namespace {

constexpr std::uint64_t kEndless = 5000;  // steps; far more than any fault delays a pause

struct Meeting {
  std::uint64_t step = 0;
  std::uint8_t reasons = 0;
  bool complete = false;
  Time arrived, left;
};

struct Case {
  explicit Case(Choices& choose)
      : peers(choose.between(1, 6)), setup(disturbed_setup(peers, choose)), requests(peers, choose) {}

  // Each peer trains until it has seen all reasons, or has taken its last step.
  void run() {
    Cluster::run(setup, [this](Cluster::Process& self) -> Result<> {
      PauseCoordinator pauses(self.session(), setup.run.timeouts.stall);
      self.poll = [&] { return pauses.poll(); };
      std::vector<Meeting>& own = meetings[self.rank()];
      std::uint8_t& reasons = seen[self.rank()];
      for (std::uint64_t step = 1; step <= last_steps[self.rank()] && reasons != requests.all(); ++step) {
        GOSSAMER_TRY(self.compute());
        if (has_foreign_barriers) GOSSAMER_TRY(self.foreign_barrier());
        pauses.request(requests.made_by(self.rank(), step));
        GOSSAMER_TRY_ASSIGN(const auto pause, pauses.reached(step));
        if (!pause) continue;
        EXPECT_EQ(pause->step, step);
        EXPECT_EQ(pause->reasons & reasons, 0) << "a request was served twice";
        reasons |= pause->reasons;
        const Time arrived = self.now();
        GOSSAMER_TRY_ASSIGN(const bool complete, pauses.meet(own.size() + 1));
        own.push_back({step, pause->reasons, complete, arrived, self.now()});
      }
      pauses.end();
      return self.finish();
    });
  }

  // Peers agree on the meetings that they have held, and leave a complete one only once all are there.
  void check_agreement() const {
    for (const auto& first : meetings)
      for (const auto& second : meetings)
        for (std::size_t i = 0; i < std::min(first.size(), second.size()); ++i) {
          EXPECT_EQ(first[i].step, second[i].step);
          EXPECT_EQ(first[i].reasons, second[i].reasons);
          EXPECT_EQ(first[i].complete, second[i].complete);
          EXPECT_TRUE(!first[i].complete || first[i].left >= second[i].arrived);
        }
  }

  const std::size_t peers;
  sim::SimulationSetup setup;
  const Requests requests;
  bool has_foreign_barriers = false;  // such a collective needs all peers, so none may finish early
  std::vector<std::uint64_t> last_steps = std::vector<std::uint64_t>(peers, kEndless);
  std::vector<std::vector<Meeting>> meetings = std::vector<std::vector<Meeting>>(peers);
  std::vector<std::uint8_t> seen = std::vector<std::uint8_t>(peers);
};

TEST(PauseCoordinator, ServesEachRequestOnceAtOneStep) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.has_foreign_barriers = choose.one_in(2);
    test.run();
    test.check_agreement();
    for (PeerId peer = 0; peer < test.peers; ++peer) {
      EXPECT_EQ(test.seen[peer], test.requests.all());
      for (const Meeting& meeting : test.meetings[peer]) EXPECT_TRUE(meeting.complete);
    }
  });
}

TEST(PauseCoordinator, MeetingIsCompleteUnlessAPeerHasFinished) {
  int complete = 0, incomplete = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    for (std::uint64_t& last : test.last_steps)
      if (choose.one_in(3)) last = Requests::kLatestStep + choose.between(0, 10);
    test.run();
    test.check_agreement();
    for (PeerId peer = 0; peer < test.peers; ++peer) {
      EXPECT_TRUE(test.last_steps[peer] != kEndless || test.seen[peer] == test.requests.all());
      for (const Meeting& meeting : test.meetings[peer]) {
        EXPECT_EQ(meeting.complete, meeting.step <= std::ranges::min(test.last_steps));
        ++(meeting.complete ? complete : incomplete);
      }
    }
  });
  EXPECT_GT(std::min(complete, incomplete), 0);
}

TEST(PauseCoordinator, CrashEndsEveryWait) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    std::ranges::fill(test.last_steps, 200);
    add_crash(test.setup, choose);
    test.run();
    test.check_agreement();
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::pause_coordinator_test
