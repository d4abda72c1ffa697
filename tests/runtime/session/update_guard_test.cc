#include "runtime/session/update_guard.h"

#include <gtest/gtest.h>

#include <cmath>
#include <vector>

namespace gossamer {
namespace {

// A model with two scalar tensors.
class UpdateGuardTest : public testing::Test {
 protected:
  static Layout make_layout() {
    Layout layout;
    layout.add("weight", {1});
    layout.add("mask", {1});
    return layout;
  }

  void load(std::vector<float> model, bool trained = true) { ASSERT_TRUE(guard_.accept(model, trained)); }

  Result<> step(std::vector<float> model, double mixed = 0) {
    guard_.measure(model);
    return guard_.check(mixed);
  }

  const Layout layout_ = make_layout();
  Stream stream_;
  UpdateGuard guard_{layout_, stream_, 100};
};

TEST_F(UpdateGuardTest, RejectsJumpPermanently) {
  load({2, -1e9f});
  const Result<> status = step({-201, -1e9f});
  ASSERT_FALSE(status);
  EXPECT_EQ(status.error().code, Errc::diverged);
  EXPECT_TRUE(status.error().message.starts_with("the largest weight of 'weight' jumped from 2 to 201;"));
  EXPECT_FALSE(step({2, -1e9f}));
}

TEST_F(UpdateGuardTest, RejectsGradualExplosion) {
  load({1, 0});
  EXPECT_TRUE(step({10, 0}));
  EXPECT_TRUE(step({100, 0}));
  EXPECT_FALSE(step({1000, 0}));
}

TEST_F(UpdateGuardTest, AcceptsSteadyGrowthFromZero) {
  load({0, 0});
  for (float t = 0; t < 1000; ++t) ASSERT_TRUE(step({90 * t, t * t * t})) << t;
}

TEST_F(UpdateGuardTest, FirstUpdatesSetScale) {
  load({0, 0}, false);
  for (const float weight : {0.f, 0.f, 1e-6f, 1e6f, 9e7f}) EXPECT_TRUE(step({weight, 0})) << weight;
  EXPECT_FALSE(step({1e9f, 0}));
}

TEST_F(UpdateGuardTest, CalibrationEndsIfLargestWeightsNeverChange) {
  load({1, 1}, false);
  for (int i = 0; i < 32; ++i) ASSERT_TRUE(step({1, 1}));
  EXPECT_FALSE(step({1e6f, 1}));
}

TEST_F(UpdateGuardTest, RejectsInfinityInFirstUpdate) {
  load({0, 0}, false);
  EXPECT_FALSE(step({INFINITY, 0}));
}

TEST_F(UpdateGuardTest, MaskMayStayInfinite) {
  load({1, -INFINITY});
  EXPECT_TRUE(step({2, -INFINITY}));
  EXPECT_FALSE(step({2, NAN}));
}

TEST_F(UpdateGuardTest, AcceptsLoadedAndMixedWeights) {
  load({1, 1});
  load({1e6f, 1});
  EXPECT_TRUE(step({1e6f, 1}));
  EXPECT_TRUE(step({1e6f, 1e5f}, 1e5));
  EXPECT_TRUE(step({1e6f, 1e6f}));
}

TEST_F(UpdateGuardTest, ChecksBucketsSeparately) {
  load({1, 1e6f});
  std::vector<float> bucket{1e6f};
  guard_.measure(bucket, 1);
  EXPECT_TRUE(guard_.check(0));
  guard_.measure(bucket, 0);
  EXPECT_FALSE(guard_.check(0));
}

}  // namespace
}  // namespace gossamer
