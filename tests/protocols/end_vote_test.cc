#include "peer/end_vote.h"

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::end_vote_test {
namespace {

struct Case {
  // Each peer runs up to three loops, most of which end at the same steps as those of the others.
  explicit Case(Choices& choose) : peers(choose.between(1, 6)), setup(disturbed_setup(peers, choose)) {
    for (std::uint64_t loop = choose.between(1, 3); loop > 0; --loop)
      for (auto& own : ends) own.insert(4 * loop + (choose.one_in(8) ? choose.between(1, 4) : 0));
  }

  bool is_common(std::uint64_t step) const {
    return std::ranges::all_of(ends, [step](const auto& own) { return own.contains(step); });
  }

  // Calls `check` with the step and the outcome of every vote.
  void run(const std::function<void(std::uint64_t, bool)>& check) {
    Cluster::run(setup, [&](Cluster::Process& self) -> Result<> {
      Group& group = self.session().group();
      EndVote vote(group);
      self.poll = [&] { return vote.poll(self.session().stats().waiting > setup.run.timeouts.stall); };
      std::uint64_t step = 0;
      for (const std::uint64_t end : ends[self.rank()]) {
        while (step < end) {
          vote.advance(++step);
          GOSSAMER_TRY(self.compute());
          if (step == barrier_steps[self.rank()]) GOSSAMER_TRY(group.barrier());
          GOSSAMER_TRY(vote.poll());
        }
        GOSSAMER_TRY_ASSIGN(const bool common, vote.all_end_at(step));
        check(step, common);
      }
      vote.advance(UINT64_MAX);
      if (barrier_steps[self.rank()] > step) GOSSAMER_TRY(group.barrier());
      return self.finish();
    });
  }

  const std::size_t peers;
  sim::SimulationSetup setup;
  std::vector<std::set<std::uint64_t>> ends = std::vector<std::set<std::uint64_t>>(peers);
  std::vector<std::uint64_t> barrier_steps = std::vector<std::uint64_t>(peers);  // 0 for none
};

TEST(EndVote, AgreesExactlyIfAllLoopsEndAtTheStep) {
  int agreed = 0, declined = 0;
  for_each_case([&](Choices& choose) {
    Case test(choose);
    if (choose.one_in(4)) add_crash(test.setup, choose);
    test.run([&](std::uint64_t step, bool common) {
      EXPECT_EQ(common, test.is_common(step)) << "step " << step;
      ++(common ? agreed : declined);
    });
  });
  EXPECT_GT(std::min(agreed, declined), 0);
}

// A peer that waits in a collective declines, since those that vote would otherwise never call it.
TEST(EndVote, EndsAlikeOnAllPeersAlthoughOneIsInACollective) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    for (std::uint64_t& step : test.barrier_steps) step = choose.between(1, 16);
    std::map<std::uint64_t, bool> outcomes;
    test.run([&](std::uint64_t step, bool common) {
      EXPECT_EQ(outcomes.emplace(step, common).first->second, common) << "step " << step;
      EXPECT_TRUE(!common || test.is_common(step)) << "step " << step;
    });
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::end_vote_test
