// The rounding of shares, their history, and the policy that changes them.
#include "runtime/plan/shares.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "base/random.h"
#include "runtime/plan/plan_message.h"
#include "runtime/plan/share_policy.h"

namespace gossamer::shares_test {
namespace {

using Counts = std::vector<std::uint32_t>;
using Speeds = std::vector<double>;
using testing::ElementsAre;
using testing::HasSubstr;

TEST(DivideBatch, KeepsTheNominalTotalWhereTheSpeedsDivideIt) {
  EXPECT_THAT(divide_batch(Speeds{4, 2, 1}, 7), ElementsAre(12, 6, 3));
  EXPECT_THAT(divide_batch(Speeds{8, 4, 2, 2}, 4), ElementsAre(8, 4, 2, 2));
  EXPECT_THAT(divide_batch(Speeds{3, 0, 3}, 64), ElementsAre(64, 0, 64));
}

TEST(DivideBatch, LetsOneSlowNodeShedWork) {
  Speeds speeds(64, 1);
  speeds[5] = 1 / 2.26;
  Counts expected(64, 4);
  expected[5] = 1;
  EXPECT_EQ(divide_batch(speeds, 4), expected);
}

TEST(DivideBatch, IsAsFastAsAnExhaustiveSearch) {
  Random random(1, Purpose::test);
  for (int trial = 0; trial < 200; ++trial) {
    const auto nominal = static_cast<std::uint32_t>(2 + random.below(14));
    Speeds speeds(3);
    for (double& speed : speeds) speed = std::exp(random.normal());
    const auto throughput = [&](double a, double b, double c) {
      return (a + b + c) / std::max({a / speeds[0], b / speeds[1], c / speeds[2]});
    };
    const int least = static_cast<int>(std::ceil(0.95 * 3 * nominal));
    const int most = static_cast<int>(1.05 * 3 * nominal);
    double best = 0;
    for (int total = least; total <= most; ++total)
      for (int a = 1; a < total; ++a)
        for (int b = 1; a + b < total; ++b) best = std::max(best, throughput(a, b, total - a - b));

    const Counts counts = divide_batch(speeds, nominal);
    EXPECT_THAT(counts, testing::Each(testing::Ge(1u)));
    EXPECT_THAT(std::accumulate(counts.begin(), counts.end(), 0),
                testing::AllOf(testing::Ge(least), testing::Le(most)));
    EXPECT_GE(throughput(counts[0], counts[1], counts[2]), 0.995 * best);
  }
}

TEST(ShareHistory, CountsEveryEarlierStep) {
  const ShareHistory history({{0, 2, {2, 2}}, {3, 2, {3, 1}}, {4, 4, {5, 0, 3}}});
  std::uint64_t total = 0;
  std::uint64_t of_last_rank = 0;
  for (std::uint64_t step = 0; step < 9; ++step) {
    EXPECT_EQ(history.total_before(step), total);
    EXPECT_EQ(history.count_before(step, 2), of_last_rank);
    total += step < 4 ? 4 : 8;
    of_last_rank += step < 4 ? 0 : 3;
  }
  EXPECT_EQ(history.at(4).count_of(1), 1u);
  EXPECT_EQ(history.at(4).weight_of(0), 1.25);
}

TEST(InitialShares, KeepThePastOfAResumedRun) {
  const EarlierShares earlier{20, {{0, 4, {4, 4}}, {15, 4, {6, 2}}, {24, 4, {7, 1}}, {25, 4, {5, 3}}}};
  const BalanceOptions automatic{.automatic = true};
  struct Case {
    BalanceOptions balance;
    std::size_t peers;
    std::uint32_t nominal;
    Counts at_resume;
    Counts later;
  };
  for (const Case& each : {Case{automatic, 2, 4, {6, 2}, {7, 1}}, Case{automatic, 3, 4, {4, 4, 4}, {4, 4, 4}},
                           Case{automatic, 2, 8, {8, 8}, {8, 8}}, Case{{}, 2, 4, {4, 4}, {4, 4}},
                           Case{{.proportions = {1, 3}}, 2, 4, {2, 6}, {2, 6}},
                           Case{{.replayed = {{0, {1, 7}}, {30, {3, 5}}}}, 2, 4, {1, 7}, {3, 5}}}) {
    const ShareHistory history(initial_shares(each.balance, {.size = each.peers}, each.nominal, earlier));
    EXPECT_EQ(history.count_before(20, 0), 15u * 4 + 5 * 6);
    EXPECT_EQ(history.at(20).counts, each.at_resume);
    EXPECT_EQ(history.at(99).counts, each.later);
  }
  const ShareHistory after_equal(
      initial_shares({.proportions = {1, 3}}, {.size = 2}, 4, {.resumed_step = 20}));
  EXPECT_EQ(after_equal.count_before(21, 0), 20u * 4 + 2);
}

TEST(NominalCount, MustBeDivisibleAsConfigured) {
  const auto error_of = [](const BalanceOptions& balance, std::uint64_t nominal) {
    const Result<> status = check_nominal_count(balance, nominal);
    return status ? "" : status.error().message;
  };
  EXPECT_EQ(error_of({}, 1), "");
  EXPECT_THAT(error_of({.automatic = true}, 1), HasSubstr("cannot divide"));
  EXPECT_THAT(error_of({.proportions = {1.2, 1}}, 2), HasSubstr("round to equal shares"));
  EXPECT_EQ(error_of({.proportions = {1.2, 1}}, 11), "");
  EXPECT_THAT(error_of({.replayed = {{0, {6, 2}}}}, 8), HasSubstr("more than 5 %"));
  EXPECT_EQ(error_of({.replayed = {{0, {6, 0, 2}}}}, 4), "");
}

TEST(ShareChanges, AreValidatedWhenTheyArrive) {
  const std::vector<ShareChange> valid = {{0, 4, {4, 4}}, {9, 4, {0, 4}, ShareChange::Cause::membership}};
  EXPECT_EQ(decode_shares(encode_shares(valid)), valid);
  for (const ShareChange& change : {ShareChange{0, 4, {4, 4}}, ShareChange{9, 4, {0, 0}},
                                    ShareChange{9, 4, {4, 1000}}, ShareChange{9, 1u << 30, {4, 4}}})
    EXPECT_EQ(decode_shares(encode_shares({valid[0], change})), std::nullopt);
}

// Peers whose steps take `overhead` plus their count over their speed, times lognormal noise.
struct Job {
  Speeds speeds;
  std::uint32_t nominal = 8;
  std::vector<double> sigmas = {0.094};  // by rank, repeated as necessary
  double overhead = 0;
  std::uint64_t seed = 1;

