// Simulates crashes and rejoins. Every run must complete, pass the checkers and reach about the same loss as
// a fault-free run.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "runtime/config/check_run.h"
#include "simulator/simulation.h"
#include "tests/simulator/runs.h"
#include "tests/simulator/wrong_mixer.h"

namespace gossamer::elastic_test {
namespace {

using sim::CheckedOutcome;
using sim::SimulationSetup;
using std::chrono::milliseconds;
using std::chrono::seconds;
using testing_support::at_peer;
using testing_support::Biased;
using testing_support::describe;
using testing_support::ForwardingMixer;
using testing_support::mean_steps;
using testing_support::must_simulate;
using testing_support::recoverable_faults;
using testing_support::small_run;

struct Case {
  std::string name;
  RunConfig run;
};

RunConfig elastic(const std::string& algorithm, const std::string& family, std::size_t peers,
                  std::uint64_t steps = 60) {
  RunConfig run = small_run(algorithm, family, peers, steps);
  run.membership.mode = MembershipMode::elastic;
  run.topology.seed = 3;
  run.trainer.task.heterogeneity = 0.2;
  run.trainer.optimizer.learning_rate = 0.05;
  const Algorithm* found = find_algorithm(algorithm);
  if (found->asynchronous) run.synchronization.mode = Synchronization::async;
  if (found->lossy_codecs) {
    run.compression = {.codec = CodecId::qsgd, .levels = 31};
    if (found->find_option("step_size")) run.mixing.options["step_size"] = 0.3;
  }
  return run;
}

RunConfig choco_top_k(const std::string& family, std::size_t peers) {
  RunConfig run = elastic("choco-sgd", family, peers);
  run.compression = {.codec = CodecId::top_k, .ratio = 0.25};
  return run;
}

std::vector<Case> cases() {
  std::vector<Case> all;
  for (const Algorithm& algorithm : algorithms()) {
    if (!algorithm.elastic) continue;
    const std::string name(algorithm.name);
    if (algorithm.shape == Shape::tree) {
      for (const char* family : {"binary-tree", "path", "star"})
        all.push_back({name + " on " + family, elastic(name, family, 7)});
      continue;
    }
    for (const char* family : {"ring", "torus", "one-peer-exponential", "random-regular"}) {
      RunConfig run = elastic(name, family, 8);
      if (check_run(run)) all.push_back({name + " on " + family, run});
    }
  }
  all.push_back({"choco-sgd, top-k, on ring", choco_top_k("ring", 8)});
  all.push_back({"choco-sgd, top-k, on torus", choco_top_k("torus", 8)});
  for (const char* name : {"d-psgd", "sgp"}) {
    Case delayed{std::string(name) + ", delayed", elastic(name, "ring", 8)};
    delayed.run.overlap = Overlap::delayed;
    Case local{std::string(name) + ", local steps", elastic(name, "ring", 8)};
    local.run.synchronization.local_steps = 3;
    Case stale{std::string(name) + ", stale", elastic(name, "one-peer-exponential", 8)};
    stale.run.synchronization = {.mode = Synchronization::stale, .stale = 2};
    Case first{std::string(name) + ", combine then adapt", elastic(name, "ring", 8)};
    first.run.mixing.order = MixingOrder::combine_then_adapt;
    for (const Case& one : {delayed, local, stale, first}) all.push_back(one);
  }
  return all;
}

struct Scenario {
  std::string name;
  std::vector<sim::CrashOptions> crashes;
};

std::vector<Scenario> scenarios() {
  const auto crash = [](PeerId peer, int at, std::optional<int> back = std::nullopt) {
    sim::CrashOptions one{.peer = peer, .at = milliseconds(at)};
    if (back) one.restart_after = milliseconds(*back);
    return one;
  };
  return {
      {"one crash", {crash(2, 103)}},
      {"crash and rejoin", {crash(2, 103, 150)}},
      {"simultaneous crashes", {crash(2, 103, 150), crash(5, 103, 120), crash(6, 104)}},
      {"proposer crashes during a view change", {crash(3, 103, 200), crash(0, 114, 200)}},
      {"successive proposers crash", {crash(3, 103, 200), crash(0, 114, 200), crash(1, 126, 200)}},
      {"donor crashes during state transfer", {crash(2, 103, 60), crash(1, 164, 100), crash(0, 175, 150)}},
      {"repeated crashes",
       {crash(2, 60, 40), crash(2, 160, 40), crash(2, 260, 40), crash(4, 165, 40), crash(4, 330, 60)}}};
}

SimulationSetup jittery_setup(const RunConfig& run, std::uint64_t seed) {
  SimulationSetup setup{.run = run, .seed = seed};
  setup.network.latency = {
      .kind = sim::Delay::Kind::lognormal, .base = std::chrono::microseconds(500), .sigma = 1};
  setup.network.control = sim::Delay{.kind = sim::Delay::Kind::exponential,
                                     .base = std::chrono::microseconds(100),
                                     .spread = milliseconds(4)};
  setup.network.compute = {.kind = sim::Delay::Kind::lognormal, .base = milliseconds(8), .sigma = 0.3};
  setup.network.clock_drift = 1e-4;
  setup.network.clock_offset = seconds(100);
  setup.progress_bound = seconds(2);
  return setup;
}

TEST(ElasticSimulation, EveryAlgorithmSurvivesChurn) {
  for (const auto& [name, run] : cases()) {
    const auto baseline = must_simulate(jittery_setup(run, 1));
    EXPECT_TRUE(baseline.good()) << name << ": " << describe(baseline);
    EXPECT_EQ(baseline.view, 0u) << name;
    // In GoSGD finished peers stop pushing, so the last peer trains alone. An AD-PSGD peer ends last if it
    // rejoins with the step count of a slow peer.
    const double gap = run.algorithm == "gosgd" ? 0.15 : run.algorithm == "ad-psgd" ? 0.075 : 0.05;
    for (const Scenario& scenario : scenarios()) {
      SimulationSetup setup = jittery_setup(run, 1);  // the swarm test covers other seeds
      setup.faults.crashes = scenario.crashes;
      const auto outcome = must_simulate(setup);
      const std::string what = name + ", " + scenario.name;
      EXPECT_TRUE(outcome.good()) << what << ": " << describe(outcome);
      EXPECT_GT(outcome.view, 0u) << what;
      EXPECT_LT(outcome.loss, baseline.loss + 0.1 * (1 + std::abs(baseline.loss))) << what;
      EXPECT_LT(outcome.consensus_distance, 2 * baseline.consensus_distance + gap) << what;
      if (sim::keeps_mean(*find_algorithm(run.algorithm), run.compression.codec)) {
        EXPECT_GT(outcome.sums_checked, 4u) << what;
      }
    }
  }
}

TEST(ElasticSimulation, SurvivesLossyNetwork) {
  for (const auto& run : {elastic("d-psgd", "ring", 8), choco_top_k("ring", 8),
                          elastic("sgp", "one-peer-exponential", 8), elastic("ad-psgd", "ring", 8)})
    for (const Scenario& scenario : scenarios()) {
      SimulationSetup setup = jittery_setup(run, 5);
      setup.faults = recoverable_faults();
      setup.network.resend_after = milliseconds(20);
      setup.network.in_order = false;
      setup.faults.crashes = scenario.crashes;
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << run.algorithm << ", " << scenario.name << ": " << describe(outcome);
    }
}

TEST(ElasticSimulation, IsDeterministic) {
  SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 8), 1);
  setup.faults.crashes = scenarios().back().crashes;
  const auto first = must_simulate(setup), second = must_simulate(setup);
  EXPECT_EQ(first.trace_hash, second.trace_hash);
  EXPECT_EQ(first.models_hash, second.models_hash);
  EXPECT_EQ(must_simulate(setup, sim::Checks::off).trace_hash, first.trace_hash);
}

