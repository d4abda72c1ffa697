#include "runtime/checkpoint/roll_call.h"

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::roll_call_test {
namespace {

constexpr std::uint64_t kEndless = 20'000;  // steps; far more than any fault delays a call

struct Gathering {
  std::uint8_t reasons = 0;
  std::uint64_t collectives = 0;
  Time arrived, left;
  std::uint64_t step = 0;  // on which a tentative one has agreed
  bool missed = false;     // this peer had given up, and learned the outcome later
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
      std::uint8_t& reasons = seen[self.rank()];
      std::uint8_t attempted = 0;  // the reasons of the last tentative gathering
      const auto record_missed = [&] {
        const auto step = roll_call.take_missed();
        if (!step) return;
        reasons |= attempted;
        gatherings[self.rank()].push_back({.reasons = attempted, .step = *step, .missed = true});
      };
      self.poll = [&] { return roll_call.poll().map(record_missed); };
      for (std::uint64_t step = 1; step <= last_steps[self.rank()] && reasons != requests.all(); ++step) {
        GOSSAMER_TRY(self.compute());
        if (barrier_interval > 0 && step % barrier_interval == 0)
          GOSSAMER_TRY(barriers_are_foreign ? self.foreign_barrier() : group.barrier());
        roll_call.request(requests.made_by(self.rank(), step));
        const Time arrived = self.now();
        GOSSAMER_TRY_ASSIGN(const RollCall::Outcome outcome, roll_call.reached());
        record_missed();
        EXPECT_EQ(outcome.reasons & reasons, 0) << "a request was served twice";
        Gathering gathering{outcome.reasons, group.collectives_begun(), arrived, self.now()};
        if (outcome.tentative) {
          attempted = outcome.reasons;
          GOSSAMER_TRY_ASSIGN(const bool passed, barrier(self, roll_call, step, gathering));
          if (!passed) gathering.reasons = 0;
        } else if (outcome.complete) {
          GOSSAMER_TRY(group.barrier());  // as a final checkpoint does
        }
        longest_wait[self.rank()] = std::max(longest_wait[self.rank()], self.now() - arrived);
        reasons |= gathering.reasons;
        if (gathering.reasons == 0) continue;
        if (outcome.complete)
          gatherings[self.rank()].push_back(gathering);
        else
          ++incomplete;
      }
      roll_call.end();
      return self.finish().map(record_missed);
    });
  }

  // Passes the barriers of a tentative gathering, each after the time of a step.
  Result<bool> barrier(Cluster::Process& self, RollCall& roll_call, std::uint64_t step,
                       Gathering& gathering) {
    gathering.step = step;
    for (int barrier = 0; barrier < RollCall::kBarriers; ++barrier) {
      GOSSAMER_TRY(self.compute());
      gathering.arrived = self.now();
      const bool ready = self.rank() != peers - 1 || refusals-- <= 0;
      GOSSAMER_TRY_ASSIGN(const auto largest, roll_call.barrier(ready, gathering.step));
      if (!largest) return false;
      EXPECT_TRUE(ready && *largest >= gathering.step);
      gathering.step = *largest;
    }
    gathering.left = self.now();
    return true;
  }

  // At a complete call, all peers are at a boundary at the same time, and between the same two collectives.
  void check_agreement() const {
    for (const auto& first : gatherings)
      for (const auto& second : gatherings) {
        EXPECT_TRUE(!setup.faults.crashes.empty() || first.size() == second.size());
        for (std::size_t i = 0; i < std::min(first.size(), second.size()); ++i) {
          EXPECT_EQ(first[i].reasons, second[i].reasons);
          EXPECT_EQ(first[i].step, second[i].step);
          if (first[i].missed || second[i].missed) continue;
          EXPECT_EQ(first[i].collectives, second[i].collectives);
          EXPECT_TRUE(first[i].left >= second[i].arrived);
        }
      }
  }

  const std::size_t peers;
  sim::SimulationSetup setup;
  const Requests requests;
  std::uint8_t urgent;
  int refusals = 0;                    // how often the last peer is not ready
  std::uint64_t barrier_interval = 0;  // in steps; 0 for none
  bool barriers_are_foreign = false;
  std::vector<std::uint64_t> last_steps = std::vector<std::uint64_t>(peers, kEndless);
  std::vector<std::vector<Gathering>> gatherings = std::vector<std::vector<Gathering>>(peers);
  std::vector<std::uint8_t> seen = std::vector<std::uint8_t>(peers);
  std::vector<Duration> longest_wait = std::vector<Duration>(peers);  // at one boundary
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

TEST(RollCall, TriesAgainIfAPeerIsNotReady) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.urgent = 0;
    test.refusals = static_cast<int>(choose.between(1, 3));
    test.run();
    test.check_agreement();
    EXPECT_LT(test.refusals, 0);
    for (const std::uint8_t reasons : test.seen) EXPECT_EQ(reasons, test.requests.all());
  });
}

TEST(RollCall, NobodyWaitsLongForAPeerThatFreezesAtAnyMoment) {
  int waits = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    test.urgent = 0;
    test.setup = calm_setup(test.peers);
    test.setup.network.compute = {
        .kind = sim::Delay::Kind::uniform, .base = milliseconds(10), .spread = milliseconds(20)};
    test.setup.network.control = sim::Delay{.kind = sim::Delay::Kind::uniform, .spread = milliseconds(30)};
    const auto frozen = static_cast<PeerId>(choose.one_of<std::uint64_t>({0, test.peers - 1}));
    test.setup.faults.pauses = {
        {.peer = frozen, .at = milliseconds(choose.between(0, 600)), .length = std::chrono::seconds(8)}};
    test.run();
    test.check_agreement();
    for (PeerId peer = 0; peer < test.peers; ++peer) {
      EXPECT_EQ(test.seen[peer], test.requests.all());
      if (peer == frozen) continue;
      EXPECT_LT(seconds(test.longest_wait[peer]), 2);
      waits += test.longest_wait[peer] > milliseconds(500);
    }
  });
  EXPECT_GT(waits, 0);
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
