// Tests that only a loss that has really risen is reported as divergence.
#include "runtime/monitoring/metrics/loss_trend.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <functional>
#include <random>
#include <string>

namespace gossamer::loss_trend_test {
namespace {

using testing::HasSubstr;

std::string warning_for(const std::function<double(int)>& loss, bool is_script = false) {
  LossTrend trend;
  for (int interval = 0; interval < 20; ++interval) trend.add(loss(interval));
  return trend.divergence_warning(is_script);
}

TEST(LossTrend, ReportsGrowthAndALastingJump) {
  EXPECT_THAT(warning_for([](int i) { return std::exp2(i); }), HasSubstr("from 1 to 5.243e+05"));
  EXPECT_THAT(warning_for([](int i) { return i == 0 ? 2.0 : 9.0 + (i % 2); }),
              HasSubstr("training diverged"));
  EXPECT_THAT(warning_for([](int i) { return i < 3 ? 1.0 : HUGE_VAL; }), HasSubstr("training diverged"));
}

TEST(LossTrend, ScriptNeedsALargerRiseAndGetsNoKeysOfTheTrainer) {
  EXPECT_EQ(warning_for([](int i) { return 1 + (0.2 * i); }, true), "");
  const std::string warning = warning_for([](int i) { return std::exp2(i); }, true);
  EXPECT_THAT(warning, HasSubstr("training diverged"));
  EXPECT_THAT(warning, testing::Not(HasSubstr("trainer.")));
}

TEST(LossTrend, IgnoresALateSpikeAndLossesWithoutAScale) {
  EXPECT_EQ(warning_for([](int i) { return i == 19 ? 100.0 : 1.0; }), "");
  EXPECT_EQ(warning_for([](int i) { return -1 - (0.01 * i); }), "");
  EXPECT_EQ(warning_for([](int i) { return i == 0 ? 0.0 : 1.0; }), "");
  EXPECT_EQ(warning_for([](int) { return std::nan(""); }), "");
}

// The last of these losses exceeds twice the first in 39 % of the runs.
TEST(LossTrend, HardlyEverReportsTheSquaredErrorsOfSingleSamples) {
  std::mt19937 random(1);  // NOLINT(*-msc32-c, *-msc51-cpp, *-random-generator-seed)
  std::normal_distribution<double> error;
  int reported = 0;
  for (int run = 0; run < 1000; ++run)
    if (!warning_for([&](int) { return std::pow(error(random), 2); }).empty()) ++reported;
  EXPECT_LE(reported, 20);
}

}  // namespace
}  // namespace gossamer::loss_trend_test
