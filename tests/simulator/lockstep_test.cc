// Compares the lockstep simulation with the engine's, on generated algorithms, codecs, graphs and networks.
#include "simulator/lockstep/lockstep.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <functional>
#include <string>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "simulator/lockstep/connections.h"
#include "simulator/predicted_plan.h"

namespace gossamer::lockstep_test {
namespace {

using Sets = std::vector<std::pair<std::string, std::string>>;

constexpr double kTimeTolerance = 0.05;
// For unequal peers or links with a limited bandwidth, where the engine's own times depend on chance.
constexpr double kChanceTimeTolerance = 0.15;
// Lockstep passes the update rule's statistics on at once, whereas a peer that computes may hold them.
constexpr double kStatisticsTimeTolerance = 0.15;
// The peers ask for statistics that have not arrived yet, which lockstep does not count.
constexpr double kStatisticsBytesTolerance = 0.03;

constexpr const char* kQuadratic =
    "trainer: {task: quadratic, dimension: 1500, tensors: 3, noise: 0.3, steps: 60}";

Result<RunConfig> configure(const Sets& sets, std::size_t peers, const std::string& base = kQuadratic) {
  const Overrides overrides{.sets = sets, .peers = peers, .environment = Environment(), .simulated = true};
  GOSSAMER_TRY_ASSIGN(RunConfig run, parse_run_config(base, "generated", overrides));
  GOSSAMER_TRY(check_run(run));
  return run;
}

sim::SimulationSetup setup_of(const Sets& sets, std::size_t peers, const std::string& network = "{}") {
  return {.run = configure(sets, peers).value(),
          .network = sim::parse_network(network, "network").value(),
          .curve_points = 4};
}

// Later values replace earlier ones.
Sets joined(const std::vector<Sets>& parts) {
  Sets sets;
  for (const Sets& part : parts) {
    for (const auto& next : part) {
      std::erase_if(sets, [&](const auto& set) { return set.first == next.first; });
      sets.push_back(next);
    }
  }
  return sets;
}

const Sets kAdamW = {{"trainer.optimizer.name", "adamw"}, {"trainer.optimizer.learning_rate", "0.01"}};
const Sets kClipping = {{"trainer.optimizer.clip", "1"}};

// Unlike the quadratic, it has matrices, whose updates are damped, and gradients with spikes.
class SmallNetwork : public testing::Test {
 protected:
  SmallNetwork() {
    std::ofstream out(path_);
    Random random(1, Purpose::synthetic_data);
    for (int row = 0; row < 800; ++row) {
      const double size = random.below(40) == 0 ? 8 : 1;
      for (int column = 0; column < 12; ++column) out << size * random.normal() + (column == row % 3) << ',';
      out << row % 3 << '\n';
    }
  }
  ~SmallNetwork() override { std::remove(path_.c_str()); }

  sim::SimulationSetup setup(const Sets& sets, std::size_t peers, const std::string& network = "{}") const {
    const std::string base = fmt::format(
        "trainer: {{task: mlp, hidden: [24], steps: 60, batch_size: 4, data: {{format: csv, file: {}, scale: "
        "1}}}}",
        path_);
    sim::SimulationSetup result = setup_of({}, peers, network);
    result.run = configure(sets, peers, base).value();
    return result;
  }

