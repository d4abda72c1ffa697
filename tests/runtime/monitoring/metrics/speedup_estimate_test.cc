#include "runtime/monitoring/metrics/speedup_estimate.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <vector>

namespace gossamer::speedup_estimate_test {
namespace {

using ::testing::HasSubstr;

struct Job {
  explicit Job(std::uint64_t exact_steps) : estimate(exact_steps, [this] { return counters; }) {}

  void train(int steps, double step_time, double bytes = 100, double waited = 0) {
    for (int i = 0; i < steps; ++i) {
      counters = {counters.bytes_sent + bytes, counters.waited_s + waited};
      estimate.count_step(++step, seconds += step_time, computed, members, period);
      if (estimate.take_due()) due.push_back(step);
    }
  }

  SpeedupEstimate::Counters counters;
  SpeedupEstimate estimate;
  std::uint64_t step = 0, period = 1;
  std::size_t members = 4;
  double seconds = 0, computed = 0.05;
  std::vector<std::uint64_t> due;
};

TEST(SpeedupEstimate, StatesTheGainOnce) {
  Job job(20);
  job.train(20, 1.5);
  EXPECT_EQ(job.estimate.summary(), "");
  job.train(2000, 0.5, 5, 0.05);
  job.estimate.set_agreement(0.934);
  EXPECT_EQ(job.estimate.summary(),
            "gossip makes steps 3.0 times as fast as all-reduce\n"
            "a step takes 1.50 s with all-reduce and 500 ms with gossip");
  EXPECT_EQ(job.estimate.details(),
            "gossip has waited 10 % of the time since step 24\n"
            "gossip sends 95 % less than all-reduce\n"
            "the agreement with DDP's update is 0.93 (1 is the same direction)");
  EXPECT_EQ(job.due, std::vector<std::uint64_t>{49});
}

TEST(SpeedupEstimate, GivesGossipNoCreditForBetterShares) {
  Job job(20);
  job.train(24, 1.5);
  job.estimate.set_shares(24);
  job.train(100, 1);
  EXPECT_THAT(job.estimate.summary(), HasSubstr("no comparison with all-reduce, because the shares"));
}

TEST(SpeedupEstimate, ComparesThePredictedAllReduceWithTheFinalFragments) {
  Job job(25);
  job.estimate.set_exact_steps(1);
  job.estimate.set_predicted_all_reduce(100);
  job.train(1, 200, 100, 99);
  for (const std::uint32_t fragments : {1, 2, 4, 8}) {
    job.estimate.set_fragments(fragments);
    job.train(16, 8.0 / fragments);
  }
  EXPECT_TRUE(job.due.empty());
  job.train(4, 1);
  EXPECT_EQ(job.due.size(), 1u);
  EXPECT_THAT(job.estimate.summary(),
              HasSubstr("100.0 times as fast as all-reduce\non these links, a step would take "
                        "100.00 s with all-reduce, and it takes 1.00 s"));
}

TEST(SpeedupEstimate, WarmUpAndPausesAreNoGain) {
  Job job(20);
  job.train(12, 30);
  job.train(7, 0.1);
  job.train(1, 600);
  job.train(50, 0.098, 150);
  EXPECT_THAT(job.estimate.summary(),
              HasSubstr("keep DDP unless your machines fail\na step takes 100 ms with all-reduce and 98 ms"));
  EXPECT_THAT(job.estimate.details(), HasSubstr("50 % more"));
}

TEST(SpeedupEstimate, ChangeOfLoadIsNeitherGainNorLoss) {
  struct Case {
    double exact_compute, exact_wait, gossip_compute, gossip_overhead;
    const char* start;
  };
  const Case cases[] = {
      {0.4, 0.016, 0.2, 0,
       "the gain of gossip is unclear: steps are 1.1 to 2.1 times as fast as all-reduce\n"
       "a step takes 416 ms with all-reduce and 200 ms with gossip\n"
       "the computation alone went from 400 ms to 200 ms"},
      {0.2, 0.2, 0.4, 0, "the gain of gossip is unclear: steps are 1.0 to 1.5 times as fast"},
      {0.4, 0.2, 0.2, 0,
       "gossip makes steps 2.0 times as fast as all-reduce\n"
       "a step takes 600 ms with all-reduce and 200 ms with gossip\n"
       "the computation alone went from 400 ms to 200 ms, which is not counted as a gain"},
      {0.1, 0.5, 0.2, 0, "gossip makes steps 3.0 times as fast as all-reduce\n"},
      {0.2, 0.2, 0.2, 0, "gossip makes steps 2.0 times as fast as all-reduce\n"},
      // The gain is 1.104 as measured, and 1.098 at equal load.
      {0.0309, 0.003, 0.0307, 0, "gossip brings no clear gain"},
      {0.2, 0.01, 0.4, 0, "gossip brings no clear gain"},
      {0.2, 0.1, 0.2, 0.1, "gossip brings no clear gain"}};
  for (const Case& one : cases)
    for (const bool waits_in_backward : {false, true}) {
      Job job(20);
      job.computed = one.exact_compute + (waits_in_backward ? one.exact_wait : 0);
      job.train(20, one.exact_compute + one.exact_wait, 100, one.exact_wait);
      job.computed = one.gossip_compute;
      job.train(50, one.gossip_compute + one.gossip_overhead);
      EXPECT_THAT(job.estimate.summary(), testing::StartsWith(one.start));
    }
}

TEST(SpeedupEstimate, LocalStepsShareTheTimeOfTheirExchange) {
  Job job(20);
  job.period = 4;
  job.train(20, 0.2);
  for (int round = 0; round < 10; ++round) {
    job.train(3, 0.1);
    job.train(1, 0.9);
  }
  EXPECT_THAT(job.estimate.summary(), HasSubstr("300 ms with gossip"));
}

TEST(SpeedupEstimate, DoesNotCompareWhatItHasNotMeasured) {
  Job without(0), resumed(20), resumed_early(20), shrunk(20);
  resumed.step = 500;
  resumed_early.step = 16;
  shrunk.train(22, 1);
  shrunk.members = 3;
  for (Job* job : {&without, &resumed, &resumed_early, &shrunk}) {
    job->train(50, 0.1);
    EXPECT_THAT(job->estimate.summary(), HasSubstr("no comparison with all-reduce"));
    EXPECT_THAT(job->estimate.summary(), HasSubstr("100 ms with gossip"));
    EXPECT_EQ(job->due.size(), 1u) << "the log also names the bottleneck";
  }
}

}  // namespace
}  // namespace gossamer::speedup_estimate_test
