#include "runtime/monitoring/collector/accountant.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "base/file.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/monitoring/metrics/summary.h"
#include "tests/base/temp_dir.h"

namespace gossamer::accountant_test {

using std::chrono::seconds;
using testing::ElementsAre;

// Takes the steps up to `last`, each of which lasts 4 s and has two micro-batches.
void train(Accountant& accountant, ManualClock& clock, std::uint64_t first, std::uint64_t last,
           Duration computed) {
  accountant.spend_on(TimeUse::waiting);
  for (std::uint64_t step = first; step <= last; ++step) {
    clock.advance(seconds(4));
    accountant.count_step(step, 2, computed);
  }
}

TEST(Accountant, GivesEverySecondOneUse) {
  ManualClock clock;
  Accountant accountant(clock);
  clock.advance(seconds(7));
  train(accountant, clock, 1, 10, seconds(3));
  accountant.set_session_traffic({100, 200});
  clock.advance(seconds(20));  // a suspension, which the process notices afterwards
  accountant.lose_session();
  accountant.spend_on(TimeUse::evaluation);
  clock.advance(seconds(5));
  accountant.spend_on(TimeUse::finish);
  clock.advance(seconds(2));
  accountant.set_session_traffic({1, 2});
  accountant.set_node_traffic({10, 20});

  const JobSummary job = summarize_job(accountant.all());
  EXPECT_DOUBLE_EQ(job.wall_s, 74);
  EXPECT_THAT(job.machines.at(0).seconds, testing::Pointwise(testing::DoubleEq(), {30, 10, 7, 5, 20, 2}));
  EXPECT_EQ(job.machines[0].bytes_sent, 111u);
  EXPECT_EQ(job.machines[0].bytes_received, 222u);
}

TEST(Accountant, CountsStepsThatAGpuReportsTogether) {
  ManualClock clock;
  Accountant accountant(clock);
  accountant.spend_on(TimeUse::waiting);
  clock.advance(seconds(10));
  for (std::uint64_t step = 1; step <= 3; ++step) accountant.count_step(step, 1, seconds(3));
  EXPECT_DOUBLE_EQ(summarize_job(accountant.all()).utilization, 0.9);
}

TEST(Accountant, ResumedJobCountsTheOutageButNotTheLostSteps) {
  const test::TempDir directory;
  ManualClock clock;
  Accountant first(clock);
  ASSERT_TRUE(first.save(directory.path()));
  EXPECT_FALSE(read_accounts(directory.path()).value());
  train(first, clock, 1, 10, seconds(4));
  ASSERT_TRUE(first.save(directory.path()));

  clock.advance(seconds(24));
  Accountant second(clock);
  second.take_over(read_accounts(directory.path()).value().value());
  EXPECT_EQ(second.all().processes.size(), 1u) << "the file of another job";
  second.continue_job(read_accounts(directory.path()).value().value(), /*step=*/6);
  train(second, clock, 7, 15, seconds(4));

  const JobSummary job = summarize_job(second.all());
  EXPECT_DOUBLE_EQ(job.wall_s, 100);
  EXPECT_NEAR(job.machines.at(0).seconds_of(TimeUse::absence), 24, 1e-9);
  EXPECT_EQ(job.machines[0].discarded_micro_batches, 8u);
  EXPECT_DOUBLE_EQ(job.utilization, 15 * 4 / 100.0);

  ASSERT_TRUE(write_file_atomically(directory / kAccountsFile, std::string_view("\x08")));
  EXPECT_EQ(read_accounts(directory.path()).error().code, Errc::corrupt);
}

TEST(Accountant, KeepsTheNewestAccountOfEachProcess) {
  ManualClock clock;
  Accountant aggregator(clock);
  const Accounts early{10, {{.peer = 1, .process = 5, .seconds = {10}}}};
  aggregator.merge(Accounts{20, {{.peer = 1, .process = 5, .seconds = {20}}}});
  aggregator.merge(early);
  clock.advance(seconds(8));
  aggregator.close(Accounts{3, {{.peer = 1, .process = 7, .seconds = {0, 0, 3}}}});
  clock.advance(seconds(1));
  EXPECT_THAT(summarize_job(aggregator.all()).machines.at(1).seconds,
              testing::Pointwise(testing::DoubleEq(), {20, 0, 3, 0, 5, 1}));
}

TEST(JobSummary, RatesTheJobByTheSpeedsOfItsMachines) {
  // Both train on 100 micro-batches in 400 s. They could have computed 400 and 100.
  RunSummary summary;
  summary.job = summarize_job({400,
                               {{.peer = 0, .seconds = {400}, .micro_batches = 100},
                                {.peer = 1, .seconds = {100, 300}, .micro_batches = 100}}});
  summary.job.advice = "advice";
  const JobSummary read = parse_summary(to_json(summary)).value().job;
  EXPECT_THAT(
      describe_job(read),
      ElementsAre("the job was an estimated 0.50 times as fast as its fastest machine (peer 1) alone",
                  "utilization: 40 % of what the machines could compute in the job's 6 min 40 s", "advice"));
  EXPECT_EQ(read.machines.at(1).seconds, summary.job.machines[1].seconds);
}

TEST(JobSummary, SaysNothingAboutAJobThatIsTooShortToJudge) {
  const auto describe = [](double computing_s, double waiting_s, double start_s) {
    const Account first{.peer = 0, .seconds = {computing_s, waiting_s, start_s}, .micro_batches = 100};
    Account second = first;
    second.peer = 1;
    return describe_job(summarize_job({first.total_seconds(), {first, second}}));
  };
  EXPECT_THAT(describe(0.01, 1, 0.1), testing::IsEmpty());
  EXPECT_THAT(describe(20, 10, 40), testing::IsEmpty());
  EXPECT_THAT(describe(1, 999, 0).front(), testing::HasSubstr(" 0.002 times as fast"));
}

TEST(Accounts, InvalidOnesAreRejected) {
  const auto is_accepted = [](const Accounts& accounts) {
    return messages::unpack_status_report(messages::pack(StatusReport{.accounts = accounts})).has_value();
  };
  EXPECT_TRUE(is_accepted({1, {{.seconds = {1}}}}));
  for (const double invalid : {-1.0, HUGE_VAL, kUnknown}) {
    EXPECT_FALSE(is_accepted({invalid}));
    EXPECT_FALSE(is_accepted({1, {{.seconds = {invalid}}}}));
  }
  EXPECT_FALSE(is_accepted({1, {{.micro_batches = 1, .discarded_micro_batches = 2}}}));
}

}  // namespace gossamer::accountant_test
