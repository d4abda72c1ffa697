#include "trainer/lr_scale.h"

#include <gtest/gtest.h>

#include <cmath>
#include <random>

namespace gossamer {
namespace {

// Simulates one of 16 peers that average exactly. Updates have unit variance, of which `shared` is common.
void observe_steps(LrScaleEstimator& estimator, int steps, float shared) {
  std::mt19937 engine(1);
  const auto sign = [&] { return engine() & 1 ? 1.f : -1.f; };
  std::vector<float> model(1024), updated(model.size()), mixed(model.size());
  for (int step = 0; step < steps; ++step) {
    for (std::size_t i = 0; i < model.size(); ++i) {
      const float signal = std::sqrt(shared) * sign(), noise = std::sqrt(1 - shared) * sign();
      const float others = std::sqrt(15 * (1 - shared)) * sign();
      updated[i] = model[i] + signal + noise;
      mixed[i] = model[i] + signal + (noise + others) / 16;
    }
    estimator.observe(model, updated);
    model = mixed;
  }
}

TEST(LrScale, RestoresNormOfMeanUpdate) {
  for (const float shared : {0.f, 0.2f, 1.f}) {
    LrScaleEstimator estimator;
    observe_steps(estimator, 700, shared);
    EXPECT_NEAR(estimator.scale(100) * std::sqrt(shared + (1 - shared) / 16), 1, 0.06) << shared;
  }
}

TEST(LrScale, StartsAtOneAndRespectsLimit) {
  LrScaleEstimator estimator;
  EXPECT_EQ(estimator.scale(4), 1);
  observe_steps(estimator, 100, 0);
  EXPECT_LT(estimator.scale(4), 2);
  EXPECT_EQ(estimator.scale(1.25), 1.25);
}

TEST(LrScale, IgnoresZeroAndNonFiniteUpdates) {
  for (const float after : {0.f, NAN, INFINITY}) {
    LrScaleEstimator estimator;
    for (int step = 0; step < 40; ++step) estimator.observe(std::vector{0.f}, std::vector{after});
    EXPECT_EQ(estimator.scale(4), 1);
  }
}

TEST(LrScale, ResumesWithinWindow) {
  LrScaleEstimator original;
  observe_steps(original, 25, 0);
  Writer writer;
  original.save(writer);
  Reader reader(writer.view()), truncated(writer.view().first(writer.view().size() - 1));
  LrScaleEstimator resumed = LrScaleEstimator::load(reader);
  ASSERT_TRUE(reader.ok());
  observe_steps(original, 10, 0);
  observe_steps(resumed, 10, 0);
  EXPECT_EQ(resumed.scale(4), original.scale(4));
  LrScaleEstimator::load(truncated);
  EXPECT_FALSE(truncated.ok());
}

}  // namespace
}  // namespace gossamer
