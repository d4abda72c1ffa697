// Tests priority_scheduling, which affects timing but not results.
#include <gtest/gtest.h>

#include <algorithm>

#include "runtime/config/check_run.h"
#include "tests/simulator/runs.h"

namespace gossamer::priority_scheduling_test {
namespace {

using testing_support::describe;
using testing_support::layerwise_run;
using testing_support::must_simulate;
using testing_support::small_run;
using testing_support::train_over_loopback;

constexpr double kUnfused = 1e-6;  // bucket_mib

class PrioritySchedulingAlgorithms : public testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(, PrioritySchedulingAlgorithms,
                         testing::ValuesIn(algorithms().begin(), algorithms().end()),
                         testing_support::name_of_test);

TEST_P(PrioritySchedulingAlgorithms, IsBitwiseIdentical) {
  const auto layerwise = layerwise_run(GetParam());
  if (!layerwise) GTEST_SKIP() << "does not support overlap: layerwise";
  sim::SimulationSetup setup{.run = *layerwise};
  RunConfig& run = setup.run;
  run.bucket_mib = kUnfused;
  setup.curve_points = 3;
  setup.network.compute = {.base = std::chrono::milliseconds(30)};
  const auto waiting = must_simulate(setup);
  EXPECT_TRUE(waiting.good()) << describe(waiting);
  run.priority_scheduling = true;
  const auto ahead = must_simulate(setup);
  EXPECT_TRUE(ahead.good()) << describe(ahead);
  EXPECT_EQ(ahead.models, waiting.models);
  ASSERT_EQ(ahead.curve.size(), waiting.curve.size());
  for (std::size_t i = 0; i < ahead.curve.size(); ++i)
    EXPECT_EQ(ahead.curve[i].test_loss, waiting.curve[i].test_loss) << "point " << i;
}

TEST(PriorityScheduling, IsBitwiseIdenticalOnThreads) {
  for (const char* algorithm : {"all-reduce", "choco-sgd"}) {
    RunConfig run = small_run(algorithm, "complete", 4);
    run.trainer.task.tensors = 6;
    run.overlap = Overlap::layerwise;
    run.bucket_mib = kUnfused;
    const auto waiting = train_over_loopback(run);
    run.priority_scheduling = true;
    EXPECT_EQ(train_over_loopback(run), waiting) << algorithm;
  }
}

// A step without an exchange needs the complete model from the previous step.
TEST(PriorityScheduling, SupportsLocalSteps) {
  RunConfig run = small_run("d-psgd", "ring", 4);
  run.trainer.task.tensors = 6;
  run.overlap = Overlap::layerwise;
  run.bucket_mib = kUnfused;
  run.synchronization.local_steps = 3;
  const auto waiting = must_simulate({.run = run});
  run.priority_scheduling = true;
  EXPECT_EQ(must_simulate({.run = run}).models, waiting.models);
}

// A step computes for 30 ms (10 ms forward) and transfers for 40 ms, half of which overlaps the backward
// pass. Without priority scheduling the network is idle during the forward pass. With it, only the last
// layers' 5 ms are exposed.
TEST(PriorityScheduling, OverlapsForwardPass) {
  constexpr double kTransfer = 40e-3, kForward = 10e-3;
  RunConfig run = small_run("d-psgd", "ring", 4);
  run.trainer.task = {.kind = "quadratic", .dimension = 16'000, .tensors = 16};
  run.overlap = Overlap::layerwise;
  run.bucket_mib = kUnfused;
  run.report.interval_steps = 1000;  // metrics need the complete model
  sim::NetworkOptions network;
  network.latency = {.base = std::chrono::microseconds(100)};
  network.nic_bandwidth = 2 * 16'000 * sizeof(float) / kTransfer;  // to two neighbours
  network.compute = {.base = from_seconds(3 * kForward)};
  const auto seconds_per_step = [&](bool priority_scheduling) {
    run.priority_scheduling = priority_scheduling;
    run.trainer.steps = 20;
    const double first = must_simulate({.run = run, .network = network}).seconds;
    run.trainer.steps = 60;
    return (must_simulate({.run = run, .network = network}).seconds - first) / 40;
  };
  EXPECT_GT(seconds_per_step(false), kTransfer + kForward);
  EXPECT_LT(seconds_per_step(true), kTransfer + 0.75 * kForward);
}

TEST(PriorityScheduling, RejectsElasticAndFusion) {
  RunConfig run = small_run("d-psgd", "ring", 4);
  run.overlap = Overlap::layerwise;
  run.priority_scheduling = true;
  EXPECT_TRUE(check_run(run));
  RunConfig elastic = run, merged = run;
  elastic.membership.mode = MembershipMode::elastic;
  merged.bucket_mib = 0;
  EXPECT_NE(check_run(elastic).error().message.find("set `membership.mode: fixed`"), std::string::npos);
  EXPECT_NE(check_run(merged).error().message.find("set `bucket_mib: 1`"), std::string::npos);
}

}  // namespace
}  // namespace gossamer::priority_scheduling_test
