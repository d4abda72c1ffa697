// End-to-end simulator tests: equivalence with loopback, fault tolerance, timing and errors.
#include "simulator/simulation.h"

#include <gtest/gtest.h>

#include <set>

#include "tests/simulator/runs.h"

namespace gossamer::simulation_test {
namespace {

using sim::CheckedOutcome;
using sim::SimulationSetup;
using testing_support::describe;
using testing_support::mean_steps;
using testing_support::must_simulate;
using testing_support::recoverable_faults;
using testing_support::small_run;
using testing_support::train_over_loopback;

// Enables `overlap: layerwise` with one bucket per tensor.
RunConfig bucketed(RunConfig run, std::size_t tensors = 5) {
  run.overlap = Overlap::layerwise;
  run.trainer.task.tensors = tensors;
  run.bucket_mib = 1e-6;
  return run;
}

RunConfig choco(const std::string& family, std::size_t peers) {
  RunConfig run = small_run("choco-sgd", family, peers);
  run.compression = {.codec = CodecId::top_k, .ratio = 0.25};
  run.mixing.options["step_size"] = 0.3;
  return run;
}

std::vector<RunConfig> sync_runs() {
  std::vector<RunConfig> runs = {
      small_run("d-psgd", "ring", 5), small_run("d-psgd", "one-peer-exponential", 8),
      small_run("all-reduce", "ring", 4), choco("ring", 5), choco("one-peer-hypercube", 8)};
  runs.push_back(small_run("d-psgd", "ring", 5));
  runs.back().overlap = Overlap::delayed;
  runs.push_back(small_run("d-psgd", "ring", 5));
  runs.back().synchronization.local_steps = 3;
  runs.push_back(small_run("d-psgd", "ring", 5));
  runs.back().mixing.order = MixingOrder::combine_then_adapt;
  runs.push_back(small_run("d-psgd", "ring", 1));
  runs.push_back(bucketed(small_run("d-psgd", "ring", 5)));
  runs.push_back(bucketed(small_run("all-reduce", "ring", 4)));
  runs.push_back(bucketed(choco("one-peer-hypercube", 8)));
  runs.back().synchronization.local_steps = 2;
  runs.push_back(small_run("d-psgd", "ring", 5));
  runs.back().synchronization = {.local_steps = 2, .average_every = 3};
  runs.back().outer = {.lr = 0.7, .momentum = 0.5};
  return runs;
}

TEST(Simulation, EventsOfStartAndEndAreLinearInThePeers) {
  const auto events_per_peer = [](std::size_t peers) {
    const auto outcome = sim::simulate({.run = small_run("d-psgd", "ring", peers, 1)}).value();
    return static_cast<double>(outcome.events) / static_cast<double>(peers);
  };
  EXPECT_LT(events_per_peer(256), 1.2 * events_per_peer(32));
}

TEST(Simulation, MatchesLoopbackBitwise) {
  for (const RunConfig& run : sync_runs()) {
    const CheckedOutcome outcome = must_simulate({.run = run});
    EXPECT_TRUE(outcome.good()) << run.algorithm << ": " << describe(outcome);
    EXPECT_EQ(outcome.models, train_over_loopback(run)) << run.algorithm;
  }
}

TEST(Simulation, RecoverableFaultsDoNotChangeModels) {
  for (const RunConfig& run : sync_runs()) {
    SimulationSetup setup{.run = run};
    const auto wanted = must_simulate(setup);
    setup.faults = recoverable_faults();
    setup.network.in_order = false;
    setup.network.latency = {
        .kind = sim::Delay::Kind::lognormal, .base = std::chrono::milliseconds(1), .sigma = 1};
    setup.network.compute = {.kind = sim::Delay::Kind::exponential, .spread = std::chrono::milliseconds(5)};
    setup.network.clock_drift = 1e-3;
    setup.network.clock_offset = std::chrono::seconds(100);
    for (setup.seed = 1; setup.seed <= 3; ++setup.seed) {
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << run.algorithm << " seed " << setup.seed << ": " << describe(outcome);
      EXPECT_EQ(outcome.models, wanted.models) << run.algorithm << " seed " << setup.seed;
      if (run.topology.peers == 1) continue;
      EXPECT_GT(outcome.network.lost, 0u);
      EXPECT_GT(outcome.network.duplicated, 0u);
      EXPECT_GT(outcome.network.reordered, 0u);
      EXPECT_GT(outcome.network.rejected, 0u);
    }
  }
}

// If every acknowledgement that frees a slot is lost, the sender must ask for it again.
TEST(Simulation, RecoversLostCredit) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 2, 100)};
  setup.faults.loss = 0.5;
  for (setup.seed = 1; setup.seed <= 5; ++setup.seed) {
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << "seed " << setup.seed << ": " << describe(outcome);
  }
}

