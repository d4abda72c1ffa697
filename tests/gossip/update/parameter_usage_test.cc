#include "gossip/update/parameter_usage.h"
#include "gossip/update/update_state.pb.h"

#include <gtest/gtest.h>

#include <algorithm>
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
    usage.observe(step, unused, {}, 4);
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
    const bool used = step % 3 == 0, filled = !used && estimate.due();
    updates += used || filled;
    usage.observe(step, std::vector<std::uint32_t>(!used, 1), std::vector<std::uint32_t>(filled, 1), 4);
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
  for (std::uint64_t step = 10; step < 74; ++step) usage.observe(step, {}, {}, 4);
  EXPECT_EQ(usage.message().size(), ParameterUsage().message().size());
}

// Rows 0 to 9 are in every gradient. Of 100 rare ones, the first `shared` are the same on both peers.
RowOverlap rows_after(RowOverlap rows, std::uint64_t begin, std::uint64_t end, int peer, int shared) {
  for (std::uint64_t step = begin; step < end; ++step) {
    RowOverlap::Sample sample;
    for (int i = -10; i < 100; ++i) {
      const std::uint64_t row = i < 0 ? -i : 1000 * (step + 1) + i + (i < shared ? 0 : 500 * peer);
      sample.push_back((row * 1327217885 % (1u << 31)) << 32 | (peer == 0 ? 0 : 0xff));
    }
    std::ranges::sort(sample);
    sample.resize(RowOverlap::kSampleSize);
    rows.observe(7, step, sample);
  }
  return rows;
}

TEST(RowOverlap, MeasuresSharingBeyondChanceOnPeersThatAreApart) {
  for (const int shared : {0, 50, 100}) {
    for (const std::uint64_t other : {5, 20, 150}) {
      RowOverlap own = rows_after({}, 0, 20, 0, shared);
      own.compare(rows_after({}, 0, other, 1, shared).message());
      stored::RowOverlapState saved;
      own.save(saved);
      own = rows_after(RowOverlap::load(saved).value(), 20, 160, 0, shared);
      own.compare("malformed");
      EXPECT_EQ(own.estimates().at(7).shared, 1);
      own.update(own.statistics());
      EXPECT_NEAR(own.estimates().at(7).shared, shared / 100., 0.08);
      EXPECT_NEAR(own.estimates().at(7).correlation, 0.75, 0.06);  // a quarter of the signs differ
    }
  }
}

}  // namespace
}  // namespace gossamer::parameter_usage_test
