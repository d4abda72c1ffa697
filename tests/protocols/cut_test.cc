// The safepoints of asynchronous peers, in virtual time.
#include "runtime/coordination/safepoint_coordinator.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::cut_test {
namespace {

constexpr std::uint64_t kEndless = 20'000;  // steps; far more than any fault delays a call

using Place = PeerStatus::Place;

// Connects a SafepointCoordinator to a session.
struct Driver {
  Result<> poll() {
    safepoints.tick(self.clock().now());
    safepoints.own().collectives = group.collectives_begun();
    for (const auto& [peer, bytes] : group.receive("safepoint"))
      GOSSAMER_TRY(safepoints.receive(peer, bytes));
    for (auto& [peer, bytes] : safepoints.take_messages()) GOSSAMER_TRY(group.send(peer, "safepoint", bytes));
    return {};
  }

  Result<BoundaryDecision> wait_at(Place place) {
    safepoints.own().place = place;
    std::optional<BoundaryDecision> decision;
    const auto may_leave = [&] {
      EXPECT_TRUE(poll());
      if (!decision) decision = safepoints.try_leave();
      return decision.has_value();
    };
    while (!may_leave()) {
      const auto deadline = safepoints.deadline();
      GOSSAMER_TRY(group.wait([&] { return may_leave() || safepoints.deadline() != deadline; }, deadline));
    }
    return *decision;
  }

  Cluster::Process& self;
  Group& group;
  SafepointCoordinator& safepoints;
};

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
        stops(choose.one_in(2)) {}

  std::uint8_t wants(std::uint8_t bits) const { return static_cast<std::uint8_t>(bits << (stops ? 1 : 2)); }
  std::uint8_t all() const { return wants(requests.all()); }

  // Each peer trains until it has seen all reasons, or has taken its last step.
  void run() {
    Cluster::run(setup, [this](Cluster::Process& self) -> Result<> {
      Group& group = self.session().group();
      SafepointCoordinator safepoints(self.rank(), peers, setup.run.timeouts.stall);
      safepoints.own().asynchronous = true;
      Driver driver{self, group, safepoints};
      std::uint8_t& reasons = seen[self.rank()];
      std::uint8_t attempted = 0;  // the reasons of the last tentative gathering
      const auto record_missed = [&] {
        const auto step = safepoints.take_missed();
        if (!step) return;
        reasons |= attempted;
        gatherings[self.rank()].push_back({.reasons = attempted, .step = *step, .missed = true});
      };
      self.poll = self.background = [&] { return driver.poll().transform(record_missed); };
      for (std::uint64_t step = 1; step <= last_steps[self.rank()] && reasons != all(); ++step) {
        GOSSAMER_TRY(self.compute());
        if (barrier_interval > 0 && step % barrier_interval == 0)
          GOSSAMER_TRY(barriers_are_foreign ? self.foreign_barrier() : group.barrier());
        safepoints.own().wants |= wants(requests.made_by(self.rank(), step));
        const Time arrived = self.now();
        GOSSAMER_TRY_ASSIGN(const BoundaryDecision outcome, driver.wait_at(Place::at_boundary));
        record_missed();
        EXPECT_EQ(outcome.reasons & reasons, 0) << "a request was served twice";
        Gathering gathering{outcome.reasons, group.collectives_begun(), arrived, self.now()};
        if (outcome.common && (outcome.reasons & PeerStatus::kStop) == 0) {
          attempted = outcome.reasons;
          GOSSAMER_TRY_ASSIGN(const bool passed, barrier(self, driver, step, gathering));
          if (!passed) gathering.reasons = 0;
        } else if (outcome.common) {
          GOSSAMER_TRY(group.barrier());  // as a final checkpoint does
        }
        longest_wait[self.rank()] = std::max(longest_wait[self.rank()], self.now() - arrived);
        reasons |= gathering.reasons;
        if (gathering.reasons == 0) continue;
        if (outcome.common)
          gatherings[self.rank()].push_back(gathering);
        else
          ++incomplete;
      }
      safepoints.own().place = Place::finished;
      return self.finish().transform(record_missed);
    });
  }