// Without backoff, repeated handshakes would saturate this NIC and starve the payloads.
TEST(Simulation, RetriesDoNotSaturateSlowNetwork) {
  SimulationSetup setup{.run = small_run("parameter-server", "star", 12, 3)};
  setup.network.nic_bandwidth = 10000;
  setup.network.resend_after = std::chrono::milliseconds(1);
  setup.faults.loss = 0.2;
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_LT(outcome.seconds, 60);
}

TEST(Simulation, IsDeterministic) {
  SimulationSetup setup{.run = choco("ring", 6), .faults = recoverable_faults()};
  const auto first = must_simulate(setup), second = must_simulate(setup);
  EXPECT_EQ(first.trace_hash, second.trace_hash);
  EXPECT_EQ(first.models_hash, second.models_hash);
  EXPECT_EQ(first.events, second.events);
  setup.seed = 2;
  EXPECT_NE(must_simulate(setup).trace_hash, first.trace_hash);
}

TEST(Simulation, CheckersDoNotChangeTheRun) {
  SimulationSetup setup{.run = choco("one-peer-hypercube", 8), .faults = recoverable_faults()};
  const auto watched = must_simulate(setup);
  EXPECT_EQ(must_simulate(setup, sim::Checks::off).models_hash, watched.models_hash);
}

// The straggler never waits, so the run takes its compute time plus the latency of the handshake and of the
// last payload.
TEST(Simulation, ModelsLatencyAndCompute) {
  SimulationSetup setup{.run = small_run("d-psgd", "complete", 3, 10)};
  setup.network.compute = {.base = std::chrono::milliseconds(10)};
  setup.network.latency = {.base = std::chrono::milliseconds(1)};
  setup.network.stragglers = {{.peer = 1, .factor = 3}};
  const auto outcome = must_simulate(setup);
  // Rank 0 begins one latency before the others.
  EXPECT_NEAR(outcome.seconds, 10 * 0.030 + 0.004, 1e-6);
  EXPECT_NEAR(outcome.peers[1].compute_s, 0.3, 1e-9);
  EXPECT_NEAR(outcome.peers[0].compute_s, 0.1, 1e-9);
}

// A payload of 4064 bytes takes 4 ms at 1 MB/s. Two payloads of one sender share its NIC, but not the
// links. Two senders to one receiver share the receiver's NIC.
TEST(Simulation, ModelsBandwidth) {
  SimulationSetup setup{.run = small_run("d-psgd", "complete", 3, 20)};
  setup.run.trainer.task.dimension = 1000;
  setup.network.compute = {.base = std::chrono::milliseconds(1)};
  setup.network.latency = {};
  setup.network.bandwidth = 1e6;
  const double links = must_simulate(setup).seconds;
  EXPECT_NEAR(links, 20 * 0.005, 0.01);
  setup.network.bandwidth = 0;
  setup.network.nic_bandwidth = 1e6;
  const double cards = must_simulate(setup).seconds;
  EXPECT_GT(cards, 20 * 0.009);
  EXPECT_LT(cards, 20 * 0.0135);
}

