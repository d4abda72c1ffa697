// Tests the changes of the fragments on a model of a run, without peers.
#include "runtime/plan/fragment_policy.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "base/random.h"
#include "runtime/config/run_config.h"

namespace gossamer::fragment_policy_test {
namespace {

// What the default's steps of one second meet.
struct Conditions {
  double transfer = 0;  // seconds for the whole model
  double latency = 0;
  double distance_per_fragment = 0;
  double visible_share = 1;  // of the exchange, in the times of sending
  double other_wait = 0;
  double noise = 0;  // relative, and the same throughout a block
  bool sends_state = false;
};

class ModelRun {
 public:
  explicit ModelRun(std::uint32_t initial)
      : history_(std::make_shared<FragmentHistory>(FragmentHistory{initial, 16})),
        schedule_{initial, initial > 1, history_} {}

  // Returns the number of fragments afterwards.
  std::uint32_t run(int blocks, const Conditions& now) {
    for (; blocks > 0; --blocks, round_ += FragmentSchedule::kRoundsPerDoubling) {
      const double count = schedule_.count_in(round_);
      const double exchange =
          now.transfer / count * (1 + now.noise * (2 * random_.uniform() - 1)) + now.latency;
      BlockReport report{.latency = now.latency, .distance = now.distance_per_fragment * count};
      report.sent_state = now.sends_state;
      report.computing.fill(1);
      report.waiting.fill(std::max(exchange - 1, 0.) + now.other_wait);
      report.sending.fill(now.visible_share * exchange);
      if (const auto change = policy_.decide(schedule_, round_, {&report, 1}))
        history_->changes.push_back(*change);
    }
    return schedule_.count_in(round_);
  }

  std::size_t changes() const { return history_->changes.size(); }

 private:
  const RunConfig settings_ =
      parse_run_config("", "test", {.peers = 4, .environment = Environment(), .external_loop = true}).value();
  FragmentPolicy policy_{settings_};
  std::shared_ptr<FragmentHistory> history_;
  FragmentSchedule schedule_;
  Round round_ = BlockReport::kSteps;
  Random random_{1, Purpose::test};
};

TEST(FragmentPolicy, SettlesFromAnyStartAndThenStays) {
  for (const std::uint32_t initial : {1, 2, 4, 8, 16}) {
    for (double transfer = 0.1; transfer < 16; transfer *= 1.13) {
      ModelRun run(initial);
      const std::uint32_t count = run.run(16, {.transfer = transfer});
      EXPECT_LE(transfer / count, 1.1);
      EXPECT_TRUE(count == 1 || transfer / count > 0.39) << transfer << " s in " << count;
      const std::size_t before = run.changes();
      run.run(200, {.transfer = transfer, .noise = 0.15});
      EXPECT_LE(run.changes(), before + 1) << transfer;
    }
  }
}

TEST(FragmentPolicy, IgnoresWhatFragmentsCannotCure) {
  ModelRun run(1);
  run.run(8, {.transfer = 0.1, .other_wait = 3});
  run.run(8, {.transfer = 0.1, .latency = 3});
  run.run(1, {.transfer = 10});  // it does not last
  run.run(8, {.transfer = 0.1});
  EXPECT_EQ(run.changes(), 0u);
}

TEST(FragmentPolicy, DownloadOfTheStateRaisesNothing) {
  ModelRun run(1);
  run.run(8, {.transfer = 0.99 * 4 / 3, .sends_state = true});
  EXPECT_EQ(run.run(1, {.transfer = 4}), 1u) << "the download's blocks confirm no rise";
  EXPECT_EQ(run.run(3, {.transfer = 4}), 4u);
}

// On a link that has become slow, a download may take hundreds of steps.
TEST(FragmentPolicy, DownloadOfTheStateDoesNotHideASlowLink) {
  ModelRun run(1);
  EXPECT_EQ(run.run(8, {.transfer = 6, .sends_state = true}), 8u);
  EXPECT_EQ(run.run(8, {.transfer = 6}), 8u);
}

TEST(FragmentPolicy, WrongEstimateIsTriedEverMoreRarely) {
  ModelRun run(4);
  EXPECT_EQ(run.run(600, {.transfer = 3, .visible_share = 0.3}), 4u);
  EXPECT_LE(run.changes(), 8u);
}

TEST(FragmentPolicy, DistanceHoldsTheFragmentsBack) {
  ModelRun run(16);
  EXPECT_EQ(run.run(20, {.transfer = 15, .distance_per_fragment = 0.07}), 4u);
  EXPECT_EQ(run.run(20, {.transfer = 15, .distance_per_fragment = 0.15}), 2u);
  EXPECT_EQ(run.run(1, {.transfer = 15, .distance_per_fragment = 0.01}), 16u);
  EXPECT_EQ(run.changes(), 3u);
}

TEST(FragmentPolicy, SweepsStayCompleteThroughAnyChanges) {
  constexpr std::size_t kSize = 37;
  Random random(1, Purpose::test);
  for (int trial = 0; trial < 200; ++trial) {
    const auto history = std::make_shared<FragmentHistory>();
    for (Round round = 16; round < 200; round += 16)
      if (random.below(3) == 0) history->changes.push_back({round, 1u << random.below(5)});
    const FragmentSchedule schedule{1u << random.below(5), true, history};
    const std::size_t offset = random.below(kSize);
    Round exchanges = 0;
    for (Round round = 0; round < 256; ++round) {
      if (!schedule.includes(round, offset, kSize)) continue;
      ASSERT_EQ(schedule.sweep_of(round), exchanges++);
    }
    EXPECT_EQ(schedule.sweep_of(256), exchanges);
  }
}

}  // namespace
}  // namespace gossamer::fragment_policy_test
