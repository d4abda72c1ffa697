#include "trainer/parameter_usage.h"

#include <gtest/gtest.h>

#include <vector>

namespace gossamer::parameter_usage_test {
namespace {

// Parameter 0 follows a common schedule, 1 is used in every other step by `own` and in every third by the
// other peer, 2 only by `own`, and 3 always.
ParameterUsage after(std::uint64_t steps, bool own) {
  ParameterUsage usage;
  for (std::uint64_t step = 0; step < steps; ++step) {
    std::vector<std::uint32_t> unused;
    if (step % 5 != 0) unused.push_back(0);
    if (step % (own ? 2 : 3) != 0) unused.push_back(1);
    if (!own) unused.push_back(2);
    usage.observe(step, unused, 4);
  }
  return usage;
}

TEST(ParameterUsage, AlignsTheStepsOfPeersThatAreApart) {
  for (const std::uint64_t steps : {179, 200, 213}) {
    ParameterUsage usage = after(200, true);
    usage.compare(usage.message(), after(steps, false).message());
    usage.update(usage.statistics());
    ASSERT_EQ(usage.estimates().size(), 2u);
    EXPECT_NEAR(usage.estimates().at(1).overlap, 1. / 3, 0.06);
    EXPECT_NEAR(usage.estimates().at(2).overlap, 0, 0.03);
  }
}

TEST(ParameterUsage, OwesTheUpdatesOfOtherPeers) {
  ParameterUsage usage = after(200, true);
  usage.compare(usage.message(), after(200, false).message());
  usage.update(usage.statistics());
  const ParameterUsage::Estimate& estimate = usage.estimates().at(1);
  int updates = 0;
  for (std::uint64_t step = 200; step < 500; ++step) {
    updates += step % 3 == 0 || estimate.due();
    usage.observe(step, std::vector<std::uint32_t>(step % 3 != 0, 1), 4);
  }
  EXPECT_NEAR(updates, 300 * (1 - 16. / 81), 15);  // the steps in which any of 4 peers uses it
}

TEST(ParameterUsage, IgnoresDistantAndMalformedMessages) {
  ParameterUsage usage = after(200, true);
  for (const std::string& other : {after(100, false).message(), after(300, false).message(),
                                   after(200, false).message().substr(0, 30), std::string()})
    usage.compare(usage.message(), other);
  EXPECT_TRUE(usage.statistics().empty());
}

TEST(ParameterUsage, ForgetsGapsAfterAWindow) {
  ParameterUsage usage = after(10, true);
  for (std::uint64_t step = 10; step < 74; ++step) usage.observe(step, {}, 4);
  EXPECT_EQ(usage.message().size(), ParameterUsage().message().size());
}

}  // namespace
}  // namespace gossamer::parameter_usage_test
