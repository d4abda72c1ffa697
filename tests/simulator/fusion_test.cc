// Tests bucket_mib: auto. Fusion affects timing but not results.
#include <gtest/gtest.h>

#include <algorithm>
#include <string>

#include "runtime/config/check_run.h"
#include "tests/simulator/runs.h"

namespace gossamer::fusion_test {
namespace {

using testing_support::describe;
using testing_support::layerwise_run;
using testing_support::must_simulate;
using testing_support::small_run;
using testing_support::train_over_loopback;

constexpr double kSeparate = 1e-6, kAuto = 0, kWhole = 1024;  // bucket_mib

class Fusion : public testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(, Fusion, testing::ValuesIn(algorithms().begin(), algorithms().end()),
                         testing_support::name_of_test);

TEST_P(Fusion, MatchesUnfusedBitwise) {
  const auto layerwise = layerwise_run(GetParam());
  if (!layerwise) GTEST_SKIP() << "does not support overlap: layerwise";
  RunConfig run = *layerwise;
  run.bucket_mib = kSeparate;
  const auto separate = must_simulate({.run = run});
  EXPECT_TRUE(separate.good()) << describe(separate);
  run.bucket_mib = kAuto;
  const auto merged = must_simulate({.run = run});
  EXPECT_TRUE(merged.good()) << describe(merged);
  EXPECT_EQ(merged.models, separate.models);
  EXPECT_EQ(merged.peers[0].rounds, separate.peers[0].rounds) << "calibration rounds must not be counted";
  EXPECT_NE(merged.trace_hash, separate.trace_hash) << "nothing was merged";
}

TEST(FusedRun, IsIndependentOfCalibration) {
  RunConfig run = small_run("choco-sgd", "ring", 4);
  run.compression = {.codec = CodecId::qsgd};
  run.trainer.task.tensors = 6;
  run.overlap = Overlap::layerwise;
  run.bucket_mib = kAuto;
  const auto simulated = must_simulate({.run = run});
  EXPECT_TRUE(simulated.good()) << describe(simulated);
  EXPECT_EQ(simulated.models, train_over_loopback(run));
  EXPECT_EQ(simulated.trace_hash, must_simulate({.run = run}).trace_hash);
}

TEST(FusedRun, RejectsElasticAndBackupWorkers) {
  RunConfig run = small_run("d-psgd", "ring", 4);
  run.overlap = Overlap::layerwise;
  run.bucket_mib = kAuto;
  EXPECT_TRUE(check_run(run));
  RunConfig elastic = run, backup = run;
  elastic.membership.mode = MembershipMode::elastic;
  backup.synchronization.backup_workers = 1;
  for (const RunConfig& rejected : {elastic, backup}) {
    const auto checked = check_run(rejected);
    ASSERT_FALSE(checked);
    EXPECT_NE(checked.error().message.find("set `bucket_mib: 1`"), std::string::npos)
        << checked.error().message;
  }
}

// Ring all-reduce has many phases per bucket, which compete for mailbox slots that are freed in FIFO order.
TEST(Layerwise, BucketsDoNotDeadlockOnCredits) {
  RunConfig run = small_run("all-reduce", "complete", 4, 5);
  run.trainer.task = {.kind = "quadratic", .dimension = 64, .tensors = 32};
  run.overlap = Overlap::layerwise;
  run.bucket_mib = kSeparate;
  sim::NetworkOptions network;
  network.per_message = std::chrono::microseconds(200);
  const auto outcome = must_simulate({.run = run, .network = network});
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_LT(outcome.seconds, 2);
}

double seconds_per_round(double bucket_mib, const sim::NetworkOptions& network) {
  RunConfig run = small_run("d-psgd", "ring", 4, 20);
  run.trainer.task = {.kind = "quadratic", .dimension = 1024, .tensors = 24};
  run.overlap = Overlap::layerwise;
  run.bucket_mib = bucket_mib;
  const double first = must_simulate({.run = run, .network = network}).seconds;
  run.trainer.steps = 60;
  return (must_simulate({.run = run, .network = network}).seconds - first) / 40;  // without the first rounds
}

TEST(FusedRun, BeatsBothExtremes) {
  sim::NetworkOptions network;
  network.latency = {.base = std::chrono::milliseconds(2)};
  network.nic_bandwidth = 400e3;
  network.per_message = std::chrono::microseconds(500);
  network.compute = {.base = std::chrono::milliseconds(60)};
  const double merged = seconds_per_round(kAuto, network);
  EXPECT_LT(merged, 0.9 * seconds_per_round(kSeparate, network)) << "one bucket per layer";
  EXPECT_LT(merged, 0.9 * seconds_per_round(kWhole, network)) << "a single bucket";
}

}  // namespace
}  // namespace gossamer::fusion_test