  Random random{seed, Purpose::test};
  SharePolicy policy{speeds.size()};
  ShareChange current{0, nominal, Counts(speeds.size(), nominal)};
  ShareChange latest = current;
  std::size_t timed_steps = 0;

  // Lets each peer report `length` steps. Returns whether the shares are going to change.
  bool report(std::size_t length) {
    timed_steps += length;
    std::vector<PeerId> members;
    for (PeerId peer = 0; peer < speeds.size(); ++peer) {
      if (speeds[peer] == 0) continue;
      members.push_back(peer);
      SpeedReport times{.count = current.count_of(peer)};
      const double sigma = sigmas[peer % sigmas.size()];
      while (times.seconds.size() < length)
        times.seconds.push_back((overhead + times.count / speeds[peer]) * std::exp(sigma * random.normal()));
      policy.add(peer, times);
    }
    const std::optional<ShareChange> change = policy.decide(current, latest, members);
    if (change) latest = *change;
    return change.has_value();
  }

  // Sends the next of the short reports with which a job begins, before any change has taken effect.
  bool report_early() { return report(SpeedReport::next_length(timed_steps)); }

  // Sends full reports, each of which takes effect at once. Returns the number of changes.
  int run(int reports) {
    int changes = 0;
    while (reports-- > 0) {
      if (report(SpeedReport::kSteps)) ++changes;
      current = latest;
    }
    return changes;
  }

