// Tests the figures of the status line against jobs whose true values are known.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "runtime/config/launch_info.h"
#include "runtime/group/data_plane/transfer_tracker.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/progress_tracker.h"
#include "runtime/monitoring/metrics/bottleneck.h"
#include "runtime/monitoring/report/progress_display.h"

namespace gossamer::progress_test {
namespace {

struct TimedJob {
  void train(std::uint64_t steps, double compute_s, double wait_s) {
    for (std::uint64_t i = 0; i < steps; ++i) {
      clock.advance(from_seconds(compute_s + wait_s));
      counters.seconds += compute_s + wait_s;
      counters.waited_s += wait_s;
      tracker.count_step(++step, compute_s, /*period=*/1);
    }
  }

  ManualClock clock;
  ProgressTracker::Counters counters;
  ProgressTracker tracker{clock, [this] { return counters; }};
  std::uint64_t step = 0;
};

TEST(ProgressTracker, IgnoresCompilationAndThePastOfAResumedJob) {
  for (const std::uint64_t first : {0, 9000}) {
    for (const double step_s : {0.01, 1.0, 40.0}) {
      TimedJob job;
      job.step = first;
      job.tracker.set_total(first + 1201);
      job.tracker.restart(first);
      job.train(1, 300, 0);
      job.train(200, 0.75 * step_s, 0.25 * step_s);
      const StatusReport report = job.tracker.take_report(job.step, /*exact_steps=*/0);
      EXPECT_NEAR(report.step_s, step_s, 1e-6);
      EXPECT_NEAR(report.waiting_share, 0.25, 1e-6);
      EXPECT_NEAR(report.left_s, 1000 * step_s, 1e-3);
    }
  }
}

TEST(ProgressTracker, DoesNotExtrapolateTheExactStart) {
  TimedJob job;
  job.tracker.set_total(600);
  job.tracker.restart(0);
  job.train(2, 1, 129);
  EXPECT_NEAR(job.tracker.take_report(2, /*exact_steps=*/3).left_s, 130 + 597, 1e-6);
}

TEST(ProgressTracker, TimeLeftForeseesTheDoublingsOfTheFragments) {
  for (const std::uint32_t count : {1, 2, 16}) {
    for (const double exchange_s : {0.5, 6.7, 40.0}) {
      for (const std::uint64_t total : {20, 600}) {
        const FragmentSchedule fragments{.count = count, .gradual = true};
        double true_left_s = 0;
        for (std::uint64_t left = 1; left <= total; ++left) {
          StatusReport report{.step = total - left};
          report.steps = total;
          report.step_s = std::max(1.0, exchange_s / fragments.count_in(report.step));
          report.left_s = report.step_s * static_cast<double>(left);
          true_left_s += report.step_s;
          ASSERT_NEAR(seconds_left_with_fragments(report, fragments, report.step, /*steps_per_round=*/1,
                                                  /*shortest_step_s=*/1),
                      true_left_s, 1e-6);
        }
      }
    }
  }
}

TEST(Bottleneck, BusyLinkLimitsASynchronousRunOnlyIfAllPeersWait) {
  for (const bool is_asynchronous : {false, true}) {
    for (const double least_waiting : {0.05, 0.25}) {
      std::map<PeerId, StatusReport> reports;
      for (const PeerId peer : {0, 1}) {
        StatusReport& report = reports[peer];
        report.phase = RunPhase::training;
        report.compute_s = 1;
        report.waiting_share = peer == 0 ? least_waiting : 0.3;
        report.sending_share = 0.8;
        report.busiest_share = 0.8;
        report.busiest_link = 1 - peer;
      }
      const PeerHosts unnamed = [](PeerId) { return std::string(); };
      const std::string text = describe_bottleneck(reports, /*uplinks=*/{}, unnamed, is_asynchronous,
                                                   /*advises_smaller_batch=*/true);
      const bool all_wait = least_waiting > 0.1;
      EXPECT_EQ(text.find("the link between") != text.npos, all_wait || is_asynchronous) << text;
      EXPECT_EQ(text.find("wait up to 30 %") != text.npos, !all_wait) << text;
    }
  }
}

TEST(Bottleneck, SlowPeerLimitsTheJobOnlyIfItExplainsTheWaiting) {
  for (const double step_s : {2.0, 2.9, 3.1, 100.0}) {
    std::map<PeerId, StatusReport> reports;
    for (const PeerId peer : {0, 1}) {
      StatusReport& report = reports[peer];
      report.phase = RunPhase::training;
      report.compute_s = 1 + peer;
      report.waiting_share = 1 - report.compute_s / step_s;
      report.sending_share = 0;
      report.busiest_share = 0;
      report.busiest_link = 1 - peer;
    }
    const PeerHosts unnamed = [](PeerId) { return std::string(); };
    const std::string text = describe_bottleneck(reports, /*uplinks=*/{}, unnamed, /*is_asynchronous=*/false,
                                                 /*advises_smaller_batch=*/true);
    EXPECT_EQ(text.find("smaller batch") != text.npos, step_s < 3) << text;
  }
}

// The reports of a synchronous run whose busiest link is needed for `link_s` in each step.
std::map<PeerId, StatusReport> reports_of(const std::vector<double>& compute_s, double link_s = 0) {
  const double step_s = std::max(link_s, std::ranges::max(compute_s));
  std::map<PeerId, StatusReport> reports;
  for (PeerId peer = 0; peer < compute_s.size(); ++peer)
    reports[peer] = {.step_s = step_s,
                     .compute_s = compute_s[peer],
                     .waiting_share = 1 - compute_s[peer] / step_s,
                     .busiest_share = link_s / step_s};
  return reports;
}

TEST(Imbalance, NamesTheGainThatWholeMicroBatchesAndTheLinksAllow) {
  using testing::HasSubstr;
  const Recommend accepts = describe_alternatives;
  // Shares of 12, 6 and 3 take 12/7 s instead of 4 s.
  EXPECT_EQ(
      describe_imbalance(reports_of({1, 2, 4}), 7, accepts),
      "steps would be about 2.3 times as fast if faster machines took larger shares\nset `balance: auto`");
  EXPECT_THAT(describe_imbalance(reports_of({1, 2, 4}, /*link_s=*/2.5), 7, accepts),
              HasSubstr("about 1.6 times"));
  EXPECT_EQ(describe_imbalance(reports_of({1, 2, 4}, /*link_s=*/5), 7, accepts), "");
  // Shares of 3 and 1 would take 1.5 s, and shares of 7 and 5 take 7/6 s.
  EXPECT_EQ(describe_imbalance(reports_of({1, 1.4}), 2, accepts), "");
  EXPECT_THAT(describe_imbalance(reports_of({1, 1.4}), 6, accepts), HasSubstr("about 1.2 times"));
  EXPECT_EQ(describe_imbalance(reports_of({1, 1.15}), 100, accepts), "");
  EXPECT_THAT(
      describe_imbalance(reports_of({1, 3}), 1, accepts),
      HasSubstr("2.0 times as fast if faster machines took larger shares\naccumulate each batch in 8"));

  const Recommend rejects = [](const std::string& advice, const std::vector<Remedy>&) { return advice; };
  EXPECT_EQ(describe_imbalance(reports_of({1, 2, 4}), 7, rejects), "");
}

TEST(ProgressTracker, TimeLeftIncludesEvaluations) {
  TimedJob job;
  job.tracker.set_total(2000);
  job.tracker.restart(0);
  for (int i = 0; i < 10; ++i) {
    job.tracker.set_phase(RunPhase::evaluating);
    job.clock.advance(std::chrono::seconds(50));
    job.tracker.set_phase(RunPhase::training);
    job.train(100, 1, 0);
  }
  const StatusReport report = job.tracker.take_report(job.step, /*exact_steps=*/0);
  EXPECT_NEAR(report.step_s, 1, 1e-6);
  EXPECT_NEAR(report.left_s, 1500, 1);
  const auto phases = job.tracker.seconds_by_phase();
  EXPECT_EQ(phases.size(), 2u);
  EXPECT_DOUBLE_EQ(phases.at("evaluating"), 500);
  EXPECT_DOUBLE_EQ(phases.at("training"), 1000);
}

TEST(TransferTracker, ShowsOnlyLongTransfersWithTheirTimeLeft) {
  for (const std::uint64_t duration : {5, 9, 12, 400}) {
    for (const int late_by : {0, 60}) {
      TransferTracker tracker([] {});
      TransferProgress message{.peer = 2, .total = 1000 * duration};
      Time now;
      for (int i = 0; i < late_by; ++i) {
        EXPECT_TRUE(tracker.sample({&message, 1}, /*is_moving=*/false, now).empty());
        now = now + std::chrono::seconds(1);
      }
      for (std::uint64_t second = 0; second < duration; ++second) {
        message.done = 1000 * second;
        const auto shown = tracker.sample({&message, 1}, /*is_moving=*/second > 0, now);
        now = now + std::chrono::seconds(1);
        ASSERT_EQ(!shown.empty(), duration > 10 && second >= 2);
        if (shown.empty()) continue;
        EXPECT_EQ(shown[0].done, message.done);
        EXPECT_NEAR(shown[0].left_s, static_cast<double>(duration - second), 1e-6);
      }
    }
  }
}

TEST(TransferTracker, NestedScopesAreOneTransfer) {
  TransferTracker tracker([] {});
  TransferTracker::Scope model(tracker, "averaging the model", 4000);
  std::uint64_t second = 0;
  for (int chunk = 0; chunk < 4; ++chunk) {
    model.begin_part(1000);
    TransferTracker::Scope buffered(tracker, "averaging", 20);
    for (int piece = 0; piece < 2; ++piece) {
      buffered.begin_part(10);
      for (std::uint64_t done = 0; done < 5; ++done, ++second) {
        const TransferProgress average{.kind = TransferProgress::Kind::average, .done = done, .total = 5};
        const auto shown = tracker.sample({&average, 1}, true, Time{} + std::chrono::seconds(second));
        if (second < 2) continue;
        ASSERT_EQ(shown.size(), 1u);
        EXPECT_EQ(shown[0].name, "averaging the model");
        EXPECT_EQ(shown[0].done, 100 * second);
        EXPECT_NEAR(shown[0].left_s, static_cast<double>(40 - second), 1e-6);
      }
    }
  }
}

TEST(ProgressDisplay, EachOutputHasOneStatusLine) {
  EXPECT_TRUE(has_separate_output({{"GOSSAMER_RANK", "2"}}));
  EXPECT_TRUE(has_separate_output({{kLauncherPipeVariable, "pipe"}, {kInvitedVariable, "1"}}));
  EXPECT_FALSE(has_separate_output({{kLauncherPipeVariable, "pipe"}}));

  Environment torchrun = {
      {"RANK", "8"}, {"WORLD_SIZE", "16"}, {"LOCAL_RANK", "0"}, {"LOCAL_WORLD_SIZE", "8"}};
  EXPECT_TRUE(has_separate_output(torchrun));
  Environment inside_srun = torchrun;
  inside_srun["SLURM_PROCID"] = "1";
  EXPECT_FALSE(has_separate_output(inside_srun));
  torchrun["LOCAL_RANK"] = "1";
  EXPECT_FALSE(has_separate_output(torchrun));
}

}  // namespace
}  // namespace gossamer::progress_test
