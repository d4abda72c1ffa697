// Tests DiLoCo and the quantized all-reduce, which share gossip/collectives/direct_all_reduce.h.
#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "tests/gossip/network.h"
#include "tests/simulator/runs.h"

namespace gossamer::diloco_test {
namespace {

using std::chrono::milliseconds;
using testing_support::describe;
using testing_support::must_simulate;
using testing_support::small_run;

constexpr OuterOptions kOuter{.lr = 0.7, .momentum = 0.6, .nesterov = true, .warmup = 3};

RunConfig diloco_run(const std::string& family, CodecId codec, std::size_t dimension,
                     std::uint64_t steps = 12) {
  RunConfig run = small_run("diloco", family, 5, steps);
  run.trainer.task.dimension = dimension;
  run.compression.codec = codec;
  run.synchronization.local_steps = 2;
  run.outer = kOuter;
  return run;
}

sim::CheckedOutcome checked_run(const RunConfig& run) {
  auto outcome = must_simulate({.run = run});
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  return outcome;
}

TEST(Diloco, MatchesReferenceEquations) {
  constexpr std::size_t kPeers = 5;
  for (const char* family : {"complete", "ring", "one-peer-exponential"}) {
    const auto topology = make_topology(family_spec(family, kPeers)).value();
    testing_support::Network network(
        *topology,
        {.algorithm = "diloco", .dimension = 1, .adjust = [](MixerSetup& setup) { setup.outer = kOuter; }});
    for (PeerId peer = 0; peer < kPeers; ++peer) network.engine(peer).start(network.model(peer));
    std::vector<double> slow(kPeers), momentum(kPeers), stepped(kPeers);
    Round round = 0;
    for (const double beta : {0.2, 0.4, 0.6, 0.6}) {
      network.randomise(round);
      for (PeerId peer = 0; peer < kPeers; ++peer) {
        const double gradient = slow[peer] - network.model(peer)[0];
        momentum[peer] = beta * momentum[peer] + gradient;
        stepped[peer] = slow[peer] - 0.7 * (gradient + beta * momentum[peer]);
      }
      ASSERT_TRUE(network.round());
      for (PeerId peer = 0; peer < kPeers; ++peer) {
        const Neighbourhood edges = topology->at(round, peer);
        slow[peer] = edges.self_weight * stepped[peer];
        for (const Edge& edge : edges.in) slow[peer] += edge.weight * stepped[edge.peer];
        EXPECT_NEAR(network.model(peer)[0], slow[peer], 1e-5) << family << ", round " << round;
      }
      ++round;
    }
  }
}

TEST(Diloco, MatchesOuterOptimizerOverRingAllReduce) {
  for (const Overlap overlap : {Overlap::none, Overlap::delayed})
    for (const bool nesterov : {false, true}) {
      RunConfig run = diloco_run("complete", CodecId::none, 13);
      run.overlap = overlap;
      run.outer.nesterov = nesterov;
      const auto actual = checked_run(run).models.at(3);
      run.algorithm = "d-psgd";
      run.synchronization.average_every = 1;
      const auto expected = checked_run(run).models.at(3);
      for (std::size_t i = 0; i < expected.size(); ++i) EXPECT_NEAR(actual[i], expected[i], 1e-5);
    }
}

// With condition number 1 the coordinates are independent, so each fragment evolves like a whole model that
// is exchanged after the same steps.
TEST(Diloco, FragmentsAreExchangedInTurn) {
  for (const char* family : {"complete", "one-peer-exponential"}) {
    RunConfig staggered = diloco_run(family, CodecId::none, 11);
    staggered.trainer.task.condition = 1;
    RunConfig even = staggered, odd = staggered;
    staggered.synchronization.fragments = 2;
    odd.synchronization.local_sgd_start_step = 1;
    std::vector<float> expected = checked_run(even).models.at(1);
    std::copy_n(checked_run(odd).models.at(1).begin(), 6, expected.begin());
    const auto actual = checked_run(staggered).models.at(1);
    for (std::size_t i = 0; i < expected.size(); ++i) EXPECT_NEAR(actual[i], expected[i], 1e-5) << family;
  }
}

TEST(Diloco, ResultIsIndependentOfChunks) {
  RunConfig gradients = small_run("all-reduce", "complete", 3, 3);
  gradients.compression.codec = CodecId::qsgd;
  for (RunConfig run :
       {diloco_run("complete", CodecId::int4, 0, 4), diloco_run("ring", CodecId::int4, 0, 4), gradients}) {
    run.trainer.task.dimension = 2500;
    run.trainer.task.tensors = 3;
    run.synchronization.fragments = run.synchronization.local_steps;
    run.overlap = Overlap::delayed;
    const auto whole = checked_run(run);
    run.buffer_mib = 0.04;
    const auto streamed = checked_run(run);
    EXPECT_GT(streamed.network.puts, whole.network.puts);
    EXPECT_TRUE(streamed.models == whole.models) << run.algorithm;
  }
}

// Any difference in the slow weights or the momentum would persist, because only displacements are sent.
TEST(Diloco, ModelsAreIdenticalAfterMembershipChanges) {
  Round interrupted = 0;
  for (int crash_ms = 60; crash_ms < 68; ++crash_ms) {
    sim::SimulationSetup setup{.run = diloco_run("complete", CodecId::int4, 20, 60)};
    setup.run.trainer.task.tensors = 5;
    setup.run.membership.mode = MembershipMode::elastic;
    setup.network.compute = {.base = milliseconds(2)};
    setup.network.latency = {.base = milliseconds(2)};
    setup.faults.crashes = {{.peer = 2, .at = milliseconds(crash_ms), .restart_after = milliseconds(40)},
                            {.peer = 4, .at = milliseconds(3 * crash_ms - 100)}};
    const auto outcome = must_simulate(setup);
    ASSERT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_EQ(outcome.peers[2].incarnations, 2u);
    for (const PeerId peer : {1u, 2u, 3u}) EXPECT_EQ(outcome.models[peer], outcome.models[0]) << crash_ms;
    interrupted += outcome.peers[0].cut_short;
  }
  EXPECT_GT(interrupted, 0u);
}

TEST(Diloco, StaggeredOverlapFitsMemoryBudget) {
  constexpr std::size_t kSize = 1 << 24, kBytes = kSize * sizeof(float);
  RunConfig run = diloco_run("complete", CodecId::int4, kSize);
  run.synchronization.fragments = 4;
  run.overlap = Overlap::delayed;
  run.outer.offload = true;
  const auto topology = make_topology(run.topology).value();
  const MemoryEstimate estimate = BufferPlan(run, *topology, Layout::flat(kSize)).estimate().value();
  EXPECT_EQ(estimate.host_state, 2 * kBytes);
  EXPECT_LE(estimate.total(), 5 * kBytes / 2);
}

TEST(Diloco, RejectsInvalidFragments) {
  RunConfig run = diloco_run("complete", CodecId::none, 4);
  run.synchronization.fragments = 2;
  EXPECT_TRUE(check_run(run));
  RunConfig uneven = run, layerwise = run, other = run;
  uneven.synchronization.local_steps = 3;
  layerwise.overlap = Overlap::layerwise;
  other.algorithm = "d-psgd";
  for (const RunConfig& invalid : {uneven, layerwise, other}) {
    const auto checked = check_run(invalid);
    ASSERT_FALSE(checked);
    EXPECT_NE(checked.error().message.find("synchronization.fragments"), std::string::npos);
  }
}

TEST(QuantizedAllReduce, ApproximatesMeanAndPropagatesOverflow) {
  for (const std::size_t peers : {1, 2, 7}) {
    const auto topology = make_topology(family_spec("complete", peers)).value();
    testing_support::Network network(
        *topology, {.algorithm = "all-reduce", .compression = {.codec = CodecId::int8}, .dimension = 1500});
    network.model(0)[700] = std::numeric_limits<float>::infinity();
    ASSERT_TRUE(network.round());
    for (PeerId peer = 0; peer < peers; ++peer) EXPECT_FALSE(std::isfinite(network.model(peer)[700]));

    network.randomise(1);
    const std::vector<double> mean = network.mean();
    ASSERT_TRUE(network.round());
    // Magnitudes are below 5, and each of the two quantizations errs by at most half a level.
    for (std::size_t i = 0; i < mean.size(); ++i) ASSERT_NEAR(network.model(0)[i], mean[i], 5. / 127);
    for (PeerId peer = 1; peer < peers; ++peer) EXPECT_TRUE(network.model(peer) == network.model(0));
  }
}

TEST(QuantizedAllReduce, TrafficIsBoundedForAnyPeerCount) {
  constexpr std::size_t kSize = 1 << 14;
  for (const std::size_t peers : {4, 16}) {
    RunConfig run = small_run("all-reduce", "complete", peers, 1);
    run.trainer.task.dimension = kSize;
    run.compression = {.codec = CodecId::qsgd, .levels = 7};
    const std::uint64_t before = checked_run(run).peers.at(1).bytes_sent;
    run.trainer.task.dimension += kSize;
    // The difference excludes headers and connection setup. Each hop takes 4 + 1/8 bits per element.
    const auto bits = 8 * static_cast<double>(checked_run(run).peers.at(1).bytes_sent - before) / kSize;
    EXPECT_NEAR(bits, 2 * 4.125 * (1 - 1 / static_cast<double>(peers)), 0.3) << peers;
  }
}

}  // namespace
}  // namespace gossamer::diloco_test