  double utilization() const {
    return throughput_of(latest.counts, speeds) / std::accumulate(speeds.begin(), speeds.end(), 0.);
  }
};

TEST(SharePolicy, IgnoresJitterAndWhatSlowsDownAllPeers) {
  for (const std::size_t peers : {2, 3, 16}) {
    for (const std::uint32_t nominal : {4, 32}) {
      Job job{.speeds = Speeds(peers, 1), .nominal = nominal};
      EXPECT_EQ(job.run(100), 0) << peers << " peers with " << nominal;
      job.speeds.assign(peers, 0.5);
      job.sigmas = {0};
      job.overhead = 1;
      EXPECT_EQ(job.run(8), 0) << peers << " peers with " << nominal;
    }
  }
}

TEST(SharePolicy, NeedsFewerStepsTheMoreTheSpeedsDifferAndTheLessTheyVary) {
  const auto most_steps = [](const Speeds& speeds, double sigma) {
    std::size_t most = 0;
    for (std::uint64_t seed = 0; seed < 100; ++seed) {
      Job job{.speeds = speeds, .nominal = 28, .sigmas = {sigma}, .seed = seed};
      while (!job.report_early()) continue;
      most = std::max(most, job.timed_steps);
    }
    return most;
  };
  EXPECT_EQ(most_steps({4, 2, 1}, 0), 2u);
  EXPECT_EQ(most_steps({4, 2, 1}, 0.1), 4u);
  EXPECT_GE(most_steps({1.5, 1.2, 1}, 0.1), SpeedReport::kSteps);
}

TEST(SharePolicy, CorrectsAnEarlyChangeBeforeItTakesEffect) {
  Job job{.speeds = {4, 2, 1}, .nominal = 28, .sigmas = {0, 0, 0.1}};
  ASSERT_TRUE(job.report_early());
  EXPECT_EQ(job.latest.counts[1], job.latest.counts[2]);  // two times say little about the last peer
  ASSERT_TRUE(job.report_early());
  EXPECT_GT(job.utilization(), 0.85);
}

// Equal shares reach 3/7 of the ideal throughput.
TEST(SharePolicy, EarlyChangeIsAGainAndOneFullReportCompletesIt) {
  const std::vector<std::vector<double>> jitters = {{0}, {0.01}, {0.05}, {0.1}, {0, 0, 0.1}, {0.1, 0, 0}};
  for (const std::vector<double>& sigmas : jitters) {
    for (std::uint64_t seed = 0; seed < 300; ++seed) {
      SCOPED_TRACE(testing::PrintToString(sigmas) + " with seed " + std::to_string(seed));
      Job job{.speeds = {4, 2, 1}, .nominal = 28, .sigmas = sigmas, .seed = seed};
      while (job.timed_steps < SpeedReport::kSteps) {
        if (!job.report_early()) continue;
        ASSERT_GT(job.utilization(), 3. / 7);
      }
      ASSERT_GE(job.utilization(), 0.75);
    }
  }
}

TEST(SharePolicy, ShortReportsRarelyMistakeJitter) {
  const std::vector<std::vector<double>> jitters = {{0.01}, {0.1}, {0, 0.2}, {0, 0.1, 0.2}};
  for (const std::size_t peers : {2, 3, 16, 128, 1024}) {
    const std::uint64_t trials = peers <= 16 ? 1000 : 100;
    for (const std::vector<double>& sigmas : jitters) {
      std::uint64_t mistakes = 0;
      for (std::uint64_t seed = 0; seed < trials; ++seed) {
        Job job{.speeds = Speeds(peers, 1), .nominal = 28, .sigmas = sigmas, .seed = seed};
        if (job.report_early() || job.report_early()) ++mistakes;
      }
      EXPECT_LE(mistakes, trials / 50) << peers << " peers with " << testing::PrintToString(sigmas);
    }
  }
}

TEST(SharePolicy, FullReportsOfManyPeersRarelyMistakeJitter) {
  for (const std::size_t peers : {128, 1024}) {
    int mistakes = 0;
    for (std::uint64_t seed = 0; seed < 20; ++seed)
      mistakes += Job{.speeds = Speeds(peers, 1), .nominal = 28, .seed = seed}.run(10);
    EXPECT_LE(mistakes, 4) << "of 200 reports of " << peers << " peers";
  }
}

TEST(SharePolicy, FindsOneSlowPeerAmongManyWithOneFullReport) {
  for (const std::size_t peers : {8, 64, 1024}) {
    for (std::uint64_t seed = 0; seed < 20; ++seed) {
      Job job{.speeds = Speeds(peers, 1), .nominal = 28, .seed = seed};
      job.speeds[5] = 0.5;
      EXPECT_EQ(job.run(1), 1) << peers << " peers with seed " << seed;
      EXPECT_GT(job.utilization(), 0.85) << peers << " peers with seed " << seed;
    }
  }
}

TEST(SharePolicy, IgnoresABriefSlowdownAndFollowsALastingOne) {
  Job job{.speeds = {1, 1, 1, 1}, .nominal = 16};
  job.run(4);
  job.speeds[2] = 0.25;
  EXPECT_EQ(job.run(2), 0);
  job.run(10);
  EXPECT_GT(job.utilization(), 0.9);
  job.speeds[2] = 1;
  job.run(12);
  EXPECT_GT(job.utilization(), 0.9);
}

TEST(SharePolicy, SettlesForAnySpeeds) {
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    Random random(seed, Purpose::test, 1);
    Speeds speeds(2 + random.below(7));
    for (double& speed : speeds) speed = std::exp(0.6 * random.normal());
    Job job{.speeds = speeds, .nominal = 24, .seed = seed};
    job.run(30);
    EXPECT_GT(job.utilization(), 0.85) << seed;
    EXPECT_LE(job.run(30), 1) << seed;
  }
}

TEST(SharePolicy, EqualizesStepsThatHaveAFixedCost) {
  Job job{.speeds = {4, 1}, .nominal = 20, .sigmas = {0}, .overhead = 4};
  job.run(10);
  EXPECT_NEAR(job.latest.counts[0], 32, 1);
  EXPECT_NEAR(job.latest.counts[1], 8, 1);
  EXPECT_EQ(job.run(10), 0);
}

TEST(SharePolicy, FollowsTheMembersAndRemembersTheirSpeeds) {
  Job job{.speeds = {4, 2, 1}, .nominal = 7, .sigmas = {0}};
  EXPECT_EQ(job.run(2), 1);
  job.speeds[0] = 0;
  EXPECT_EQ(job.run(1), 1);
  EXPECT_THAT(job.latest.counts, testing::AnyOf(ElementsAre(0, 10, 4), ElementsAre(0, 9, 5)));
  job.speeds[0] = 4;
  EXPECT_EQ(job.run(3), 1);
  EXPECT_THAT(job.latest.counts, ElementsAre(12, 6, 3));
}

TEST(InitialShares, SpareRanksHaveNone) {
  const ShareHistory history(initial_shares({.automatic = true}, {.size = 6, .spare = 3}, 4));
  EXPECT_EQ(history.at(0).counts, (std::vector<std::uint32_t>{4, 4, 4, 0, 0, 0}));
  EXPECT_EQ(history.total_before(10), 120u);
  EXPECT_EQ(history.at(0).weight_of(1), 1);
}

}  // namespace
}  // namespace gossamer::shares_test