// In a ring of two racks, two payloads of 4 ms leave each rack in a round, and share its uplink.
TEST(Simulation, ModelsSharedUplink) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 4, 20)};
  setup.run.trainer.task.dimension = 1000;
  setup.network.compute = {.base = std::chrono::milliseconds(1)};
  setup.network.latency = {};
  setup.network.racks = {{.peers = {0, 1, 2, 3}, .uplink = 1e6}};
  EXPECT_NEAR(must_simulate(setup).seconds, 20 * 0.001, 0.01) << "nothing leaves the rack";
  setup.network.racks = {{.peers = {0, 1}, .uplink = 1e6}, {.peers = {2, 3}, .uplink = 1e6}};
  EXPECT_NEAR(must_simulate(setup).seconds, 20 * 0.009, 0.015);
  setup.network.nic_bandwidth = 1e9;  // payloads then leave in bursts
  EXPECT_NEAR(must_simulate(setup).seconds, 20 * 0.009, 0.015);
  setup.network.racks[0].latency = sim::Delay{.base = std::chrono::milliseconds(20)};
  EXPECT_GT(must_simulate(setup).seconds, 20 * 0.015) << "a round trip takes 30 ms and covers two rounds";
}

// Rounds alternate between two neighbours and one, so peers fall slightly out of step. Each payload occupies
// the NIC for 128 ms, so a round should take 192 ms on average.
TEST(Simulation, SendsOldestRoundFirst) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 8, 12)};
  setup.run.topology.schedule.push_back({.edges = {{0, 4}, {1, 5}, {2, 6}, {3, 7}}});
  setup.run.topology.weights = WeightRule::metropolis;
  setup.run.trainer.task.dimension = 100'000;
  setup.network.nic_bandwidth = 400'000 / 0.128;
  for (const int compute : {1, 10}) {
    setup.network.compute = {.base = std::chrono::milliseconds(compute)};
    EXPECT_LT(must_simulate(setup, sim::Checks::off).seconds, 12 * (0.192 + 0.001 * compute) * 1.1);
  }
}

TEST(Simulation, BytesAreCountedAtBothEnds) {
  const auto outcome = must_simulate({.run = small_run("d-psgd", "ring", 4, 10)});
  std::uint64_t sent = 0, received = 0;
  for (const auto& peer : outcome.peers) {
    EXPECT_GE(peer.bytes_sent, 10u * 2 * (12 * 4 + 64));
    sent += peer.bytes_sent;
    received += peer.bytes_received;
  }
  // A peer's last acknowledgement may be in flight when its last step ends.
  EXPECT_NEAR(static_cast<double>(sent), static_cast<double>(received), 4 * 2 * 64.0);
}

TEST(Simulation, CrashFailsSurvivors) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 4, 200)};
  setup.faults.crashes = {{.peer = 2, .at = std::chrono::milliseconds(500)}};
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error);
  EXPECT_EQ(outcome.error->code, Errc::peer_gone) << outcome.error->message;
  EXPECT_NE(outcome.error->message.find("peer 2"), std::string::npos) << outcome.error->message;
  EXPECT_TRUE(outcome.peers[2].crashed);
  for (const PeerId survivor : {0u, 1u, 3u}) EXPECT_TRUE(outcome.peers[survivor].error) << survivor;
  EXPECT_LT(outcome.seconds, 1);
}

TEST(Simulation, HeartbeatDetectsSilentCrash) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 4, 200)};
  setup.run.timeouts.heartbeat = std::chrono::seconds(3);
  setup.faults.crashes = {{.peer = 2, .at = std::chrono::milliseconds(500), .noticed_after = std::nullopt}};
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error);
  EXPECT_EQ(outcome.error->code, Errc::peer_gone) << outcome.error->message;
  EXPECT_NE(outcome.error->message.find("peer 2"), std::string::npos) << outcome.error->message;
  EXPECT_GE(outcome.seconds, 3.4);
  EXPECT_LT(outcome.seconds, 7);
}