TEST(ElasticSimulation, RejoinedPeerFinishesTraining) {
  SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 6), 1);
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = milliseconds(100)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_EQ(outcome.view, 2u);
  EXPECT_EQ(outcome.peers[2].incarnations, 2u);
  EXPECT_EQ(outcome.peers[2].steps, 60u);
  EXPECT_GT(outcome.peers[2].rounds, 10u);
  EXPECT_LT(outcome.peers[2].rounds, 50u);
  EXPECT_FALSE(outcome.peers[2].crashed);
}

TEST(ElasticSimulation, AsynchronousPeersMakeUpLostSteps) {
  for (const bool returns : {false, true}) {
    SimulationSetup setup = jittery_setup(elastic("ad-psgd", "ring", 6, 500), 1);
    setup.faults.crashes = {{.peer = 2, .at = milliseconds(503)}};
    if (returns) setup.faults.crashes[0].restart_after = seconds(2);
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_LT(outcome.peers[2].steps, 400u);
    EXPECT_NEAR(mean_steps(outcome), 500, 5);
  }
}

TEST(ElasticSimulation, RejoinDoesNotRestartCurve) {
  SimulationSetup setup{.run = elastic("d-psgd", "ring", 8)};
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = milliseconds(100)}};
  const auto outcome = must_simulate(setup);
  ASSERT_EQ(outcome.peers[2].incarnations, 2u);
  EXPECT_EQ(outcome.curve.size(), 21u);
}