 private:
  const std::string path_ = testing::TempDir() + fmt::format("lockstep-{}.csv", getpid());
};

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
  return joined({sets, pick(random, extras)});
}

// Adds what a step may have besides a blocking round, as far as the algorithm and `sets` allow it.
Sets extend_step(Random& random, const Algorithm& algorithm, Sets sets, std::size_t peers) {
  const Sets multiplier = joined({kAdamW, {{"lr_scale", "auto"}}});
  const Sets delayed = {{"overlap", "delayed"}};
  std::vector<Sets> presets = {{}};
  std::vector<Sets> updates = {kClipping, joined({kAdamW, kClipping})};
  std::vector<Sets> starts = {{}};
  std::vector<Sets> overlaps = {{}, delayed};
  if (algorithm.tuned) presets = {{}, {{"preset", "tuned"}}, {{"preset", "tuned"}}};
  if (algorithm.exchanges == Exchanges::model) {
    updates = {{}, kClipping, multiplier, joined({multiplier, kClipping})};
    starts = {
        {}, {{"exact_steps", "0"}}, {{"exact_steps", "5"}}, {{"exact_steps", "3"}, {"exact_dtype", "bf16"}}};
    overlaps = {{}, {}, delayed, delayed, {{"mixing.order", "combine-then-adapt"}}};
  }
  if (algorithm.looks_ahead) {
    overlaps.push_back(joined({delayed, {{"mixing.lookahead", "false"}}}));
    overlaps.push_back(joined({delayed, {{"mixing.hops", "3"}, {"mixing.blocking_hops", "1"}}}));
  }
  for (const std::vector<Sets>& choices : {presets, updates, starts, overlaps}) {
    const Sets extended = joined({sets, pick(random, choices)});
    if (extended != sets && configure(extended, peers)) sets = extended;
  }
  return sets;
}

std::string describe(const Sets& sets) {
  std::string text;
  for (const auto& [key, value] : sets) text += fmt::format(" --set {}={}", key, value);
  return text;
}

bool has_statistics(const RunConfig& run) {
  const OptimizerOptions& optimizer = run.trainer.optimizer;
  return optimizer.clip > 0 || (optimizer.name == "adamw" && optimizer.lr_scale == 0);
}

double time_tolerance(const sim::SimulationSetup& setup) {
  const sim::NetworkOptions& network = setup.network;
  const bool is_unequal = !network.stragglers.empty() || !network.racks.empty() || !network.links.empty();
  if (is_unequal && sim::has_bandwidth_limit(network)) return kChanceTimeTolerance;
  return has_statistics(setup.run) ? kStatisticsTimeTolerance : kTimeTolerance;
}

// Lockstep divides the bytes of the update rule's statistics evenly among the peers.
void expect_equal_bytes(const RunConfig& run, const sim::SimulationOutcome& lockstep,
                        const sim::SimulationOutcome& engine) {
  for (const auto bytes : {&sim::PeerOutcome::bytes_sent, &sim::PeerOutcome::bytes_received}) {
    double total = 0;
    double expected = 0;
    for (PeerId peer = 0; peer < engine.peers.size(); ++peer) {
      total += static_cast<double>(lockstep.peers[peer].*bytes);
      expected += static_cast<double>(engine.peers[peer].*bytes);
      if (has_statistics(run)) continue;
      ASSERT_EQ(lockstep.peers[peer].*bytes, engine.peers[peer].*bytes) << "peer " << peer;
    }
    EXPECT_NEAR(total, expected, kStatisticsBytesTolerance * expected);
  }
}

// The times of a run: its end, that of each peer, and those of the points of its curve.
std::vector<double> times_of(const sim::SimulationOutcome& outcome, bool drains) {
  std::vector<double> times = {outcome.seconds};
  for (const sim::PeerOutcome& peer : outcome.peers) times.push_back(peer.finished_s);
  for (const sim::CurvePoint& point : outcome.curve) times.push_back(point.seconds);
  if (drains) times.back() = outcome.seconds;
  return times;
}

// The two draw random latencies in different orders, so only the means over seeds must agree.
void expect_equal_times(sim::SimulationSetup setup, const sim::SimulationOutcome& lockstep,
                        const sim::SimulationOutcome& engine) {
  constexpr std::uint64_t kMaxSeeds = 16;
  // Only in lockstep does the last point include the round that the last step has left open.
  const bool drains = setup.run.overlap == Overlap::delayed;
  std::vector<double> sums = times_of(lockstep, /*drains=*/false);
  std::vector<double> expected = times_of(engine, drains);
  const auto agree = [&](double sum, double other) {
    return std::abs(sum - other) <= time_tolerance(setup) * expected.front();
  };
  const auto add = [](std::vector<double>& to, const std::vector<double>& times) {
    std::ranges::transform(to, times, to.begin(), std::plus());
  };
  if (setup.network.latency.random() && !std::ranges::equal(sums, expected, agree)) {
    for (setup.seed = 2; setup.seed <= kMaxSeeds; ++setup.seed) {
      add(sums, times_of(sim::simulate_in_lockstep(setup).value(), /*drains=*/false));
      add(expected, times_of(sim::simulate(setup).value(), drains));
    }
  }
  EXPECT_TRUE(std::ranges::equal(sums, expected, agree))
      << fmt::format("lockstep: {::.4g}\nengine:   {::.4g}", sums, expected);
}

// Both get the predicted plan, so that it does not matter what its probes measure.
void expect_equal_results(sim::SimulationSetup setup) {
  ASSERT_EQ(sim::obstacle_to_lockstep(setup), "");
  setup.run = sim::planned_run(setup).value();
  const sim::SimulationOutcome lockstep = sim::simulate_in_lockstep(setup).value();
  const sim::SimulationOutcome engine = sim::simulate(setup).value();
  ASSERT_EQ(lockstep.error.has_value(), engine.error.has_value());
  if (engine.error) {
    EXPECT_EQ(lockstep.error->code, engine.error->code);
    return;
  }
  EXPECT_TRUE(lockstep.models == engine.models);
  EXPECT_EQ(lockstep.loss, engine.loss);
  EXPECT_EQ(lockstep.train_loss, engine.train_loss);
  expect_equal_bytes(setup.run, lockstep, engine);
  for (PeerId peer = 0; peer < engine.peers.size(); ++peer) {
    SCOPED_TRACE(fmt::format("peer {}", peer));
    ASSERT_EQ(lockstep.peers[peer].rounds, engine.peers[peer].rounds);
    ASSERT_NEAR(lockstep.peers[peer].compute_s, engine.peers[peer].compute_s, 1e-9);
  }
  ASSERT_EQ(lockstep.curve.size(), engine.curve.size());
  for (std::size_t i = 0; i < engine.curve.size(); ++i)
    EXPECT_EQ(lockstep.curve[i].step, engine.curve[i].step);
  expect_equal_times(setup, lockstep, engine);
}

std::vector<Algorithm> synchronous_algorithms() {
  std::vector<Algorithm> all(algorithms().begin(), algorithms().end());
  std::erase_if(all, [](const Algorithm& algorithm) { return algorithm.asynchronous; });
  return all;
}

class LockstepAlgorithm : public testing::TestWithParam<Algorithm> {};

// $GOSSAMER_LOCKSTEP_CASES sets the number of cases per algorithm. Each also runs with an extended step.
TEST_P(LockstepAlgorithm, HasTheResultsOfTheEngine) {
  const Algorithm& algorithm = GetParam();
  constexpr int kMaxAttemptsPerCase = 200;
  const char* const requested = std::getenv("GOSSAMER_LOCKSTEP_CASES");
  const int cases = requested ? std::stoi(requested) : 3;
  const auto index = static_cast<std::uint64_t>(find_algorithm(algorithm.name) - algorithms().data());
  Random random(1, Purpose::faults, index);
  Random step_random(2, Purpose::faults, index);
  int compared = 0;
  for (int attempt = 0; compared < cases && attempt < kMaxAttemptsPerCase * cases; ++attempt) {
    const std::size_t peers = pick<std::size_t>(random, {6, 8, 9, 16});
    const Sets sets = draw_settings(random, algorithm);
    const std::string network = draw_network(random);
    if (!configure(sets, peers)) continue;
    if (!sim::obstacle_to_lockstep(setup_of(sets, peers, network)).empty()) continue;
    for (const Sets& each : {sets, extend_step(step_random, algorithm, sets, peers)}) {
      SCOPED_TRACE(fmt::format("--peers {}{} on {}", peers, describe(each), network));
      const sim::SimulationSetup setup = setup_of(each, peers, network);
      // The plan of a tuned preset may choose fragments.
      if (sim::obstacle_to_lockstep(setup).empty()) expect_equal_results(setup);
    }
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

TEST_F(SmallNetwork, TunedPresetsHaveTheResultsOfTheEngine) {
  const Sets delayed = {{"overlap", "delayed"}};
  const Sets sgd = {{"trainer.optimizer.momentum", "0.9"}, {"trainer.optimizer.learning_rate", "0.1"}};
  for (const char* algorithm : {"one-bit-gossip", "d-psgd", "choco-sgd"}) {
    const Sets preset = {{"algorithm", algorithm}, {"preset", "tuned"}};
    for (const Sets& sets :
         {joined({preset, kAdamW, kClipping}), joined({preset, kAdamW, kClipping, delayed}),
          joined({preset, sgd}), joined({preset, sgd, delayed})}) {
      SCOPED_TRACE(describe(sets));
      expect_equal_results(setup(sets, 6, "{latency: 1 ms}"));
    }
  }
}

// Its warm-up uses a tree, and a peer with a spike asks only some of the others.
TEST_F(SmallNetwork, DefaultOnManyPeersHasTheResultsOfTheEngine) {
  expect_equal_results(
      setup(joined({kAdamW, kClipping, {{"exact_steps", "4"}, {"trainer.steps", "20"}}}), 35));
}

// The warm-up precedes the plan's choice, and the channels stay as they were before it.
TEST(Lockstep, RunThatMakesItsOwnPlanHasTheResultsOfTheEngine) {
  const char* const racks =
      "{nic_bandwidth: 100 Mbit/s, racks: [{peers: 0-3, uplink: 2 Mbit/s, latency: 10 ms}, "
      "{peers: 4-7, uplink: 2 Mbit/s, latency: 10 ms}]}";
  for (const char* network : {"{}", "{latency: 30 ms}", "{nic_bandwidth: 2 Mbit/s, latency: 10 ms}", racks}) {
    for (const char* algorithm : {"one-bit-gossip", "d-psgd", "choco-sgd"}) {
      SCOPED_TRACE(fmt::format("{} on {}", algorithm, network));
      const Sets sets = {{"algorithm", algorithm},
                         {"preset", "tuned"},
                         {"trainer.dimension", "4000"},
                         {"trainer.steps", "45"}};
      const sim::SimulationSetup setup = setup_of(sets, 8, network);
      const sim::SimulationOutcome lockstep = sim::simulate_in_lockstep(setup).value();
      const sim::SimulationOutcome engine = sim::simulate(setup).value();
      EXPECT_TRUE(lockstep.models == engine.models);
      EXPECT_NEAR(lockstep.seconds / engine.seconds, 1, kTimeTolerance);
    }
  }
}

// One peer of this graph rests in most rounds, and so sends early. If the others then stop pacing their
// rounds, they fall out of phase, and the run takes more than twice as long as the busiest NIC needs.
TEST(Lockstep, PeersOfTheBaseGraphStayInPhaseLikeThoseOfTheEngine) {
  constexpr double kBytesPerSecond = 10e6 / 8;
  const Sets sets = {{"algorithm", "d-psgd"}, {"topology.family", "base"}, {"trainer.dimension", "200000"}};
  const sim::SimulationSetup setup = setup_of(sets, 9, "{nic_bandwidth: 10 Mbit/s}");
  const sim::SimulationOutcome engine = sim::simulate(setup).value();
  const auto busiest = std::ranges::max(engine.peers, {}, &sim::PeerOutcome::bytes_sent).bytes_sent;
  EXPECT_LT(engine.seconds, 1.15 * static_cast<double>(busiest) / kBytesPerSecond);
  EXPECT_NEAR(sim::simulate_in_lockstep(setup).value().seconds / engine.seconds, 1, kTimeTolerance);
}

TEST(Lockstep, WaitsForStatisticsAndAveragesLikeTheEngine) {
  const Sets delayed = {{"overlap", "delayed"}, {"synchronization.local_steps", "5"}};
  const std::pair<Sets, const char*> runs[] = {
      {joined({kAdamW, delayed, {{"algorithm", "ada-gossip"}, {"lr_scale", "auto"}}}),
       "{latency: 20 ms, compute: 1 ms}"},
      {joined({kClipping, delayed, {{"algorithm", "diloco"}, {"trainer.steps", "10"}}}),
       "{latency: 20 ms, stragglers: [{peer: 2, factor: 3}]}"},
      {{{"algorithm", "d-psgd"}, {"topology.family", "star"}, {"synchronization.average_every", "4"}},
       "{racks: [{peers: 0-2, latency: 5 ms}, {peers: 3-5, latency: 8 ms}], compute: 1 ms}"}};
  for (const auto& [sets, network] : runs) {
    const sim::SimulationSetup setup = setup_of(sets, 16, network);
    const double lockstep = sim::simulate_in_lockstep(setup).value().seconds;
    EXPECT_NEAR(lockstep / sim::simulate(setup).value().seconds, 1, kTimeTolerance) << describe(sets);
  }
}

TEST(Lockstep, WarmUpSumsLargeGradientsLikeTheEngine) {
  for (const char* type : {"fp32", "bf16"})
    expect_equal_results(setup_of({{"trainer.dimension", "300000"},
                                   {"exact_steps", "2"},
                                   {"exact_dtype", type},
                                   {"trainer.steps", "4"}},
                                  3));
}

// The second moments are rescaled at first, and replaced once the agreement with DDP has stayed poor.
TEST(Lockstep, SharesSecondMomentsLikeTheEngine) {
  const Sets skewed = joined({kAdamW, {{"trainer.heterogeneity", "10"}, {"trainer.steps", "200"}}});
  expect_equal_results(setup_of(skewed, 4));
}

TEST(Lockstep, RemediesInstabilityLikeTheEngine) {
  const Sets unstable = {{"trainer.optimizer.momentum", "0.9"},
                         {"trainer.optimizer.learning_rate", "3"},
                         {"trainer.steps", "300"},
                         {"trainer.dimension", "300"}};
  for (const Sets& sets :
       std::vector<Sets>{{{"overlap", "delayed"}},
                         {{"algorithm", "choco-sgd"}, {"preset", "tuned"}},
                         {{"algorithm", "choco-sgd"}, {"preset", "tuned"}, {"overlap", "delayed"}}}) {
    SCOPED_TRACE(describe(sets));
    Log log = Log::silent();
    sim::SimulationSetup setup = setup_of(joined({unstable, sets}), 6);
    expect_equal_results(setup);
    setup.log = &log;
    ASSERT_TRUE(sim::simulate_in_lockstep(setup));
    EXPECT_GT(log.problems(), 0u);
  }
}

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
  for (const char* algorithm : {"choco-sgd", "all-reduce", "auto"}) {
    Sets sets = {{"algorithm", algorithm}, {"trainer.dimension", "20000"}, {"trainer.steps", "5"}};
    if (sets.front().second == "auto") sets = joined({sets, kAdamW, kClipping, {{"exact_steps", "1"}}});
    sim::SimulationSetup setup = setup_of(sets, 40, "{latency: {uniform: [1 ms, 5 ms]}}");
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
  for (const Sets& sets : std::vector<Sets>{{{"synchronization.fragments", "4"}},
                                            {{"algorithm", "d-psgd"}, {"buffer_mib", "0.01"}},
                                            {{"algorithm", "d-psgd"}, {"overlap", "layerwise"}}})
    EXPECT_NE(sim::obstacle_to_lockstep(setup_of(sets, 8)), "") << describe(sets);
  EXPECT_EQ(sim::obstacle_to_lockstep(
                setup_of({{"algorithm", "d-psgd"}}, 8, "{links: [{from: 0, to: 1, loss: 0.1}]}")),
            "the network has lossy links");
  EXPECT_NE(sim::obstacle_to_lockstep(setup_of({{"algorithm", "d-psgd"}}, 8, "{per_message: 1 ms}")), "");
  EXPECT_EQ(
      sim::obstacle_to_lockstep(setup_of({{"trainer.dimension", "1000000"}}, 8, "{nic_bandwidth: 5 Mbit/s}")),
      "the link is so slow that the plan may add fragments");
  EXPECT_NE(sim::obstacle_to_lockstep(setup_of({}, 8, "{latency: 1 ms, control: 30 ms}")), "");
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

}  // namespace
}  // namespace gossamer::lockstep_test