TEST(Simulation, HealedPartitionOnlyDelays) {
  SimulationSetup setup{.run = choco("ring", 6)};
  const auto wanted = must_simulate(setup);
  for (const bool one_way : {false, true}) {
    setup.faults.partitions = {{.from = std::chrono::milliseconds(50),
                                .until = std::chrono::milliseconds(1050),
                                .peers = {0, 1, 2},
                                .one_way = one_way}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_EQ(outcome.models, wanted.models);
    EXPECT_GT(outcome.seconds, 1);
    EXPECT_LT(wanted.seconds, 0.5);
  }
}

TEST(Simulation, PauseOnlyDelays) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 4)};
  const auto wanted = must_simulate(setup);
  setup.faults.pauses = {{.peer = 1, .at = std::chrono::milliseconds(45), .length = std::chrono::seconds(1)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_EQ(outcome.models, wanted.models);
  EXPECT_NEAR(outcome.seconds - wanted.seconds, 1, 0.02);
}

// With layerwise overlap, a step is computed in several parts.
TEST(Simulation, PauseWithinAStepCostsItsLength) {
  for (const RunConfig& run :
       {small_run("d-psgd", "ring", 4), testing_support::layerwise_run(*find_algorithm("d-psgd")).value()}) {
    SimulationSetup setup{.run = run};
    setup.network.compute = {.base = std::chrono::seconds(1)};
    const double undisturbed = must_simulate(setup).seconds;
    setup.faults.pauses = {
        {.peer = 1, .at = std::chrono::milliseconds(2200), .length = std::chrono::milliseconds(300)}};
    EXPECT_NEAR(must_simulate(setup).seconds - undisturbed, 0.3, 0.01);
  }
}

TEST(Simulation, RecordsTrainingCurve) {
  SimulationSetup setup{.run = small_run("d-psgd", "complete", 4, 100)};
  setup.run.trainer.task.heterogeneity = 0;
  const auto outcome = must_simulate(setup);
  ASSERT_EQ(outcome.curve.size(), 21u);
  EXPECT_LT(outcome.curve.back().loss, outcome.curve[1].loss);
  EXPECT_LT(outcome.curve[1].test_loss, outcome.curve[0].test_loss) << "the curve begins before any step";
  EXPECT_EQ(outcome.curve[0].consensus_distance, 0);
  EXPECT_EQ(outcome.curve[0].step, 0u);
  EXPECT_EQ(outcome.curve.back().step, 100u);
}

TEST(Simulation, SamplesCurveAfterExchange) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 8, 100)};
  const auto whole = must_simulate(setup);
  setup.run.trainer.steps = 50;
  const auto half = must_simulate(setup);
  EXPECT_EQ(whole.curve.at(10).step, 50u);
  EXPECT_NEAR(whole.curve.at(10).consensus_distance / half.consensus_distance, 1, 1e-6);
}

