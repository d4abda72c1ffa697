#include "runtime/monitoring/metrics/drift.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <vector>

namespace gossamer::drift_test {
namespace {

using Curve = double (*)(double step);

// Returns the warnings of a 1,000-step run whose model has norm 1.
std::vector<std::string> drift_warnings(
    Curve distance, const ExchangeOptions& options = {}, Curve lr = [](double) { return 1.; }) {
  DriftDetector detector(options);
  std::vector<std::string> warnings;
  for (std::uint32_t step = 10; step <= 1000; step += 10)
    if (const auto warning = detector.observe({step, distance(step), 1, lr(step)}, options.synchronization))
      warnings.push_back(*warning);
  return warnings;
}

TEST(Drift, WarnsAtEachDoublingOfLargeDistance) {
  const auto warnings =
      drift_warnings([](double step) { return step / 2000; },
                     {.algorithm = "choco-sgd", .mixing = {.options = {{"step_size", 0.4}}}});
  ASSERT_EQ(warnings.size(), 2u);
  EXPECT_NE(warnings[0].find("by step 430"), std::string::npos) << warnings[0];
  EXPECT_NE(warnings[0].find("mixing.step_size"), std::string::npos);
}

TEST(Drift, StopsRepeatingOnceModelsHaveDiverged) {
  EXPECT_EQ(drift_warnings([](double step) { return std::exp(step / 10); }).size(), 1u);
}

TEST(Drift, WarnsAboutExponentialGrowthOfSmallDistance) {
  EXPECT_FALSE(drift_warnings([](double step) { return 0.15 * std::exp(step / 100 - 10); }).empty());
}

TEST(Drift, WarnsAboutExponentialGrowthWithPeriodicExchanges) {
  const Curve distance = [](double step) {
    return 0.008 * (12 + std::fmod(step, 12)) * std::exp(step / 100 - 10);
  };
  EXPECT_FALSE(drift_warnings(distance, {.synchronization = {.local_steps = 12}}).empty());
  EXPECT_FALSE(drift_warnings(distance, {.synchronization = {.average_every = 12}}).empty());
}

TEST(Drift, IgnoresDifferentPositionsInPeriod) {
  // Each record is one step later in the period than the previous one.
  DriftDetector::Sample sample{.model_norm = 1, .learning_rate = 1};
  const ExchangeOptions options{.synchronization = {.local_steps = 399}};
  DriftDetector detector(options);
  for (sample.step = 400; sample.step < 400'000; sample.step += 400) {
    sample.distance = sample.step % 399 < 200 ? 0.001 : 0.1;
    ASSERT_EQ(detector.observe(sample, options.synchronization), std::nullopt);
  }
}

TEST(Drift, IgnoresStartOfLocalSteps) {
  const Curve distance = [](double step) { return step <= 500 ? 0.001 : 0.3; };
  EXPECT_TRUE(drift_warnings(distance, {.synchronization = {.local_steps = 10, .local_sgd_start_step = 500}})
                  .empty());
}

TEST(Drift, IgnoresGrowthBeforeFirstExchange) {
  const Curve distance = [](double step) { return 0.003 * std::fmod(step, 200); };
  EXPECT_TRUE(drift_warnings(distance, {.synchronization = {.local_steps = 200}}).empty());
}

TEST(Drift, IgnoresSurgeThatLevelsOff) {
  const Curve distance = [](double step) { return std::clamp((step - 500) / 500, 0.001, 0.15); };
  EXPECT_TRUE(drift_warnings(distance).empty());
}

TEST(Drift, IgnoresHealthyRuns) {
  EXPECT_TRUE(drift_warnings([](double) { return 0.05; }).empty());
  EXPECT_TRUE(drift_warnings([](double step) { return 100 / step; }).empty());
  EXPECT_TRUE(drift_warnings([](double step) { return step == 500 ? 0.5 : 0.05; }).empty());
  const Curve warmup = [](double step) { return step < 500 ? 0.001 : 0.1; };
  EXPECT_TRUE(drift_warnings(warmup, {}, warmup).empty());
}

}  // namespace
}  // namespace gossamer::drift_test
