// Compares the lockstep simulation with the engine's, on generated algorithms, codecs, graphs and networks.
#include "simulator/lockstep/lockstep.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <string>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::lockstep_test {
namespace {

using namespace std::chrono_literals;
using Sets = std::vector<std::pair<std::string, std::string>>;

constexpr double kTimeTolerance = 0.05;

Result<RunConfig> configure(const Sets& sets, std::size_t peers) {
  constexpr const char* kBase =
      "trainer: {task: quadratic, dimension: 1500, tensors: 3, noise: 0.3, steps: 60}";
  const Overrides overrides{.sets = sets, .peers = peers, .environment = Environment(), .simulated = true};
  GOSSAMER_TRY_ASSIGN(RunConfig run, parse_run_config(kBase, "generated", overrides));
  GOSSAMER_TRY(check_run(run));
  return run;
}

sim::SimulationSetup setup_of(const Sets& sets, std::size_t peers, const std::string& network = "{}") {
  return {.run = configure(sets, peers).value(),
          .network = sim::parse_network(network, "network").value(),
          .curve_points = 4};
}

template <class T>
const T& pick(Random& random, const std::vector<T>& choices) {
  return choices[random.below(choices.size())];
}

// Each network has room for at least six peers.
std::string draw_network(Random& random) {
  const std::vector<std::string> links = {
      "latency: 50 us",
      "latency: 20 ms",
      "latency: {uniform: [1 ms, 5 ms]}",
      "latency: {exponential: 1 ms, least: 1 ms}, nic_bandwidth: 50 Mbit/s",
      "nic_bandwidth: 10 Mbit/s",
      "nic_bandwidth: 5 Mbit/s, latency: 10 ms",
      "nic_bandwidth: 1 Gbit/s",
      "bandwidth: 5 Mbit/s, latency: 2 ms",
      "routed: false, links: [{from: 0, to: 1, latency: 40 ms}, {from: 2, to: 3, latency: 15 ms}]",
      "racks: [{peers: 0-2, latency: 5 ms}, {peers: 3-5, latency: 8 ms}]"};
  const std::vector<std::string> steps = {"compute: 10 ms", "compute: 1 ms",
                                          "compute: {lognormal: 10 ms, sigma: 0.4}",
                                          "stragglers: [{peer: 2, factor: 3}]"};
  const std::string& chosen_links = pick(random, links);
  return fmt::format("{{{}, {}}}", chosen_links, pick(random, steps));
}

// The algorithm may not support the result.
Sets draw_settings(Random& random, const Algorithm& algorithm) {
  const std::vector<std::string> families = {"ring",
                                             "star",
                                             "complete",
                                             "torus",
                                             "base",
                                             "erdos-renyi",
                                             "one-peer-exponential",
                                             "random-matching",
                                             "epidemic",
                                             "binary-tree",
                                             "static-exponential",
                                             "random-groups"};
  const std::vector<std::string> codecs = {"none",    "bf16",     "fp16",     "int8",     "fp8",
                                           "qsgd",    "top-k",    "sign",     "random-k", "terngrad",
                                           "dither8", "low-rank", "threshold"};
  const std::vector<Sets> extras = {
      {},
      {{"synchronization.local_steps", "3"}},
      {{"synchronization.average_every", "4"}},
      {{"mixing.hops", "2"}},
      {{"trainer.optimizer.momentum", "0.8"}, {"trainer.schedule.kind", "cosine"}},
      {{"trainer.optimizer.name", "adamw"}, {"trainer.optimizer.learning_rate", "0.01"}},
      {{"trainer.optimizer.name", "adamw"}, {"trainer.optimizer.learning_rate", "0.01"}, {"lr_scale", "2"}},
      {{"trainer.gradient_accumulation_steps", "2"}},
      {{"outer.momentum", "0.5"}, {"synchronization.local_steps", "2"}},
      {{"trainer.dimension", "200000"}, {"trainer.steps", "10"}}};
  Sets sets = {{"algorithm", std::string(algorithm.name)}, {"trainer.optimizer.learning_rate", "0.05"}};
  if (algorithm.uses_graph && random.below(4) > 0)
    sets.emplace_back("topology.family", pick(random, families));
  if (random.below(3) > 0) sets.emplace_back("compression.codec", pick(random, codecs));
  if (algorithm.preset.local_steps > 10) sets.emplace_back("synchronization.local_steps", "5");
  for (const auto& extra : pick(random, extras)) {
    std::erase_if(sets, [&](const auto& set) { return set.first == extra.first; });
    sets.push_back(extra);
  }
  return sets;
}

std::string describe(const Sets& sets) {
  std::string text;
  for (const auto& [key, value] : sets) text += fmt::format(" --set {}={}", key, value);
  return text;
}

void expect_equal_results(const sim::SimulationSetup& setup) {
  const sim::SimulationOutcome engine = sim::simulate(setup).value();
  const sim::SimulationOutcome lockstep = sim::simulate_in_lockstep(setup).value();
  ASSERT_EQ(lockstep.error.has_value(), engine.error.has_value());
  if (engine.error) {
    EXPECT_EQ(lockstep.error->code, engine.error->code);
    return;
  }
  EXPECT_TRUE(lockstep.models == engine.models);
  EXPECT_EQ(lockstep.loss, engine.loss);
  EXPECT_EQ(lockstep.train_loss, engine.train_loss);
  EXPECT_NEAR(lockstep.seconds / engine.seconds, 1, kTimeTolerance);
  for (PeerId peer = 0; peer < engine.peers.size(); ++peer) {
    SCOPED_TRACE(fmt::format("peer {}", peer));
    ASSERT_EQ(lockstep.peers[peer].rounds, engine.peers[peer].rounds);
    ASSERT_EQ(lockstep.peers[peer].bytes_sent, engine.peers[peer].bytes_sent);
    ASSERT_EQ(lockstep.peers[peer].bytes_received, engine.peers[peer].bytes_received);
    ASSERT_NEAR(lockstep.peers[peer].compute_s, engine.peers[peer].compute_s, 1e-9);
    ASSERT_NEAR(lockstep.peers[peer].finished_s, engine.peers[peer].finished_s,
                kTimeTolerance * engine.seconds);
  }
  ASSERT_EQ(lockstep.curve.size(), engine.curve.size());
  for (std::size_t i = 0; i < engine.curve.size(); ++i) {
    EXPECT_EQ(lockstep.curve[i].step, engine.curve[i].step);
    EXPECT_NEAR(lockstep.curve[i].seconds, engine.curve[i].seconds, kTimeTolerance * engine.seconds);
  }
}

std::vector<Algorithm> synchronous_algorithms() {
  std::vector<Algorithm> all(algorithms().begin(), algorithms().end());
  std::erase_if(all, [](const Algorithm& algorithm) { return algorithm.asynchronous; });
  return all;
}

class LockstepAlgorithm : public testing::TestWithParam<Algorithm> {};

// $GOSSAMER_LOCKSTEP_CASES sets the number of cases per algorithm.
TEST_P(LockstepAlgorithm, HasTheResultsOfTheEngine) {
  constexpr int kMaxAttemptsPerCase = 200;
  const char* const requested = std::getenv("GOSSAMER_LOCKSTEP_CASES");
  const int cases = requested ? std::stoi(requested) : 3;
  const auto index = static_cast<std::uint64_t>(find_algorithm(GetParam().name) - algorithms().data());
  Random random(1, Purpose::faults, index);
  int compared = 0;
  for (int attempt = 0; compared < cases && attempt < kMaxAttemptsPerCase * cases; ++attempt) {
    const std::size_t peers = pick<std::size_t>(random, {6, 8, 9, 16});
    const Sets sets = draw_settings(random, GetParam());
    const std::string network = draw_network(random);
    if (!configure(sets, peers)) continue;
    const sim::SimulationSetup setup = setup_of(sets, peers, network);
    if (!sim::obstacle_to_lockstep(setup).empty()) continue;
    SCOPED_TRACE(fmt::format("--peers {}{} on {}", peers, describe(sets), network));
    expect_equal_results(setup);
    ++compared;
  }
  EXPECT_EQ(compared, cases);
}

INSTANTIATE_TEST_SUITE_P(All, LockstepAlgorithm, testing::ValuesIn(synchronous_algorithms()),
                         [](const testing::TestParamInfo<Algorithm>& info) {
                           std::string name(info.param.name);
                           std::ranges::replace(name, '-', '_');
                           return name;
                         });

// The last three must not take the way of dense_mixing.h.
TEST(Lockstep, DenseGraphsHaveTheResultsOfTheEngine) {
  const Sets common = {{"algorithm", "d-psgd"}, {"trainer.dimension", "2500"}, {"trainer.steps", "4"}};
  for (Sets sets : std::vector<Sets>{{{"topology.family", "complete"}},
                                     {{"topology.family", "erdos-renyi"}, {"topology.probability", "0.9"}},
                                     {{"topology.family", "epidemic"}, {"topology.fanout", "17"}},
                                     {{"topology.family", "complete"}, {"compression.codec", "bf16"}},
                                     {{"topology.family", "complete"}, {"mixing.hops", "2"}},
                                     {{"topology.family", "complete"}, {"outer.momentum", "0.5"}}}) {
    SCOPED_TRACE(describe(sets));
    sets.insert(sets.end(), common.begin(), common.end());
    expect_equal_results(setup_of(sets, 20));
  }
}

TEST(Lockstep, ResultsDoNotDependOnTheThreads) {
  for (const char* algorithm : {"choco-sgd", "all-reduce"}) {
    sim::SimulationSetup setup =
        setup_of({{"algorithm", algorithm}, {"trainer.dimension", "20000"}, {"trainer.steps", "5"}}, 40,
                 "{latency: {uniform: [1 ms, 5 ms]}}");
    setup.threads = 1;
    const sim::SimulationOutcome alone = sim::simulate_in_lockstep(setup).value();
    setup.threads = 5;
    const sim::SimulationOutcome together = sim::simulate_in_lockstep(setup).value();
    EXPECT_TRUE(together.models == alone.models) << algorithm;
    EXPECT_EQ(together.seconds, alone.seconds) << algorithm;
  }
}

TEST(Lockstep, DivergesLikeTheEngine) {
  for (const char* rate : {"2.2", "50", "1e30"}) {
    const sim::SimulationSetup setup = setup_of(
        {{"algorithm", "d-psgd"}, {"trainer.optimizer.learning_rate", rate}, {"trainer.steps", "300"}}, 4);
    const auto finding = [](const sim::SimulationOutcome& outcome) {
      const std::string& message = outcome.error.value().message;
      return message.substr(message.find(':'), 20);
    };
    const sim::SimulationOutcome engine = sim::simulate(setup).value();
    const sim::SimulationOutcome lockstep = sim::simulate_in_lockstep(setup).value();
    EXPECT_EQ(lockstep.error.value().code, Errc::diverged);
    EXPECT_EQ(finding(lockstep), finding(engine));
    EXPECT_FALSE(lockstep.summary.ended);
  }
}

TEST(Lockstep, LeavesOtherRunsToTheEngine) {
  EXPECT_EQ(sim::describe_fastest_way(setup_of({{"algorithm", "d-psgd"}}, 8)), "simulating in lockstep");
  EXPECT_EQ(sim::describe_fastest_way(setup_of({{"algorithm", "ad-psgd"}}, 8)),
            "simulating on the engine, because the run is not synchronous");
  for (const Sets& sets :
       std::vector<Sets>{{{"algorithm", "auto"}},
                         {{"algorithm", "d-psgd"}, {"trainer.optimizer.name", "adamw"}, {"lr_scale", "auto"}},
                         {{"algorithm", "d-psgd"}, {"trainer.optimizer.clip", "1"}},
                         {{"algorithm", "d-psgd"}, {"buffer_mib", "0.01"}},
                         {{"algorithm", "d-psgd"}, {"overlap", "delayed"}}})
    EXPECT_NE(sim::obstacle_to_lockstep(setup_of(sets, 8)), "") << describe(sets);
  EXPECT_EQ(sim::obstacle_to_lockstep(
                setup_of({{"algorithm", "d-psgd"}}, 8, "{links: [{from: 0, to: 1, loss: 0.1}]}")),
            "the network has lossy links");
  for (const char* network : {"{per_message: 1 ms}", "{racks: [{peers: 0-3, uplink: 1 Mbit/s}]}",
                              "{nic_bandwidth: 1 Mbit/s, stragglers: [{peer: 1, factor: 2}]}"})
    EXPECT_NE(sim::obstacle_to_lockstep(setup_of({{"algorithm", "d-psgd"}}, 8, network)), "") << network;
  const auto on_slow_links = [](const char* family) {
    const Sets sets = {{"algorithm", "d-psgd"}, {"topology.family", family}};
    return sim::obstacle_to_lockstep(setup_of(sets, 8, "{latency: 30 ms}"));
  };
  EXPECT_EQ(on_slow_links("random-matching"), "");
  EXPECT_NE(on_slow_links("epidemic"), "");
  sim::SimulationSetup faulty = setup_of({{"algorithm", "d-psgd"}}, 8);
  faulty.faults.loss = 0.01;
  EXPECT_EQ(sim::simulate_fastest_way(faulty).value().summary.transport, "simulated");
}

// Peer 0 sends 1,000 bytes with their header over a link of 1 MB/s, and peer 1 replies in a second phase.
TEST(StepClock, AddsComputationTransfersAndLatencies) {
  const sim::NetworkOptions network =
      sim::parse_network("{compute: 10 ms, latency: 3 ms, control: 0 s, bandwidth: 1 MB/s}", "network")
          .value();
  const TrainerOptions training;
  std::vector<Duration> ends;
  std::unique_ptr<sim::StepClock> clock;
  const auto on_step = [&](PeerId peer, std::uint64_t) {
    if (peer == 0) ends.push_back(clock->costs(peer).elapsed());
  };
  clock = sim::StepClock::create(network, training, {.peers = 2, .on_step = on_step});
  for (int step = 0; step < 3; ++step) {
    clock->add_step({{.from = 0, .to = 1, .sent_in = 0, .used_in = 0, .bytes = 936},
                     {.from = 1, .to = 0, .sent_in = 1, .used_in = 1, .bytes = 936}});
  }
  clock->add_step({});
  clock->finish();

  ASSERT_EQ(ends.size(), 4u);
  const Duration acknowledgement = 36us;  // it precedes the reply
  EXPECT_EQ(ends[2] - ends[1], 10ms + 2 * (1ms + 3ms) + acknowledgement);
  EXPECT_EQ(ends[3] - ends[2], 10ms);
  EXPECT_EQ(clock->costs(0).bytes_sent, 3u * 1036);
  EXPECT_EQ(clock->costs(0).computed, 40ms);
}

TEST(StepClock, StepWithoutComputationBeginsWithItsExchange) {
  const sim::NetworkOptions network =
      sim::parse_network("{compute: 10 ms, latency: 3 ms, control: 0 s}", "network").value();
  const TrainerOptions training;
  const auto clock =
      sim::StepClock::create(network, training, {.peers = 2, .on_step = [](PeerId, std::uint64_t) {}});
  clock->add_step({{.from = 0, .to = 1, .bytes = 8}, {.from = 1, .to = 0, .bytes = 8}}, /*computes=*/false);
  clock->add_step({});
  clock->finish();

  EXPECT_EQ(clock->costs(0).waited, 2 * 3ms);  // for the grant, and for the payload
  EXPECT_EQ(clock->costs(0).computed, 10ms);
}

}  // namespace
}  // namespace gossamer::lockstep_test
