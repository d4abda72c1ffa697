#include "gossip/update/stabilizer.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <utility>

namespace gossamer::stabilizer_test {
namespace {

using Remedy = Stabilizer::Remedy;

constexpr double kFp32Roundoff = 0x1p-24;
constexpr double kBf16Roundoff = 0x1p-8;

template <class Norm, class Lr>
std::size_t most_doublings(const Norm& norm, const Lr& lr) {
  DistanceWatch watch;
  std::size_t most = 0;
  for (int round = 1; round <= 1000; ++round) {
    watch.observe(norm(round), lr(round));
    most = std::max(most, watch.doublings());
  }
  return most;
}

TEST(DistanceWatch, CountsOnlyLastingGrowth) {
  const auto constant = [](int) { return 1.; };
  const auto warm_up = [](int t) { return 1e-3 * t; };
  EXPECT_EQ(most_doublings([](int t) { return std::pow(1.01, t); }, [](int) { return NAN; }), 14u);
  EXPECT_GE(most_doublings([](int t) { return std::pow(1.01, t) * std::abs(std::cos(t)); }, constant), 12u);
  EXPECT_EQ(most_doublings([](int t) { return t > 500 ? 1e6 : 1; }, constant), 1u);
  EXPECT_EQ(most_doublings([](int t) { return t % 100 == 0 ? 1e3 : 1; }, constant), 1u);
  EXPECT_EQ(most_doublings(warm_up, warm_up), 0u);
  EXPECT_EQ(most_doublings(constant, [](int t) { return 1000. - t; }), 0u);
}

TEST(DistanceWatch, NoticesGrowthAfterAPause) {
  for (const double paused_lr : {0., 1e-6, 1e-2}) {
    const auto lr = [=](int t) { return t >= 60 && t < 80 ? paused_lr : 1; };
    const auto norm = [&](int t) { return lr(t) * std::pow(1.1, std::clamp(t - 80, 0, 50)); };
    EXPECT_GE(most_doublings(norm, lr), 5u) << paused_lr;
  }
}

// A peer whose model has the norm 1.
struct Peer {
  Stabilizer stabilizer;
  double norm = 1e-3;  // of its last correction
  double lr = 1;
  double unit_roundoff = kFp32Roundoff;
  bool can_wait = true;
  int measurements = 0;

  void decide() {
    stabilizer.decide(can_wait, [this] {
      ++measurements;
      return Stabilizer::ModelSize{.norm = 1, .unit_roundoff = unit_roundoff};
    });
  }
  // In each round, the correction changes by `factor`.
  void run(int rounds, double factor, std::uint8_t heard_stage = 0) {
    for (int round = 0; round < rounds; ++round) {
      norm *= factor;
      stabilizer.observe(norm, lr, heard_stage);
      decide();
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
    EXPECT_FALSE(peer.stabilizer.has_diverged());
    peer.run(1, 1.2);
  }
  EXPECT_TRUE(peer.stabilizer.has_diverged());
}

TEST(Stabilizer, KeepsRemedyThatMakesDistancesFall) {
  for (const int failed_remedies : {0, 1, 2}) {
    Peer peer;
    peer.run(6, 3);
    peer.run(50 * failed_remedies, 1.2);
    EXPECT_TRUE(peer.stabilizer.has_drifted_apart());
    peer.run(1000, 0.95);
    EXPECT_EQ(peer.stabilizer.remedy(), static_cast<Remedy>(1 + failed_remedies));
    EXPECT_FALSE(peer.stabilizer.has_drifted_apart());
    EXPECT_FALSE(peer.stabilizer.has_diverged());
  }
}

TEST(Stabilizer, GivesUpOnlyIfDistancesStillGrow) {
  Peer peer;
  peer.run(8, 3);
  peer.run(1000, 1);
  EXPECT_EQ(peer.stabilizer.remedy(), Remedy::waiting_again);
  EXPECT_TRUE(peer.stabilizer.has_drifted_apart());
  EXPECT_FALSE(peer.stabilizer.has_diverged());
}

TEST(Stabilizer, IgnoresGrowthBelowTheResolutionOfTheWeights) {
  for (const double unit_roundoff : {kFp32Roundoff, kBf16Roundoff}) {
    Peer peer{.norm = 1e-7, .unit_roundoff = unit_roundoff};
    peer.run(10, 3);  // to 6e-3, so that the last two doublings count in any case
    EXPECT_EQ(peer.stabilizer.remedy() == Remedy::none, unit_roundoff == kBf16Roundoff);
    peer.run(3, 3);
    EXPECT_EQ(peer.stabilizer.remedy(), Remedy::waiting);
  }
}

TEST(Stabilizer, MeasuresTheModelOnlyAfterGrowth) {
  Peer peer;
  for (int spike = 0; spike < 10; ++spike) {
    peer.run(4, 3);
    peer.run(1, 1. / 81);
    peer.run(50, 1);
  }
  EXPECT_EQ(peer.measurements, 0);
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
  peer.run(4, 3);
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
    for (int round = 0; round < 2000 && !peer.stabilizer.has_diverged(); ++round) {
      const double previous_lr = std::exchange(peer.lr, round % period < period / 2 ? 1 : 0.1);
      const double growth = peer.lr == 1 ? 1.1 : 1;
      peer.run(1, growth * peer.lr / previous_lr);
    }
    EXPECT_TRUE(peer.stabilizer.has_diverged()) << period;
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

TEST(Stabilizer, RunWithoutRemediesWarnsAndThenGivesUp) {
  Peer peer{.can_wait = false};
  peer.run(12, 3);
  EXPECT_TRUE(peer.stabilizer.grows_unchecked());
  EXPECT_FALSE(peer.stabilizer.has_diverged());
  peer.run(1, 3);
  EXPECT_TRUE(peer.stabilizer.has_diverged());
  EXPECT_EQ(peer.stabilizer.stage(), 0);
}

TEST(Stabilizer, DecidesAlikeIfItIsRestoredInEveryRound) {
  Peer steady;
  Peer restored;
  for (int round = 0; !steady.stabilizer.has_diverged(); ++round) {
    ASSERT_LT(round, 500);
    steady.lr = round < 80 ? 1 : 0.1;
    steady.run(1, 1.2);

    restored.stabilizer.observe(steady.norm, steady.lr, 0);
    Writer saved;
    restored.stabilizer.save(saved);
    restored = {};
    Reader reader(saved.view());
    restored.stabilizer.load(reader);
    ASSERT_TRUE(reader.ok());
    restored.decide();
    ASSERT_EQ(restored.stabilizer.stage(), steady.stabilizer.stage()) << round;
    ASSERT_EQ(restored.stabilizer.has_diverged(), steady.stabilizer.has_diverged()) << round;
  }
  EXPECT_LT(steady.stabilizer.stable_lr(), 0.1);
}

}  // namespace
}  // namespace gossamer::stabilizer_test
