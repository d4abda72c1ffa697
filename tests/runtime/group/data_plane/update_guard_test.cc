#include "runtime/group/data_plane/update_guard.h"

#include <gtest/gtest.h>

#include <cmath>
#include <tuple>
#include <vector>

#include "runtime/state/state_guard.h"
#include "tests/base/saved_state.h"

namespace gossamer::update_guard_test {
namespace {

// A model with two scalar tensors.
class UpdateGuardTest : public ::testing::Test {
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

TEST_F(UpdateGuardTest, LimitFollowsSmallModel) {
  load({1e-3f, 0});
  EXPECT_TRUE(step({1e-3f, 0.09f}));
  EXPECT_FALSE(step({0.11f, 0.09f}));
}

TEST_F(UpdateGuardTest, ZeroTensorGrowsToScaleOfLargeModel) {
  load({1e4f, 0});
  EXPECT_TRUE(step({1e4f, 1e5f}));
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

TEST_F(UpdateGuardTest, LoadsOnlyScalesOfSameTensors) {
  load({1, 1});
  const SavedState saved(guard_);
  for (const Layout& layout : {layout_, Layout::flat(2)}) {
    UpdateGuard resumed(layout, stream_, 100);
    std::vector<float> model{1e-4f, 1e-4f};
    ASSERT_TRUE(resumed.accept(model, true));
    const StateReader reader = saved.reader();
    EXPECT_TRUE(resumed.load(reader));
    model = {1, 1};
    resumed.measure(model);
    EXPECT_EQ(resumed.check(0).has_value(), layout.tensors().size() == 2);
  }
}

TEST_F(UpdateGuardTest, ChecksBucketsSeparately) {
  load({1, 1e6f});
  std::vector<float> bucket{1e6f};
  guard_.measure(bucket, 1);
  EXPECT_TRUE(guard_.check(0));
  guard_.measure(bucket, 0);
  EXPECT_FALSE(guard_.check(0));
}

bool accepts(StateGuard& guard, const StateMagnitude& entry, std::uint64_t step) {
  return guard.check({&entry, 1}, step).has_value();
}

TEST(StateGuard, LimitsFollowEarlierValues) {
  StateGuard guard(10);
  for (const auto& [name, is_buffer, factor] : {std::tuple("variance", true, 1e3), {"moment", false, 1e6}}) {
    EXPECT_TRUE(accepts(guard, {name, 1, is_buffer}, 0));
    EXPECT_TRUE(accepts(guard, {name, 1e9, is_buffer}, 16));
    EXPECT_FALSE(accepts(guard, {name, 1.1e9 * factor, is_buffer}, 32));
    EXPECT_TRUE(accepts(guard, {name, 0.9e9 * factor, is_buffer}, 32));
  }
  guard.calibrate(100);
  EXPECT_TRUE(accepts(guard, {"variance", 1e30, true}, 112));
}

TEST(StateGuard, StateMayStartLate) {
  StateGuard guard(10);
  for (const double value : {0.0, 1e20}) EXPECT_TRUE(accepts(guard, {"counter", value, true}, 100));
  for (const double value : {1e-30, 1.0}) EXPECT_TRUE(accepts(guard, {"moment", value, false}, 100));
}

TEST(StateGuard, OnlyInitialMasksMayBeInfinite) {
  StateGuard guard(10), disabled(0);
  const StateMagnitude state[] = {{"mask", INFINITY, true}, {"moment", INFINITY, false}};
  guard.accept(state);
  EXPECT_TRUE(accepts(guard, state[0], 1));
  EXPECT_FALSE(accepts(guard, state[1], 1));
  EXPECT_FALSE(accepts(guard, {"variance", NAN, true}, 1));
  EXPECT_TRUE(accepts(disabled, state[1], 1));
}

}  // namespace
}  // namespace gossamer::update_guard_test
