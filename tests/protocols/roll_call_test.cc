#include "runtime/checkpoint/roll_call.h"

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::roll_call_test {
namespace {

constexpr std::uint64_t kEndless = 20'000;  // steps; far more than any fault delays a call

struct Gathering {
  std::uint8_t reasons = 0;
  std::uint64_t collectives = 0;
  Time arrived, left;
};

struct Case {
  explicit Case(Choices& choose)
      : peers(choose.between(1, 6)),
        setup(disturbed_setup(peers, choose)),
        requests(peers, choose),
        urgent(static_cast<std::uint8_t>(choose.between(0, requests.all()))) {}

  // Each peer trains until it has seen all reasons, or has taken its last step.
  void run() {
    Cluster::run(setup, [this](Cluster::Process& self) -> Result<> {
      Group& group = self.session().group();
      RollCall roll_call(self.session(), self.clock(), setup.run.timeouts.stall, urgent);
      self.poll = [&] { return roll_call.poll(); };
      std::uint8_t& reasons = seen[self.rank()];
      for (std::uint64_t step = 1; step <= last_steps[self.rank()] && reasons != requests.all(); ++step) {
        GOSSAMER_TRY(self.compute());
        if (barrier_interval > 0 && step % barrier_interval == 0)
          GOSSAMER_TRY(barriers_are_foreign ? self.foreign_barrier() : group.barrier());
        roll_call.request(requests.made_by(self.rank(), step));
        const Time arrived = self.now();
        GOSSAMER_TRY_ASSIGN(const RollCall::Outcome outcome, roll_call.reached());
        EXPECT_EQ(outcome.reasons & reasons, 0) << "a request was served twice";
        reasons |= outcome.reasons;
        if (outcome.reasons == 0) continue;
        if (!outcome.complete) {
          ++incomplete;
          continue;
        }
        gatherings[self.rank()].push_back({outcome.reasons, group.collectives_begun(), arrived, self.now()});
        GOSSAMER_TRY(group.barrier());  // as a checkpoint does
      }
      roll_call.end();
      return self.finish();
    });
  }

  // At a complete call, all peers are at a boundary at the same time, and between the same two collectives.
  void check_agreement() const {
    for (const auto& first : gatherings)
      for (const auto& second : gatherings) {
        EXPECT_TRUE(!setup.faults.crashes.empty() || first.size() == second.size());
        for (std::size_t i = 0; i < std::min(first.size(), second.size()); ++i) {
          EXPECT_EQ(first[i].reasons, second[i].reasons);
          EXPECT_EQ(first[i].collectives, second[i].collectives);
          EXPECT_TRUE(first[i].left >= second[i].arrived);
        }
      }
  }

  const std::size_t peers;
  sim::SimulationSetup setup;
  const Requests requests;
  const std::uint8_t urgent;
  std::uint64_t barrier_interval = 0;  // in steps; 0 for none
  bool barriers_are_foreign = false;
  std::vector<std::uint64_t> last_steps = std::vector<std::uint64_t>(peers, kEndless);
  std::vector<std::vector<Gathering>> gatherings = std::vector<std::vector<Gathering>>(peers);
  std::vector<std::uint8_t> seen = std::vector<std::uint8_t>(peers);
  int incomplete = 0;
};

TEST(RollCall, GathersAllPeersBetweenTheCollectivesOfTheScript) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.barrier_interval = choose.one_of<std::uint64_t>({0, 1, 3, 25});
    test.run();
    test.check_agreement();
    EXPECT_EQ(test.incomplete, 0);
    for (const std::uint8_t reasons : test.seen) EXPECT_EQ(reasons, test.requests.all());
  });
}

// The peers may never gather, because the collective can begin before the call arrives.
TEST(RollCall, NeverKeepsAPeerFromAForeignCollective) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.barrier_interval = choose.one_of<std::uint64_t>({1, 3, 25});
    test.barriers_are_foreign = true;
    std::ranges::fill(test.last_steps, 30);
    test.run();
    test.check_agreement();
  });
}

TEST(RollCall, ServesTheOthersAfterAPeerHasFinished) {
  int incomplete = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    for (std::uint64_t& last : test.last_steps)
      if (choose.one_in(3)) last = Requests::kLatestStep + choose.between(0, 10);
    test.run();
    test.check_agreement();
    for (PeerId peer = 0; peer < test.peers; ++peer)
      EXPECT_TRUE(test.last_steps[peer] != kEndless || test.seen[peer] == test.requests.all());
    incomplete += test.incomplete;
  });
  EXPECT_GT(incomplete, 0);
}

TEST(RollCall, CrashEndsEveryWait) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.barrier_interval = choose.one_of<std::uint64_t>({0, 3});
    std::ranges::fill(test.last_steps, 200);
    add_crash(test.setup, choose);
    test.run();
    test.check_agreement();
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::roll_call_test