// A frozen process misses its heartbeats and learns of its eviction when it wakes.
TEST(ElasticSimulation, EvictedPeerRejoinsUnlessTheRunHasEnded) {
  for (const bool returns : {false, true}) {
    SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 6, 150), 1);
    setup.run.timeouts.heartbeat = milliseconds(200);
    setup.faults.pauses = {
        {.peer = 2, .at = milliseconds(103), .length = milliseconds(returns ? 500 : 5000)}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_EQ(outcome.view, returns ? 2u : 1u);
    EXPECT_EQ(outcome.peers[2].crashed, !returns);
    EXPECT_EQ(outcome.peers[2].evicted, !returns);
    setup.faults.pauses[0].length = milliseconds(150);
    EXPECT_EQ(must_simulate(setup).view, 0u);
  }
}

TEST(ElasticSimulation, MinorityWaitsForRestarts) {
  SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 8), 1);
  for (const PeerId peer : {0u, 2u, 3u, 5u, 7u})
    setup.faults.crashes.push_back({.peer = peer, .at = milliseconds(103)});
  setup.run.timeouts.rejoin = seconds(5);
  setup.progress_bound = seconds(20);  // includes the intended wait
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error);
  EXPECT_EQ(outcome.error->code, Errc::peer_gone) << outcome.error->message;
  EXPECT_NE(outcome.error->message.find("members are left"), std::string::npos) << outcome.error->message;

  for (sim::CrashOptions& crash : setup.faults.crashes) crash.restart_after = seconds(1);
  const auto restarted = must_simulate(setup);
  EXPECT_TRUE(restarted.good()) << describe(restarted);
  for (const sim::PeerOutcome& peer : restarted.peers) EXPECT_EQ(peer.steps, 60u);
  EXPECT_LT(restarted.peers[0].rounds, 60u) << "the survivors' progress was lost";
}

// The built-in trainer has no checkpoint from which it could start again.
TEST(ElasticSimulation, TotalOutageIsAnError) {
  for (const bool restarts : {false, true}) {
    SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 3), 1);
    for (const PeerId peer : {0u, 1u, 2u}) {
      setup.faults.crashes.push_back({.peer = peer, .at = milliseconds(103)});
      if (restarts) setup.faults.crashes.back().restart_after = seconds(1);
    }
    const auto outcome = must_simulate(setup);
    ASSERT_TRUE(outcome.error);
    EXPECT_NE(outcome.error->message.find(restarts ? "resume()" : "restart_after"), std::string::npos)
        << outcome.error->message;
  }
}

TEST(ElasticSimulation, RestartRequiresElasticMode) {
  SimulationSetup setup{.run = small_run("d-psgd", "ring", 6)};
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = milliseconds(100)}};
  const auto rejected = sim::simulate(setup);
  ASSERT_FALSE(rejected);
  EXPECT_NE(rejected.error().message.find("membership.mode: elastic"), std::string::npos)
      << rejected.error().message;
}

// A peer that joins near the end may have no steps left. It must still offer its model, because the straggler
// waits for its reply.
TEST(ElasticSimulation, LateJoinerStillReplies) {
  SimulationSetup setup = jittery_setup(elastic("ad-psgd", "complete", 4, 20), 1);
  // The others have taken over most of its steps and ended their loops while it still computes.
  setup.network.stragglers = {{.peer = 3, .factor = 50}};
  setup.faults.crashes = {{.peer = 1, .at = milliseconds(400), .restart_after = milliseconds(30)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_EQ(outcome.peers[1].incarnations, 2u);
  EXPECT_GE(outcome.peers[1].steps, 20u) << "those of its first incarnation";
  EXPECT_EQ(outcome.peers[1].compute_s, 0);
  EXPECT_EQ(outcome.peers[1].rounds, 0u);
  EXPECT_GT(outcome.peers[3].finished_s, outcome.peers[1].finished_s + 0.2);
}

SimulationSetup two_return_at_the_end(const char* algorithm, int control_ms, int first_ms, int second_ms) {
  SimulationSetup setup = jittery_setup(elastic(algorithm, "ring", 6, 8), 1);
  setup.network.control = sim::Delay{.base = milliseconds(control_ms)};
  setup.network.compute = {.base = milliseconds(4)};
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(first_ms), .restart_after = milliseconds(1)},
                          {.peer = 3, .at = milliseconds(second_ms), .restart_after = milliseconds(1)}};
  return setup;
}

