#include "gossip/update/stabilizer.h"
#include "tests/base/saved_state.h"

#include <gtest/gtest.h>

#include <cmath>
#include <utility>

namespace gossamer::stabilizer_test {
namespace {

using Remedy = Stabilizer::Remedy;

// A peer whose model has the norm 1.
struct Peer {
  DivergenceMonitor monitor;
  Stabilizer stabilizer;
  double distance = 1e-3;
  double lr = 1;
  std::uint64_t step = 0;

  // In each round, the distance changes by `factor`.
  void run(int rounds, double factor, std::uint8_t heard_stage = 0) {
    for (int round = 0; round < rounds; ++round) {
      distance *= factor;
      monitor.observe({++step, distance}, /*has_remedies=*/true,
                      [] { return DivergenceMonitor::ModelSize{1}; });
      stabilizer.react(monitor, lr, heard_stage);
    }
  }
};

TEST(Stabilizer, TriesEveryRemedyBeforeItGivesUp) {
  Peer peer;
  peer.run(6, 3);
  for (const Remedy remedy : {Remedy::waiting, Remedy::midpoints, Remedy::waiting_again}) {
    EXPECT_EQ(peer.stabilizer.remedy(), remedy);
    peer.run(49, 1.2);
    EXPECT_EQ(peer.stabilizer.remedy(), remedy);
    EXPECT_FALSE(peer.monitor.has_diverged());
    peer.run(1, 1.2);
  }
  EXPECT_TRUE(peer.monitor.has_diverged());
}

TEST(Stabilizer, KeepsRemedyThatMakesDistancesFall) {
  for (const int failed_remedies : {0, 1, 2}) {
    Peer peer;
    peer.run(6, 3);
    peer.run(50 * failed_remedies, 1.2);
    EXPECT_TRUE(peer.monitor.is_far_apart());
    peer.run(1000, 0.95);
    EXPECT_EQ(peer.stabilizer.remedy(), static_cast<Remedy>(1 + failed_remedies));
    EXPECT_FALSE(peer.monitor.is_far_apart());
    EXPECT_FALSE(peer.monitor.has_diverged());
  }
}

TEST(Stabilizer, GivesUpOnlyIfDistancesStillGrow) {
  Peer peer;
  peer.run(8, 3);
  peer.run(1000, 1);
  EXPECT_EQ(peer.stabilizer.remedy(), Remedy::waiting_again);
  EXPECT_TRUE(peer.monitor.is_far_apart());
  EXPECT_FALSE(peer.monitor.has_diverged());
}

TEST(Stabilizer, SuspendsTheRemedyBelowAQuarterOfTheLearningRate) {
  Peer peer;
  peer.run(6, 3);
  for (const double lr : {0.26, 0.24, 0., 1., 0.1, 0.3}) {
    peer.lr = lr;
    peer.run(20, 0.9);
    EXPECT_EQ(peer.stabilizer.remedy(), lr < 0.25 ? Remedy::none : Remedy::waiting) << lr;
  }
}

TEST(Stabilizer, OnlyNewGrowthRaisesAnAlarmAtALowerLearningRate) {
  Peer peer;
  peer.run(6, 3);
  peer.lr = 0.125;
  peer.run(200, 1);
  peer.run(3, 3);
  EXPECT_EQ(peer.stabilizer.remedy(), Remedy::none);
  peer.run(1, 3);
  EXPECT_EQ(peer.stabilizer.remedy(), Remedy::waiting);
  EXPECT_EQ(peer.stabilizer.stable_lr(), 0.125 / 4);
}

TEST(Stabilizer, StableRateIsAtMostAQuarterOfThatOfTheAlarm) {
  for (double lr = 1e-7; lr < 64; lr *= 1.3) {
    Peer peer{.lr = lr};
    peer.run(6, 3);
    EXPECT_LE(peer.stabilizer.stable_lr(), lr / 4);
    EXPECT_GT(peer.stabilizer.stable_lr(), lr / 6);
  }
  for (const double lr : {1e-30, 1e30, double{NAN}}) {
    Peer peer{.lr = lr};
    peer.run(6, 3);
    EXPECT_EQ(peer.stabilizer.remedy(), Remedy::waiting) << lr;
  }
}

TEST(Stabilizer, GivesUpDespiteACyclicSchedule) {
  for (const int period : {10, 20, 50, 100}) {
    Peer peer;
    for (int round = 0; round < 2000 && !peer.monitor.has_diverged(); ++round) {
      const double previous_lr = std::exchange(peer.lr, round % period < period / 2 ? 1 : 0.1);
      const double growth = peer.lr == 1 ? 1.1 : 1;
      peer.run(1, growth * peer.lr / previous_lr);
    }
    EXPECT_TRUE(peer.monitor.has_diverged()) << period;
  }
}

TEST(Stabilizer, FollowerLearnsTheStableRateWhateverItsOwnRate) {
  Peer leader;
  leader.run(6, 3);
  for (const double lr : {0., 0.1, 1., 10.}) {
    Peer follower{.lr = lr};
    follower.run(1, 1, leader.stabilizer.stage());
    EXPECT_EQ(follower.stabilizer.stable_lr(), 0.25);
    EXPECT_EQ(follower.stabilizer.remedy(), lr < 0.25 ? Remedy::none : Remedy::waiting) << lr;
  }
}

TEST(Stabilizer, IgnoresALowerStageOfANeighbour) {
  Peer peer;
  peer.run(6, 3);
  const std::uint8_t lower = peer.stabilizer.stage();
  peer.run(50, 1.2, lower);
  peer.run(1, 1, lower);
  EXPECT_EQ(peer.stabilizer.stage(), lower + 1);
}

TEST(Stabilizer, DecidesAlikeIfItIsRestoredInEveryRound) {
  Peer steady;
  Peer restored;
  for (int round = 0; !steady.monitor.has_diverged(); ++round) {
    ASSERT_LT(round, 500);
    SavedState saved;
    restored.monitor.save(saved.writer());
    restored.stabilizer.save(saved.writer());
    steady.lr = round < 80 ? 1 : 0.125;
    restored = {.distance = steady.distance, .lr = steady.lr, .step = steady.step};
    const StateReader reader = saved.reader();
    ASSERT_TRUE(restored.monitor.load(reader));
    ASSERT_TRUE(restored.stabilizer.load(reader));

    steady.run(1, 1.2);
    restored.run(1, 1.2);
    ASSERT_EQ(restored.stabilizer.stage(), steady.stabilizer.stage()) << round;
    ASSERT_EQ(restored.monitor.healthy_step(), steady.monitor.healthy_step()) << round;
    ASSERT_EQ(restored.monitor.has_diverged(), steady.monitor.has_diverged()) << round;
  }
  EXPECT_EQ(restored.stabilizer.stable_lr(), 0.125 / 4);
  EXPECT_EQ(restored.stabilizer.remedy(), Remedy::waiting_again);
}

}  // namespace
}  // namespace gossamer::stabilizer_test
