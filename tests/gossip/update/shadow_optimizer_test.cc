#include "gossip/update/shadow_optimizer.h"

#include <gtest/gtest.h>

#include <array>
#include <cmath>
#include <limits>
#include <set>

#include "base/random.h"
#include "gossip/update/update_state.pb.h"

namespace gossamer::shadow_optimizer_test {
namespace {

constexpr Normalization kRmsprop{.second_moment = 0.99};
constexpr Normalization kAdam{.second_moment = 0.95, .adam = true};
constexpr std::size_t kPeers = 4;

// The gradient of each tensor is its signal plus independent noise.
struct Peers {
  std::vector<double> signals;
  Normalization normalization = kRmsprop;
  double noise = 1;
  std::array<double, kPeers> weights = {1, 1, 1, 1};  // of the signals
  std::array<ShadowOptimizer, kPeers> shadows = {};
  Random random{1, Purpose::test};
  std::uint64_t step = 0;

  Multipliers multipliers() const {
    std::vector<std::uint32_t> keys(signals.size());
    for (std::uint32_t key = 0; key < keys.size(); ++key) keys[key] = key;
    return shadows[0].multipliers(keys, normalization, kPeers, 0);
  }
  double scale(std::size_t tensor = 0) const {
    return multipliers().lr_scale * multipliers().residuals[tensor];
  }

  void observe(bool averaged = false) {
    const Multipliers used = averaged ? Multipliers{1, normalization.second_moment} : multipliers();
    for (std::uint32_t key = 0; key < signals.size(); ++key)
      for (std::size_t peer = 0; peer < kPeers; ++peer) {
        std::vector<float> gradient(512);
        for (float& value : gradient)
          value = static_cast<float>(weights[peer] * signals[key] + noise * random.normal());
        shadows[peer].observe({key, 1000, true, gradient}, normalization, used, averaged);
      }
    ++step;
    for (ShadowOptimizer& shadow : shadows) shadow.publish(step, true);
  }

  void complete(std::string_view others) {
    shadows[0].complete(others, kPeers, kPeers);
    shadows[0].update(std::vector{shadows[0].statistics()});
  }