// Regression: two peers join after the others have finished. The one without steps left never published, so
// the other waited forever for its reply.
TEST(ElasticSimulation, LateJoinerRepliesToLaterJoiner) {
  for (const char* algorithm : {"ad-psgd", "gosgd"}) {
    for (int crash_ms = 5; crash_ms <= 15; ++crash_ms) {
      SCOPED_TRACE(testing::Message() << algorithm << ", crashes at " << crash_ms << " ms");
      const auto outcome = must_simulate(two_return_at_the_end(algorithm, 5, crash_ms, crash_ms));
      EXPECT_TRUE(outcome.good()) << describe(outcome);
      // After a later crash, the others finish before they admit anyone. The range covers that boundary.
      const bool are_admitted = crash_ms <= 10;
      for (const PeerId peer : {2u, 3u}) {
        EXPECT_EQ(outcome.peers[peer].incarnations, 2u);
        EXPECT_EQ(outcome.peers[peer].steps, are_admitted ? 8u : 0u);
      }
    }
  }
}

// Regression: peers were admitted while the members were leaving finish(), and the corrections from their
// exchanges were lost.
TEST(ElasticSimulation, AdmitsNoPeerAfterFinish) {
  for (const char* algorithm : {"ad-psgd", "gosgd"}) {
    const auto outcome = must_simulate(two_return_at_the_end(algorithm, 8, 4, 10));
    EXPECT_TRUE(outcome.good()) << algorithm << ": " << describe(outcome);
  }
}

// A view may include a new incarnation before the control plane reports its address. Invitations and payloads
// must not be sent to the previous incarnation.
TEST(ElasticSimulation, ViewMayPrecedeRejoinNotification) {
  for (const char* algorithm : {"d-psgd", "ad-psgd"})
    for (std::uint64_t seed = 1; seed <= 60; ++seed) {
      SimulationSetup setup = jittery_setup(elastic(algorithm, "complete", 4), seed);
      setup.network.control =
          sim::Delay{.kind = sim::Delay::Kind::lognormal, .base = milliseconds(3), .sigma = 2};
      setup.progress_bound = seconds(20);  // some messages take a second and delay all later ones
      setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = milliseconds(5)}};
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << algorithm << ", seed " << seed << ": " << describe(outcome);
    }
}

// While the centre of the star is down, the other peers are neighbours. After it rejoins, a straggler must
// still serve requests from the previous view.
TEST(ElasticSimulation, RepliesToNeighboursOfPreviousView) {
  SimulationSetup setup = jittery_setup(elastic("ad-psgd", "star", 7), 1);
  setup.run.synchronization.local_steps = 6;
  setup.network.control = sim::Delay{.base = std::chrono::microseconds(200)};
  setup.network.compute = {.base = milliseconds(8)};
  setup.network.stragglers = {{.peer = 5, .factor = 4}};
  setup.faults.crashes = {{.peer = 0, .at = milliseconds(15), .restart_after = milliseconds(90)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_EQ(outcome.view, 2u);
}

// Wrongly keeps the state of earlier views.
class KeepsStaleState final : public ForwardingMixer {
 public:
  using ForwardingMixer::ForwardingMixer;
  void view(const View&, const Topology&, std::span<const PeerId>) override {}
};

TEST(ElasticSimulation, DetectsStaleReplica) {
  SimulationSetup setup = jittery_setup(choco_top_k("ring", 6), 1);
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = milliseconds(100)}};
  setup.wrap = at_peer<ForwardingMixer>(1);
  const auto right = must_simulate(setup);
  EXPECT_TRUE(right.good()) << describe(right);
  setup.wrap = at_peer<KeepsStaleState>(1);
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error) << describe(outcome);
  EXPECT_NE(outcome.error->message.find("replica mismatch"), std::string::npos) << describe(outcome);
}

class BiasedInTheSecondView final : public Biased {
 public:
  using Biased::Biased;

 private:
  float bias(const RoundInfo& info) const override { return info.view == 1 ? 1e-3f : 0; }
};

