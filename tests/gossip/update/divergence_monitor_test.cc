#include "gossip/update/divergence_monitor.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <random>

namespace gossamer::divergence_monitor_test {
namespace {

// A model whose norm and largest weight are 1 at first. Its second tensor is an infinite mask.
struct Peer {
  DivergenceMonitor monitor;
  std::uint32_t fragments = 1;
  double norm = 1;
  float largest_weight = 1;
  std::uint64_t step = 0;
  int measurements = 0;
  bool had_alarm = false;

  DivergenceMonitor::MeasureModel measure() {
    return [this] {
      ++measurements;
      return DivergenceMonitor::ModelSize{norm, {largest_weight, INFINITY}, {largest_weight, INFINITY}};
    };
  }
  void round(double distance) {
    monitor.observe({++step, distance, fragments}, /*has_remedies=*/false, measure());
    if (monitor.healthy_step()) had_alarm = true;
  }
  void stay(int rounds, double distance) {
    for (int i = 0; i < rounds; ++i) round(distance);
  }
  bool succeeds() {
    monitor.finish(measure());
    return !monitor.has_diverged();
  }
};

TEST(DivergenceMonitor, WarmUpsRaiseNoAlarm) {
  std::mt19937 generator(1);
  std::uniform_real_distribution<> noise(1, 1.1);
  for (const double power : {0.5, 1., 2.})
    for (const int length : {10, 30, 100, 500, 3000})
      for (const double start : {0., 1e-3, 1e-2}) {
        Peer peer;
        for (int step = 0; step < 6 * length; ++step) {  // it warms up three times
          const double share = std::min(1., (step % (2 * length) + 1.) / length);
          peer.round(0.2 * (start + std::pow(share, power)) * noise(generator));
        }
        EXPECT_FALSE(peer.had_alarm) << power << " " << length << " " << start;
        EXPECT_FALSE(peer.monitor.is_drifting());
        EXPECT_TRUE(peer.succeeds());
      }
}

TEST(DivergenceMonitor, JumpsAndNegligibleGrowthRaiseNoAlarm) {
  Peer peer;
  for (double distance = 1e-9; distance < 0.01; distance *= 3) peer.round(distance);
  for (int spike = 0; spike < 10; ++spike) {
    peer.stay(100, 1e-4);
    peer.stay(1 + 10 * spike, 0.2);
  }
  EXPECT_FALSE(peer.had_alarm);
}

TEST(DivergenceMonitor, NoticesExponentialGrowthWhileTheModelsAreClose) {
  for (const double factor : {1.002, 1.05, 1.5, 3.})
    for (const bool oscillates : {false, true}) {
      Peer peer;
      peer.stay(100, 1e-5);
      for (double distance = 1e-5; distance < 0.25; distance *= factor)
        peer.round(oscillates && peer.step % 2 == 0 ? distance / 10 : distance);
      EXPECT_TRUE(peer.had_alarm) << factor << " " << oscillates;
    }
}

TEST(DivergenceMonitor, ExplosionOfOneFragmentFailsWheneverTheRunEnds) {
  for (const std::uint32_t fragments : {1, 4, 16})
    for (std::uint64_t start = 100; start < 132; ++start)
      for (const std::uint64_t length : {15, 30, 80}) {
        Peer peer{.fragments = fragments};
        double distance = 0.01;
        while (peer.step < start + length) {
          if (peer.step >= start) peer.largest_weight *= 2;
          if (peer.step % fragments == 0) distance = 0.01 * peer.largest_weight;
          peer.round(distance);
        }
        EXPECT_TRUE(length < 80 || peer.monitor.has_diverged());
        ASSERT_FALSE(peer.succeeds()) << fragments << " " << start << " " << length;
        EXPECT_LE(*peer.monitor.healthy_step(), start + 5);  // the distance is then a third of the model
        EXPECT_GE(*peer.monitor.healthy_step(), start - 64);
      }
}

TEST(DivergenceMonitor, AnnouncesTheHealthyStepFromTheFirstDoublingOn) {
  for (const std::uint32_t fragments : {1, 16})
    for (const double steps_per_doubling : {2., 10., 30., 300.}) {
      SCOPED_TRACE(::testing::Message() << fragments << " fragments, doubling in " << steps_per_doubling);
      Peer peer{.fragments = fragments};
      peer.stay(200, 0.001);
      EXPECT_TRUE(peer.monitor.possible_healthy_steps().empty());
      EXPECT_EQ(peer.monitor.judged_step().value_or(200), 201 - fragments);

      std::map<std::uint64_t, std::set<std::uint64_t>> announced;  // by step
      while (!peer.had_alarm) {
        announced[peer.step] = peer.monitor.possible_healthy_steps();
        peer.round(0.001 * std::exp2(static_cast<double>(peer.step - 200) / steps_per_doubling));
      }
      const std::uint64_t healthy = *peer.monitor.healthy_step();
      // A very slow growth looks like a single jump until its second doubling.
      const auto unsure_steps =
          static_cast<std::uint64_t>(steps_per_doubling > 30 ? steps_per_doubling + 1 : 0);
      for (std::uint64_t step = healthy + fragments + unsure_steps; step < peer.step; ++step)
        ASSERT_TRUE(announced[step].contains(healthy)) << step;
    }
}

TEST(DivergenceMonitor, SoonStopsAnnouncingAHealthyStepAfterAJump) {
  Peer peer;
  peer.stay(200, 0.001);
  peer.stay(1, 0.01);
  EXPECT_EQ(peer.monitor.possible_healthy_steps(), std::set<std::uint64_t>{200});
  peer.stay(64, 0.01);
  EXPECT_TRUE(peer.monitor.possible_healthy_steps().empty());
}

TEST(DivergenceMonitor, NoticesSlowGrowthOfTheWholeModelUnderACyclicSchedule) {
  Peer peer;
  peer.stay(100, 0.1);
  while (peer.step < 3000 && !peer.monitor.has_diverged()) {
    peer.norm *= 1.005;
    peer.largest_weight *= 1.005f;
    peer.round(peer.norm * (peer.step % 30 < 5 ? 0.5 : 1e-3));
  }
  EXPECT_TRUE(peer.monitor.has_diverged());
}

TEST(DivergenceMonitor, AlarmEndsOnlyIfTheWeightsRecover) {
  for (const float final_weight : {2.f, 500.f}) {
    Peer peer;
    peer.stay(100, 1e-3);
    for (double distance = 1e-3; distance < 100; distance *= 3) peer.round(distance);
    EXPECT_TRUE(peer.monitor.is_far_apart());
    peer.largest_weight = final_weight;
    peer.stay(300, 0);
    const bool is_ruined = final_weight > 2;
    EXPECT_EQ(peer.monitor.healthy_step().has_value(), is_ruined);
    EXPECT_EQ(Peer(peer).succeeds(), !is_ruined);
    peer.stay(1000, 0);
    EXPECT_EQ(peer.monitor.has_diverged(), is_ruined);
  }
}

TEST(DivergenceMonitor, ReportsALargeLastingDistanceAsDrift) {
  Peer peer{.norm = 10};
  peer.stay(100, 1);
  EXPECT_DOUBLE_EQ(peer.monitor.relative_distance(), 0.1);
  peer.stay(20, 5);
  EXPECT_DOUBLE_EQ(peer.monitor.relative_distance(), 0.5);
  EXPECT_FALSE(peer.monitor.is_drifting());
  peer.stay(200, 5);
  EXPECT_TRUE(peer.monitor.is_drifting());
  EXPECT_FALSE(peer.had_alarm);
  EXPECT_EQ(peer.measurements, 10);
}

TEST(DivergenceMonitor, ConsensusDistanceShowsTheDriftOfSlowMixing) {
  for (const double consensus : {0.1, 0.25, double{NAN}}) {
    Peer peer;
    peer.monitor.observe_consensus(consensus);
    peer.stay(200, 0.05);
    EXPECT_EQ(peer.monitor.is_drifting(), consensus == 0.25);
  }
}

TEST(DivergenceMonitor, ModelThatConvergesToZeroDoesNotDrift) {
  Peer peer;
  peer.stay(100, 0.01);
  peer.norm = 1e-3;
  peer.stay(500, 0.01);
  EXPECT_FALSE(peer.monitor.is_drifting());
}

}  // namespace
}  // namespace gossamer::divergence_monitor_test