  void run(int steps) {
    while (steps-- > 0) {
      observe();
      std::string others;
      for (std::size_t peer = 1; peer < kPeers; ++peer)
        others = ShadowOptimizer::add(others, shadows[peer].pending().at(step));
      complete(others);
    }
  }
};

// The ratio of the sizes of a local and an averaged gradient.
double expected(double signal, double variance = 1) {
  return std::sqrt((signal * signal + variance) / (signal * signal + variance / kPeers));
}

TEST(Shadow, ThinnedMessagesGiveTheSameMultipliers) {
  constexpr int kSteps = 100;
  Peers peers{{0, 0.3, 1, 30}};
  for (const double share : {1. / 64, 0.1, 1.}) {  // the first also skips steps
    for (ShadowOptimizer& shadow : peers.shadows) shadow.set_thinning({.share = share, .min_count = 16});
    peers.run(kSteps);
    double bytes = 0;
    std::array<double, 4> scales = {};
    for (int step = 0; step < kSteps; ++step) {
      peers.run(1);
      bytes += static_cast<double>(peers.shadows[1].pending().at(peers.step).size()) / kSteps;
      for (std::size_t i = 0; i < scales.size(); ++i) scales[i] += peers.scale(i) / kSteps;
    }
    EXPECT_LT(bytes, share * 4 * 512 * 4 + 48);
    for (std::size_t i = 0; i < scales.size(); ++i)
      EXPECT_NEAR(scales[i] / expected(peers.signals[i]), 1, 0.06) << share << " " << i;
  }
}

TEST(Shadow, GivesEachTensorTheRatioOfLocalToAveragedGradients) {
  Peers peers{{0, 0.3, 1, 30}};
  peers.run(100);
  for (std::size_t i = 0; i < 4; ++i) EXPECT_NEAR(peers.scale(i) / expected(peers.signals[i]), 1, 0.04) << i;
  EXPECT_GT(peers.shadows[0].agreement(), 0.95);
  EXPECT_EQ(peers.shadows[0].take_spike_warning(), std::nullopt);
  EXPECT_EQ(peers.shadows[0].take_agreement_warning(), std::nullopt);
}

TEST(Shadow, MomentumHasLessNoise) {
  Peers peers{{0.3}, {.momentum = 0.9, .factored = true}};
  peers.run(100);
  EXPECT_NEAR(peers.scale() / expected(0.3, 0.1 / 1.9), 1, 0.05);
}

// With a constant gradient, each of DDP's updates is exactly the learning rate.
TEST(Shadow, CompensatesTheBiasCorrectionOfTheSlowSecondMoment) {
  Peers peers{{2}, kAdam, 0};
  double v = 0;
  for (int step = 1; step <= 10; ++step) {
    peers.observe(true);
    v = 0.95 * v + 0.05 * 4;
  }
  for (int step = 11; step <= 100; ++step) {
    const Multipliers used = peers.multipliers();
    ASSERT_DOUBLE_EQ(used.second_moment, 0.9875);
    v = 0.9875 * v + 0.0125 * 4;
    ASSERT_NEAR(used.lr_scale * 2 / std::sqrt(v / (1 - std::pow(0.9875, step))), 1, 1e-6) << step;
    peers.run(1);
  }
}

TEST(Shadow, LimitsTheMultiplierAndWarnsOnceIfTheUpdatesCancel) {
  Peers peers{{1}, kAdam, 0.1, {8, 8, -1, -1}};
  peers.run(150);
  EXPECT_LT(peers.scale(), 1.5 * std::sqrt(kPeers));
  EXPECT_LT(peers.shadows[0].agreement(), 0.5);
  EXPECT_NE(peers.shadows[0].take_agreement_warning(), std::nullopt);
  EXPECT_EQ(peers.shadows[0].take_spike_warning(), std::nullopt);
  EXPECT_EQ(peers.shadows[0].take_agreement_warning(), std::nullopt);
}

TEST(Shadow, RecognizesSkewEarlyByALastingDeviation) {
  Peers skewed{{1}, kAdam, 0.1, {8, 8, -1, -1}};
  skewed.run(60);
  EXPECT_TRUE(skewed.shadows[0].is_skewed());

  // Signs of noise have a reduced agreement too.
  Peers shuffled{{0}, {.second_moment = 0}};
  shuffled.run(150);
  EXPECT_LT(shuffled.shadows[0].agreement(), 0.9);
  EXPECT_FALSE(shuffled.shadows[0].is_skewed());
}

TEST(Shadow, SurvivesNonFiniteAndMalformedSamples) {
  Peers peers{{1}};
  peers.run(50);
  const double before = peers.scale();
  peers.observe();
  peers.complete(peers.shadows[1].pending().at(51).substr(0, 100));
  EXPECT_EQ(peers.scale(), before);
  peers.signals[0] = std::numeric_limits<double>::infinity();
  peers.run(1);
  EXPECT_NEAR(peers.scale(), before, 1e-9);
}

TEST(Shadow, ProcessesOfANodeShareTheirMultipliers) {
  Peers noisy{{0}}, clean{{100}};
  noisy.run(100);
  clean.run(100);
  const std::vector statistics = {noisy.shadows[0].statistics(), clean.shadows[0].statistics()};
  noisy.shadows[0].update(statistics);
  clean.shadows[0].update(statistics);
  EXPECT_EQ(noisy.scale(), clean.scale());
  EXPECT_NEAR(noisy.scale(), 1 / std::sqrt((1 + 1. / kPeers) / 2), 0.02);
}

TEST(Shadow, SamplesAreSmallAndSpreadOverRowsAndColumns) {
  for (const std::size_t side : {1u, 3u, 64u, 768u, 4096u})
    for (const std::size_t processes : {1u, 3u, 8u}) {
      const std::size_t size = side * side;
      std::set<std::size_t> elements, rows, columns;
      for (std::size_t process = 0; process < processes; ++process) {
        const auto [first, stride, count] = choose_sample(size, 32, 1 << 20, process, processes);
        for (std::size_t i = first; i < first + count * stride; i += stride) {
          ASSERT_TRUE(i < size && elements.insert(i).second);
          rows.insert(i / side);
          columns.insert(i % side);
        }
      }
      EXPECT_EQ(elements.size(), std::min<std::size_t>(size, 64));
      EXPECT_EQ(columns.size(), std::min<std::size_t>(side, 64));
      EXPECT_GE(rows.size() + 1, columns.size());
    }
}

TEST(Shadow, Resumes) {
  Peers original{{0.5}, kAdam};
  original.run(10);
  original.observe();
  stored::ShadowState saved;
  original.shadows[0].save(saved);
  Peers resumed = original;
  resumed.shadows[0] = ShadowOptimizer::load(saved, true).value();
  for (Peers* const peers : {&original, &resumed}) {
    peers->complete(peers->shadows[1].pending().at(11));
    peers->run(3);
  }
  EXPECT_EQ(resumed.scale(), original.scale());
  EXPECT_TRUE(ShadowOptimizer::load(saved, false).value().pending().empty());
  saved.mutable_tensors(0)->mutable_ideal()->RemoveLast();
  EXPECT_FALSE(ShadowOptimizer::load(saved, true));
}

}  // namespace
}  // namespace gossamer::shadow_optimizer_test