TEST(ElasticSimulation, DetectsMeanDriftInLaterView) {
  SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 6), 1);
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103)}};
  setup.wrap = at_peer<BiasedInTheSecondView>(4);
  const auto outcome = must_simulate(setup);
  EXPECT_FALSE(outcome.error);
  EXPECT_GT(outcome.violations_found, 20u);
  for (const auto& one : outcome.violations) EXPECT_EQ(one.checker, "mean") << describe(outcome);
}

// A handshake from a neighbour that has just crashed may refer to a mailbox that no longer exists. This must
// not fail the run.
TEST(ElasticSimulation, IgnoresHandshakeFromDeadPeer) {
  for (std::uint64_t seed = 1; seed <= 4; ++seed) {
    SimulationSetup setup = jittery_setup(elastic("d-psgd", "random-regular", 8), seed);
    setup.faults.crashes = scenarios().back().crashes;
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << "seed " << seed << ": " << describe(outcome);
  }
}

TEST(ElasticSimulation, GrowsFromMinimum) {
  SimulationSetup setup = jittery_setup(choco_top_k("ring", 6), 1);
  setup.run.membership.min_peers = 2;
  setup.run.membership.last_call = milliseconds(10);
  for (const PeerId peer : {1u, 3u, 4u, 5u})
    setup.faults.late_starts.push_back({peer, milliseconds(50 * peer)});
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  for (const sim::PeerOutcome& peer : outcome.peers) EXPECT_EQ(peer.steps, 60u);
  EXPECT_EQ(outcome.peers[2].rounds, 60u);
  EXPECT_LT(outcome.peers[5].rounds, outcome.peers[1].rounds);
}

TEST(ElasticSimulation, PausesBelowMinimum) {
  SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 4), 1);
  setup.run.membership.min_peers = 4;
  setup.progress_bound = seconds(7);  // includes the intended pause
  setup.faults.crashes = {{.peer = 2, .at = milliseconds(103), .restart_after = seconds(5)}};
  const auto resumed = must_simulate(setup);
  EXPECT_TRUE(resumed.good()) << describe(resumed);
  EXPECT_GT(resumed.peers[2].rounds, 40u);

  setup.run.timeouts.rejoin = seconds(2);
  const auto expired = must_simulate(setup);
  ASSERT_TRUE(expired.error);
  EXPECT_NE(expired.error->message.find("3 of the 4 members"), std::string::npos) << expired.error->message;
}