TEST(Simulation, ModelsRandomPauses) {
  SimulationSetup setup{.run = small_run("ad-psgd", "ring", 4, 10'000)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.run.synchronization.max_skips = 1'000'000;  // no peer waits for one that pauses
  setup.faults.pauses = {{.every = std::chrono::seconds(1), .length = std::chrono::milliseconds(250)}};
  const auto outcome = must_simulate(setup, sim::Checks::off);
  std::set<std::uint64_t> steps;
  for (const auto& peer : outcome.peers) {
    EXPECT_NEAR(peer.finished_s, 100 * 1.25, 8) << "the steps take 100 s";
    steps.insert(peer.steps);
  }
  EXPECT_EQ(steps.size(), 4u) << "pauses must be independent";
}

// Equally fast peers send each other requests simultaneously, and must not merely swap models.
TEST(Simulation, AsynchronousPeersInLockstepAgree) {
  SimulationSetup setup{.run = small_run("ad-psgd", "ring", 8, 300)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.run.trainer.task.heterogeneity = 0;
  setup.run.trainer.task.noise = 1;
  const auto lockstep = must_simulate(setup);
  setup.network.compute = {.kind = sim::Delay::Kind::uniform,
                           .base = std::chrono::milliseconds(9),
                           .spread = std::chrono::milliseconds(11)};
  EXPECT_LT(lockstep.consensus_distance, 1.25 * must_simulate(setup).consensus_distance);
}

TEST(Simulation, SupportsTimeLimit) {
  SimulationSetup setup{.run = small_run("ad-psgd", "ring", 4)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.run.trainer.steps = 0;
  setup.run.trainer.time = std::chrono::seconds(2);
  setup.run.trainer.schedule.kind = "cosine";
  setup.network.stragglers = {{.peer = 2, .factor = 10}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  for (const auto& peer : outcome.peers) {
    const bool slow = &peer == &outcome.peers[2];
    EXPECT_NEAR(static_cast<double>(peer.steps), slow ? 20 : 200, slow ? 1 : 8);
    EXPECT_NEAR(peer.finished_s, 2, 0.11);
  }
  ASSERT_EQ(outcome.curve.size(), 21u);
  for (std::size_t i = 0; i < outcome.curve.size(); ++i)
    EXPECT_NEAR(outcome.curve[i].seconds, 0.1 * static_cast<double>(i), 0.02) << i;
  EXPECT_NEAR(static_cast<double>(outcome.curve[10].step), (3 * 100 + 10) / 4, 3) << "on average";
  setup.run.trainer.steps = 50;
  EXPECT_NEAR(mean_steps(must_simulate(setup)), 50, 2) << "the step limit still applies";
  setup.run.synchronization.mode = Synchronization::sync;
  setup.run.algorithm = "d-psgd";
  const auto rejected = simulate(setup);
  ASSERT_FALSE(rejected);
  EXPECT_NE(rejected.error().message.find("(trainer.steps); remove `trainer.time`"), std::string::npos)
      << rejected.error().message;
}

// On a time-varying graph, later rounds may close while an earlier one waits for a straggler. Staleness is
// measured from the oldest open round.
TEST(Simulation, StalenessIsBoundedOnASchedule) {
  SimulationSetup setup{.run = small_run("d-psgd", "base", 11, 40)};
  setup.run.synchronization = {.mode = Synchronization::stale, .stale = 2};
  setup.network.stragglers = {{.peer = 5, .factor = 100}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
}

// A slow peer makes every correction as late as the bound allows. Without damping, the models of a ring
// would oscillate without bound.
TEST(Simulation, ConvergesAtMaximumStaleness) {
  for (const char* algorithm : {"d-psgd", "sgp"})
    for (const char* family : {"ring", "complete", "star", "one-peer-hypercube"})
      for (const std::uint32_t stale : {1u, 3u, 7u}) {
        if (std::string(algorithm) == "d-psgd" && std::string(family) == "star" && stale == 7)
          continue;  // needs more than 200 steps
        SimulationSetup setup{.run = small_run(algorithm, family, 8, 200)};
        setup.run.trainer.task.heterogeneity = 0.3;
        setup.run.trainer.optimizer.learning_rate = 0.05;
        setup.run.synchronization = {.mode = Synchronization::stale, .stale = stale};
        setup.network.compute = {.base = std::chrono::milliseconds(10)};
        setup.network.stragglers = {{.peer = 2, .factor = 5}};
        const auto outcome = must_simulate(setup);
        EXPECT_TRUE(outcome.good()) << describe(outcome);
        EXPECT_LT(outcome.consensus_distance, 0.6) << algorithm << " on " << family << ", stale " << stale;
        EXPECT_LT(outcome.loss, 0.05) << algorithm << " on " << family << ", stale " << stale;
      }
}

// With delayed overlap, the corrected gradient would depend on when the exchange happens to complete.
TEST(Simulation, RejectsDelayedGradientCorrection) {
  for (const char* algorithm : {"gradient-tracking", "qg-dsgdm"}) {
    SimulationSetup setup{.run = small_run(algorithm, "ring", 4)};
    EXPECT_TRUE(must_simulate(setup).good()) << algorithm;
    setup.run.overlap = Overlap::delayed;
    const auto rejected = sim::simulate(setup);
    ASSERT_FALSE(rejected) << algorithm;
    EXPECT_NE(rejected.error().message.find("overlap: none"), std::string::npos) << rejected.error().message;
  }
}

// Bucketing does not affect element-wise or per-tensor mixing.
TEST(Simulation, BucketingIsBitwiseIdentical) {
  for (const char* algorithm :
       {"d-psgd", "choco-sgd", "gradient-tracking", "qg-dsgdm", "relay-sgd", "parameter-server", "d2"}) {
    const std::string_view name = algorithm;
    RunConfig run = small_run(algorithm,
                              name == "parameter-server" ? "star"
                              : name == "relay-sgd"      ? "binary-tree"
                                                         : "ring",
                              5);
    if (name == "choco-sgd") {
      run.compression = {.codec = CodecId::top_k, .ratio = 0.25};
      run.mixing.options["step_size"] = 0.4;  // `auto` depends on the bucket
    }
    const RunConfig layerwise = bucketed(run);
    run.trainer.task = layerwise.trainer.task;
    const auto whole = must_simulate({.run = run}), buckets = must_simulate({.run = layerwise});
    EXPECT_TRUE(whole.good() && buckets.good()) << algorithm << ": " << describe(whole) << describe(buckets);
    EXPECT_EQ(whole.models, buckets.models) << algorithm;
    EXPECT_GE(buckets.sums_checked, whole.sums_checked) << algorithm;
  }
}

// All-reduce cuts each bucket into its own slices, so only the order of the sums differs.
TEST(Simulation, BucketedAllReduceMatches) {
  for (const char* algorithm : {"all-reduce", "all-reduce-halving-doubling"}) {
    RunConfig run = small_run(algorithm, "ring", 4);
    const RunConfig layerwise = bucketed(run);
    run.trainer.task = layerwise.trainer.task;
    const auto whole = must_simulate({.run = run}), buckets = must_simulate({.run = layerwise});
    EXPECT_TRUE(whole.good() && buckets.good()) << algorithm << ": " << describe(whole) << describe(buckets);
    ASSERT_EQ(whole.models.size(), buckets.models.size());
    for (std::size_t peer = 0; peer < whole.models.size(); ++peer) {
      EXPECT_EQ(buckets.models[peer], buckets.models[0]) << algorithm << ", peer " << peer;
      for (std::size_t i = 0; i < whole.models[peer].size(); ++i)
        EXPECT_NEAR(whole.models[peer][i], buckets.models[peer][i], 1e-5) << algorithm;
    }
  }
}

// If the transfer takes as long as the backward pass, only the last bucket is exposed.
TEST(Simulation, BucketsOverlapBackwardPass) {
  RunConfig run = bucketed(small_run("d-psgd", "ring", 4), 10);
  run.trainer.task.dimension = 10000;
  SimulationSetup setup{.run = run};
  setup.network.latency = {.base = std::chrono::microseconds(100)};
  setup.network.compute = {.base = std::chrono::milliseconds(30)};
  setup.network.nic_bandwidth =
      80e3 / 20e-3;  // both neighbours' models in 20 ms, as long as the backward pass
  const auto buckets = must_simulate(setup);
  setup.run.overlap = Overlap::none;
  const auto whole = must_simulate(setup);
  EXPECT_TRUE(whole.good() && buckets.good()) << describe(whole) << describe(buckets);
  // 30 + 20 ms and 30 + 2 ms, plus protocol overhead.
  EXPECT_NEAR(whole.seconds_per_round, 50e-3, 2e-3);
  EXPECT_NEAR(buckets.seconds_per_round, 32e-3, 3e-3);
  EXPECT_EQ(whole.models, buckets.models);
}

TEST(Simulation, ScalesToThousandPeers) {
  SimulationSetup setup{.run = small_run("d-psgd", "one-peer-exponential", 1024, 20)};
  setup.run.trainer.task.dimension = 4;
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_LT(outcome.consensus_distance, 0.5);
}

// The squared gradient overflows. AdamW then stops updating the weights, which stay finite.
TEST(Simulation, RejectsInfiniteOptimizerState) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 3, 40)};
  setup.run.trainer.optimizer.name = "adamw";
  setup.run.trainer.optimizer.lr_scale = 1;
  setup.run.trainer.task.heterogeneity = 1e25;
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error);
  EXPECT_NE(outcome.error->message.find("moment 2 of the optimizer became NaN or infinite"),
            std::string::npos)
      << outcome.error->message;
  EXPECT_EQ(outcome.peers[0].steps, StateGuard::kInterval);
}

TEST(Simulation, RejectsUnknownRank) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 4)};
  setup.network.stragglers = {{.peer = 4, .factor = 2}};
  const auto rejected = sim::simulate(setup);
  ASSERT_FALSE(rejected);
  EXPECT_EQ(rejected.error().code, Errc::invalid_argument);
  EXPECT_NE(rejected.error().message.find("peers 0 to 3"), std::string::npos) << rejected.error().message;
}

}  // namespace
}  // namespace gossamer::simulation_test
