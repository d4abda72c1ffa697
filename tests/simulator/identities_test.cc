// Checks that algorithms coincide in their special cases, and measures the effect of stragglers.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <vector>

#include "simulator/simulation.h"
#include "tests/simulator/runs.h"

namespace gossamer::identities_test {
namespace {

using testing_support::describe;
using testing_support::must_simulate;
using testing_support::small_run;
using Models = std::vector<std::vector<float>>;

constexpr std::size_t kIdentityPeers = 8;

RunConfig identity_run(const std::string& algorithm, const std::string& family = "ring",
                       std::uint64_t steps = 20) {
  return small_run(algorithm, family, kIdentityPeers, steps);
}

Models models(const RunConfig& run) {
  const auto outcome = must_simulate({.run = run});
  EXPECT_TRUE(outcome.good()) << run.algorithm << ": " << describe(outcome);
  return outcome.models;
}

double gap(const Models& a, const Models& b) {
  EXPECT_EQ(a.size(), b.size());
  double largest = 0;
  for (std::size_t p = 0; p < std::min(a.size(), b.size()); ++p)
    for (std::size_t i = 0; i < a[p].size(); ++i)
      largest = std::max(largest, std::abs(static_cast<double>(a[p][i]) - b[p][i]));
  return largest;
}

// Returns the models that the peers reach without communication.
Models alone(const RunConfig& run) {
  Models all;
  Stream stream;
  for (PeerId id = 0; id < kIdentityPeers; ++id) {
    const auto task =
        make_task(run.trainer.task, {}, {}, run.trainer.batch_size, id, kIdentityPeers, run.seeds.batches)
            .value();
    AlignedBuffer<float> model(task->layout().size());
    task->initialize(run.seeds.model, model.span());
    const auto optimizer = make_optimizer(run.trainer.optimizer, model.size()).value();
    Trainer trainer(*task, *optimizer, run.trainer.optimizer, run.trainer.schedule,
                    static_cast<double>(run.trainer.steps) / static_cast<double>(task->steps_per_epoch()),
                    stream, model.span());
    while (trainer.steps() < run.trainer.steps) {
      trainer.compute_gradient();
      trainer.apply_gradient();
    }
    all.emplace_back(model.span().begin(), model.span().end());
  }
  return all;
}

// Every algorithm that computes the exact global average is equivalent to large-batch SGD.
TEST(Identities, ExactAveragingMatchesLargeBatch) {
  const Models big = models(identity_run("all-reduce", "complete"));
  EXPECT_GT(gap(big, alone(identity_run("all-reduce"))), 0.1) << "the test would be vacuous";
  for (PeerId p = 1; p < kIdentityPeers; ++p) EXPECT_EQ(big[p], big[0]);
  EXPECT_LT(gap(models(identity_run("d-psgd", "complete")), big), 1e-5);
  EXPECT_LT(gap(models(identity_run("parameter-server", "star")), big), 1e-5);
  EXPECT_LT(gap(models(identity_run("parameter-server-models", "star")), big), 1e-5);
  EXPECT_LT(gap(models(identity_run("all-reduce-halving-doubling", "complete")), big), 1e-5);
  EXPECT_LT(gap(models(identity_run("sgp", "complete")), big), 1e-5);
}

TEST(Identities, SpecialCasesMatchDpsgd) {
  const Models plain = models(identity_run("d-psgd"));
  EXPECT_GT(gap(plain, alone(identity_run("d-psgd"))), 0.1);

  RunConfig choco = identity_run("choco-sgd");  // equal up to the rounding of x - h
  EXPECT_LT(gap(models(choco), plain), 1e-5);
  choco.mixing.verify_replicas = true;
  EXPECT_LT(gap(models(choco), plain), 1e-5) << "per-edge replicas";

  RunConfig global = identity_run("qg-dsgdm");  // without momentum
  global.mixing.options["momentum"] = 0.0;
  EXPECT_LT(gap(models(global), plain), 1e-5);

  RunConfig clipped = identity_run("clipped-gossip");  // without clipping
  clipped.mixing.options["clip"] = 1e30;
  EXPECT_LT(gap(models(clipped), plain), 1e-5);

  RunConfig squeezed = identity_run("deep-squeeze");  // lossless, so the residual is zero
  EXPECT_LT(gap(models(squeezed), plain), 1e-5);

  RunConfig push = identity_run("sgp", "one-peer-exponential");  // the weights stay 1
  EXPECT_LT(gap(models(push), models(identity_run("d-psgd", "one-peer-exponential"))), 1e-5);
}

TEST(Identities, FirstD2StepMatchesDpsgd) {
  RunConfig d2 = identity_run("d2", "ring", 1), plain = identity_run("d-psgd", "ring", 1);
  d2.topology.weights = plain.topology.weights = WeightRule::lazy;
  EXPECT_LT(gap(models(d2), models(plain)), 1e-6);
  d2.trainer.steps = plain.trainer.steps = 3;
  EXPECT_GT(gap(models(d2), models(plain)), 1e-3) << "later steps must differ";
}

TEST(Identities, ZeroMixingMatchesLocalTraining) {
  RunConfig choco = identity_run("choco-sgd");
  choco.mixing.options["step_size"] = 1e-30;
  EXPECT_LT(gap(models(choco), alone(choco)), 1e-6);
  RunConfig clipped = identity_run("clipped-gossip");
  clipped.mixing.options["clip"] = 0.0;
  EXPECT_LT(gap(models(clipped), alone(clipped)), 1e-6);
}

sim::CheckedOutcome with_straggler(const std::string& algorithm, double factor, std::uint64_t steps) {
  sim::SimulationSetup setup{.run = identity_run(algorithm, "ring", steps)};
  if (algorithm == "ad-psgd") setup.run.synchronization.mode = Synchronization::async;
  setup.network.latency = {.base = std::chrono::microseconds(100)};
  setup.network.compute = {.base = std::chrono::milliseconds(10)};
  setup.network.stragglers = {{.peer = 3, .factor = factor}};
  auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << algorithm << ": " << describe(outcome);
  return outcome;
}

// A round trip takes 40 steps, and a peer takes 1 + max_skips steps per exchange.
TEST(Straggler, MaxSkipsBoundsStepsPerExchange) {
  for (const std::uint32_t skips : {1u, 8u, 100u}) {
    sim::SimulationSetup setup{.run = identity_run("ad-psgd", "ring", 180)};
    setup.run.synchronization = {.mode = Synchronization::async, .max_skips = skips};
    setup.network.latency = {.base = std::chrono::milliseconds(200)};
    setup.network.control = sim::Delay{.base = std::chrono::milliseconds(1)};  // nobody waits for step counts
    setup.network.compute = {.base = std::chrono::milliseconds(10)};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    for (const auto& peer : outcome.peers) {
      const auto steps = static_cast<double>(peer.steps);
      const double floor = std::max(steps * 0.01, steps / (skips + 1) * 0.4);
      EXPECT_NEAR(peer.finished_s, floor, 0.2 * floor + 0.9) << "max_skips " << skips;
    }
  }
}

// The straggler cannot reply before its first step, which takes one second.
TEST(Straggler, DoesNotDelayAdPsgd) {
  const auto even = with_straggler("ad-psgd", 1, 1500), uneven = with_straggler("ad-psgd", 100, 1500),
             in_step = with_straggler("d-psgd", 100, 10);
  EXPECT_LT(uneven.peers[3].steps, 25u);
  EXPECT_NEAR(testing_support::mean_steps(uneven), 1500, 15);
  const auto rate = [](const sim::PeerOutcome& peer) {
    return static_cast<double>(peer.steps) / peer.finished_s;
  };
  for (PeerId peer = 0; peer < kIdentityPeers; ++peer) {
    if (peer == 3) continue;
    EXPECT_GT(rate(uneven.peers[peer]), 0.9 * rate(even.peers[peer])) << "peer " << peer;
    EXPECT_GT(in_step.peers[peer].finished_s, 0.7 * 10)
        << "peer " << peer << ", which may be a few steps ahead, bound by its neighbours";
  }
}

}  // namespace
}  // namespace gossamer::identities_test