TEST(ElasticSimulation, PartitionedMinorityRejoins) {
  for (const std::vector<PeerId>& minority : {std::vector<PeerId>{0, 1}, {3, 4, 5}}) {
    SimulationSetup setup = jittery_setup(elastic("d-psgd", "ring", 6, 150), 1);
    setup.run.timeouts.heartbeat = milliseconds(100);
    setup.faults.partitions = {
        {.from = milliseconds(103), .until = milliseconds(600), .peers = minority, .control = true}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    for (PeerId peer = 0; peer < 6; ++peer) {
      EXPECT_EQ(outcome.peers[peer].steps, 150u);
      EXPECT_EQ(outcome.peers[peer].incarnations, std::ranges::count(minority, peer) > 0 ? 2u : 1u);
    }
  }
}

TEST(ElasticSimulation, EveryAlgorithmSurvivesOutagesAndBrokenLinks) {
  for (const auto& [name, run] : cases()) {
    SimulationSetup setup = jittery_setup(run, 1);
    setup.run.timeouts.heartbeat = milliseconds(100);
    setup.progress_bound = seconds(20);
    const double baseline = must_simulate(setup).loss;
    const auto expect_recovery = [&, &name = name](sim::FaultPlan faults) {
      setup.faults = std::move(faults);
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << name << ": " << describe(outcome);
      // In GoSGD finished peers stop pushing, so the last peer trains alone.
      const double margin = setup.run.algorithm == "gosgd" ? 0.15 : 0.1;
      EXPECT_LT(outcome.loss, baseline + margin * (1 + std::abs(baseline))) << name;
      return outcome.peers;
    };
    sim::PartitionFault outage{
        .from = milliseconds(103), .until = milliseconds(600), .control = true, .isolated = true};
    for (PeerId peer = 0; peer < run.topology.peers; ++peer) outage.peers.push_back(peer);
    for (const auto& peer : expect_recovery({.partitions = {outage}}))
      EXPECT_GE(peer.incarnations, 2u) << name;
    for (const auto& peer : expect_recovery({.broken_links = {{0, 1, milliseconds(103), milliseconds(400)}}}))
      EXPECT_TRUE(peer.incarnations == 1 || run.algorithm == "diloco") << name;  // DiLoCo needs every link
  }
}

// Five minutes of training with the default timeouts.
SimulationSetup with_slow_steps(const RunConfig& run) {
  SimulationSetup setup{.run = run, .progress_bound = seconds(600)};
  setup.run.trainer.steps = 300;
  setup.network.compute = {.base = seconds(1)};
  return setup;
}

TEST(ElasticSimulation, KeepsThroughputWithABrokenLink) {
  for (const RunConfig& run : {elastic("d-psgd", "ring", 8), elastic("d-psgd", "one-peer-exponential", 8),
                               elastic("sgp", "one-peer-exponential", 8)}) {
    SimulationSetup setup = with_slow_steps(run);
    const auto baseline = must_simulate(setup);
    setup.faults.broken_links = {{2, 3, seconds(20), seconds(1000)}};
    const auto broken = must_simulate(setup);
    EXPECT_TRUE(broken.good()) << describe(broken);
    for (const sim::PeerOutcome& peer : broken.peers) EXPECT_EQ(peer.rounds, 300u);
    EXPECT_GE(baseline.seconds / broken.seconds, 0.9);

    setup.faults.broken_links[0].until = seconds(100);
    const auto restored = must_simulate(setup);
    EXPECT_TRUE(restored.good()) << describe(restored);
    EXPECT_GT(restored.view, broken.view);
  }
}

// A hop waits for the arrival of the previous one, which never happens if that was sent on the broken link.
TEST(ElasticSimulation, HopsContinueOnceALinkIsGivenUp) {
  for (const char* algorithm : {"one-bit-gossip", "d-psgd"}) {
    RunConfig run = elastic(algorithm, "matchings", 4);
    run.overlap = Overlap::delayed;
    run.mixing.options["hops"] = 2.0;
    SimulationSetup setup = with_slow_steps(run);
    setup.run.trainer.steps = 10;
    setup.network.nic_bandwidth = 10e3;
    const double limit = must_simulate(setup).seconds + 3 * gossamer::seconds(run.timeouts.heartbeat);
    for (const PeerId other : {1, 2, 3}) {
      for (const bool one_way : {false, true}) {
        setup.faults.broken_links = {{0, other, milliseconds(2900), seconds(1000), one_way}};
        const auto outcome = must_simulate(setup);
        EXPECT_TRUE(outcome.good()) << describe(outcome);
        EXPECT_LT(outcome.seconds, limit) << algorithm << ", peer " << other << ", one way: " << one_way;
      }
    }
  }
}

// With delayed overlap, a peer that ends its step before the proposer could start the next one unprompted.
TEST(ElasticSimulation, CrashDoesNotCostAStep) {
  SimulationSetup setup = with_slow_steps(elastic("d-psgd", "one-peer-exponential", 8));
  setup.run.overlap = Overlap::delayed;
  setup.run.trainer.steps = 12;
  setup.network.compute = {
      .kind = sim::Delay::Kind::uniform, .base = seconds(1), .spread = milliseconds(1020)};
  const auto baseline = must_simulate(setup);
  for (const PeerId peer : {0, 3, 6}) {
    setup.faults.crashes = {{.peer = peer, .at = milliseconds(5500)}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_LT(outcome.seconds, baseline.seconds + 0.3) << "peer " << peer;
  }
}

// Two peers have no third one to route through.
TEST(ElasticSimulation, RejoinsBackOff) {
  SimulationSetup setup = with_slow_steps(elastic("d-psgd", "complete", 2));
  setup.faults.broken_links = {{0, 1, seconds(20), seconds(200)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_GE(static_cast<double>(outcome.peers[0].rounds) / outcome.seconds, 0.9);
  EXPECT_EQ(outcome.peers[1].steps, 300u);
  EXPECT_LE(outcome.peers[1].incarnations, 8u);
}

TEST(ElasticSimulation, SlowStateTransferIsNotATimeout) {
  SimulationSetup setup = with_slow_steps(elastic("d-psgd", "complete", 3));
  setup.run.trainer.task.dimension = 10'000;
  setup.run.synchronization.local_steps = 100;
  setup.run.buffer_mib = 0.004;
  setup.run.timeouts.join = seconds(10);
  setup.network.bandwidth = 1000;  // 40 s for the model
  setup.faults.crashes = {{.peer = 2, .at = seconds(250), .restart_after = seconds(1)}};
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  EXPECT_EQ(outcome.peers[2].incarnations, 2u);
  EXPECT_EQ(outcome.peers[2].steps, 300u);
}

}  // namespace
}  // namespace gossamer::elastic_test