  // Passes the barriers of a tentative gathering, each after the time of a step.
  Result<bool> barrier(Cluster::Process& self, Driver& driver, std::uint64_t step, Gathering& gathering) {
    gathering.step = step;
    for (const Place place : {Place::settled, Place::captured}) {
      GOSSAMER_TRY(self.compute());
      gathering.arrived = self.now();
      const bool ready = self.rank() != peers - 1 || refusals-- <= 0;
      driver.safepoints.own().proposal = gathering.step;
      if (!ready) driver.safepoints.withdraw();
      GOSSAMER_TRY_ASSIGN(const BoundaryDecision decision, driver.wait_at(place));
      if (!decision.common) return false;
      EXPECT_TRUE(ready && decision.value >= gathering.step);
      gathering.step = decision.value;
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
  bool stops;                          // the first request is a stop
  int refusals = 0;                    // how often the last peer is not ready
  std::uint64_t barrier_interval = 0;  // in steps; 0 for none
  bool barriers_are_foreign = false;
  std::vector<std::uint64_t> last_steps = std::vector<std::uint64_t>(peers, kEndless);
  std::vector<std::vector<Gathering>> gatherings = std::vector<std::vector<Gathering>>(peers);
  std::vector<std::uint8_t> seen = std::vector<std::uint8_t>(peers);
  std::vector<Duration> longest_wait = std::vector<Duration>(peers);  // at one boundary
  int incomplete = 0;
};

TEST(Cut, GathersAllPeersBetweenTheCollectivesOfTheScript) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.barrier_interval = choose.one_of<std::uint64_t>({0, 1, 3, 25});
    test.run();
    test.check_agreement();
    EXPECT_EQ(test.incomplete, 0);
    for (const std::uint8_t reasons : test.seen) EXPECT_EQ(reasons, test.all());
  });
}

TEST(Cut, TriesAgainIfAPeerIsNotReady) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.stops = false;
    test.refusals = static_cast<int>(choose.between(1, 3));
    test.run();
    test.check_agreement();
    EXPECT_LT(test.refusals, 0);
    for (const std::uint8_t reasons : test.seen) EXPECT_EQ(reasons, test.all());
  });
}

TEST(Cut, NobodyWaitsLongForAPeerThatFreezesAtAnyMoment) {
  int waits = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    test.stops = false;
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
      EXPECT_EQ(test.seen[peer], test.all());
      if (peer == frozen) continue;
      EXPECT_LT(seconds(test.longest_wait[peer]), 2);
      waits += test.longest_wait[peer] > milliseconds(500);
    }
  });
  EXPECT_GT(waits, 0);
}

// The peers may never gather, because the collective can begin before the call arrives.
TEST(Cut, NeverKeepsAPeerFromAForeignCollective) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.barrier_interval = choose.one_of<std::uint64_t>({1, 3, 25});
    test.barriers_are_foreign = true;
    std::ranges::fill(test.last_steps, 30);
    test.run();
    test.check_agreement();
  });
}

TEST(Cut, ServesTheOthersAfterAPeerHasFinished) {
  int incomplete = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    for (std::uint64_t& last : test.last_steps)
      if (choose.one_in(3)) last = Requests::kLatestStep + choose.between(0, 10);
    test.run();
    test.check_agreement();
    for (PeerId peer = 0; peer < test.peers; ++peer)
      EXPECT_TRUE(test.last_steps[peer] != kEndless || test.seen[peer] == test.all());
    incomplete += test.incomplete;
  });
  EXPECT_GT(incomplete, 0);
}

TEST(Cut, CrashEndsEveryWait) {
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
}  // namespace gossamer::protocol_test::cut_test
