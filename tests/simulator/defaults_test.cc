// Tests `algorithm: auto` and its parts: multi-hop rounds, the measured multiplier and averaged moments.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "kernels/vector.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"
#include "runtime/plan/plan_table.h"
#include "tests/simulator/runs.h"

namespace gossamer::defaults_test {
namespace {

using testing_support::describe;
using testing_support::must_simulate;
using testing_support::small_run;

RunConfig default_run(std::size_t peers, const std::string& yaml = "") {
  RunConfig run = parse_run_config("trainer: {task: quadratic}\n" + yaml, "test", {.peers = peers}).value();
  run.trainer = small_run("", "ring", peers, 8).trainer;
  run.synchronization.exact_steps = std::min<std::uint64_t>(run.synchronization.exact_steps, 2);
  return run;
}

std::uint32_t hops(const RunConfig& run) { return traffic(run, *make_topology(run.topology).value()).hops; }

void expect_same_models(const RunConfig& run, const RunConfig& reference) {
  const auto actual = must_simulate({.run = run}), expected = must_simulate({.run = reference});
  ASSERT_TRUE(actual.good()) << describe(actual);
  for (std::size_t peer = 0; peer < run.topology.peers; ++peer)
    for (std::size_t i = 0; i < run.trainer.task.dimension; ++i)
      ASSERT_NEAR(actual.models[peer][i], expected.models[peer][i], 1e-5);
}

TEST(Defaults, DependOnPeerCount) {
  for (const auto& [peers, hops] : {std::pair(2, 1), {3, 2}, {4, 2}, {8, 3}, {9, 4}, {100, 4}}) {
    const auto count = static_cast<std::size_t>(peers);
    EXPECT_EQ(describe_default(default_run(count, "algorithm: auto")),
              fmt::format("using one-bit-gossip on {} peers\n"
                          "exact start: all-reduce until step 2, unless the link is slow\n"
                          "topology: matchings, compression: sign, overlap: auto",
                          peers));
    const RunConfig run = default_run(count, "overlap: delayed\nexact_steps: 2");
    EXPECT_EQ(describe_default(run),
              fmt::format("using one-bit-gossip on {} peers\n"
                          "exact start: all-reduce until step 2\n"
                          "topology: matchings, compression: sign, overlap: delayed, mixing.hops: {}",
                          peers, hops));
    EXPECT_TRUE(run.mixing.lookahead);
  }
}

TEST(Defaults, OfWholeModelsDependOnPeerCount) {
  for (const auto& [peers, hops] : {std::pair(2, "1"),
                                    {8, "2"},
                                    {9, "2\nmixing.blocking_hops: 1"},
                                    {100, "2\nmixing.blocking_hops: 1"}}) {
    const std::string expected = fmt::format(
        "using d-psgd on {} peers\n"
        "one-bit gossip does not apply, because the codec dither8 sends whole models\n"
        "exact start: all-reduce until step 2\n"
        "topology: one-peer-exponential, compression: dither8, overlap: delayed, mixing.hops: {}",
        peers, hops);
    RunConfig run = default_run(static_cast<std::size_t>(peers), "compression: {codec: dither8}");
    run.open = {};  // as if the plan had kept the delayed hops
    EXPECT_EQ(describe_default(run), expected);
  }
}

TEST(Defaults, DescribeOnlySettingsThatApply) {
  EXPECT_EQ(describe_default(default_run(4, "algorithm: ad-psgd\npreset: tuned")).value().find("hops"),
            std::string::npos);
}

TEST(Defaults, ExplainOnlyAnAlgorithmThatTheUserHasNotNamed) {
  const std::string graph = "topology: {family: ring, directed: true}\n";
  const auto algorithm_row = [](const RunConfig& run) {
    const std::string table =
        plan_table(run, {}, *make_topology(run.topology).value(), [](PeerId) { return std::string(); });
    return table.substr(0, table.find('\n'));
  };
  const RunConfig named = default_run(4, graph + "algorithm: d-psgd\npreset: tuned");
  EXPECT_TRUE(algorithm_row(named).ends_with("as configured")) << algorithm_row(named);
  EXPECT_EQ(describe_default(named).value().find("one-bit"), std::string::npos);
  EXPECT_NE(algorithm_row(default_run(4, graph)).find("does not apply, because the graph is directed"),
            std::string::npos);
}

TEST(Defaults, SurviveNamingNoBackupWorkers) {
  EXPECT_EQ(to_yaml(default_run(4, "synchronization: {backup_workers: 0}")), to_yaml(default_run(4)));
}

TEST(Defaults, SendOneBitPerParameterAndHop) {
  for (const auto& [peers, limit] : {std::pair(4, 0.32), {8, 0.48}, {10, 0.64}}) {
    RunConfig run = default_run(static_cast<std::size_t>(peers), "overlap: delayed");
    run.synchronization.exact_steps = 0;
    run.trainer.task.dimension = 1 << 16;
    const auto outcome = must_simulate({.run = run});
    ASSERT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_EQ(outcome.sums_checked, run.trainer.steps) << "each round preserves the mean";
    const double bytes = static_cast<double>(outcome.peers[0].bytes_sent) /
                         static_cast<double>(run.trainer.steps * run.trainer.task.dimension);
    EXPECT_GT(bytes, hops(run) / 8.);
    EXPECT_LT(bytes, limit);
  }
}

TEST(Defaults, DilocoUsesAllReduceOnAnyCompleteGraph) {
  for (const char* yaml :
       {"algorithm: diloco", "algorithm: diloco\ntopology: {edges: [[0, 1], [0, 2], [1, 2]]}",
        "algorithm: diloco\ntopology: {schedule: [{edges: [[0, 1], [0, 2], [1, 2]]}]}"})
    EXPECT_EQ(describe_default(default_run(3, yaml)),
              "using diloco over all-reduce on 3 peers\n"
              "synchronization.local_steps: 12, compression: int4, overlap: none\n"
              "outer.lr: 1, outer.momentum: 0.8");
  EXPECT_TRUE(describe_default(default_run(3, "algorithm: diloco\ntopology: {family: path}"))
                  ->starts_with("using diloco over gossip"));
}

TEST(Defaults, YieldToExplicitSettings) {
  for (const char* yaml : {"algorithm: d-psgd", "algorithm: d-psgd\ntopology: {family: ring}"})
    for (const std::size_t peers : {4, 12}) {
      const RunConfig run = default_run(peers, yaml);
      EXPECT_EQ(run.topology.schedule.front().family, "ring");
      EXPECT_EQ(run.compression.codec, CodecId::none);
      EXPECT_EQ(hops(run), 1u);
      EXPECT_EQ(run.overlap, Overlap::none);
    }
  EXPECT_EQ(default_run(4, "overlap: none").overlap, Overlap::none);
  EXPECT_EQ(hops(default_run(12, "mixing: {hops: 1}")), 1u);
  EXPECT_EQ(default_run(12, "mixing: {hops: 1}").overlap, Overlap::delayed);
  EXPECT_FALSE(default_run(4, "overlap: none").mixing.lookahead);
  EXPECT_EQ(default_run(4, "compression: {codec: qsgd}").algorithm, "one-bit-gossip");
  EXPECT_EQ(default_run(12, "overlap: delayed").mixing.blocking_hops, 0u);
  EXPECT_EQ(default_run(8, "mixing: {blocking_hops: 1}").overlap, Overlap::delayed);
  EXPECT_EQ(default_run(8, "mixing: {blocking_hops: 1}").mixing.blocking_hops, 1u);
  EXPECT_EQ(default_run(12, "compression: {codec: none}").compression.codec, CodecId::none);
}

TEST(Defaults, KeepTheirSettingsOnTheUsersGraph) {
  struct Case {
    const char* graph;
    std::uint32_t hops;
    std::string obstacle = {};
  };
  for (const Case& each :
       {Case{"{family: ring}", 2}, Case{"{family: torus}", 1}, Case{"{family: one-peer-hypercube}", 4},
        Case{"{family: ring, directed: true}", 2, "the graph is directed"}, Case{"{family: star}", 1},
        Case{"{family: random-matching}", 2, "the graph does not have a fixed set of edges"}}) {
    SCOPED_TRACE(each.graph);
    const RunConfig run = default_run(16, fmt::format("algorithm: auto\ntopology: {}", each.graph));
    RunConfig expected = default_run(16, each.obstacle.empty() ? "" : "algorithm: d-psgd\npreset: tuned");
    expected.topology = default_run(16, fmt::format("topology: {}", each.graph)).topology;
    expected.mixing.options["hops"] = static_cast<double>(each.hops);
    expected.open.hops = expected.open.peer_order = false;  // only the preset's graph leaves these open
    EXPECT_EQ(to_yaml(run), to_yaml(expected));
    EXPECT_EQ(to_yaml(default_run(16, fmt::format("topology: {}", each.graph))), to_yaml(run));
    const std::string log = describe_default(run).value();
    EXPECT_EQ(log.find("does not apply, because " + each.obstacle) == log.npos, each.obstacle.empty()) << log;
    RunConfig delayed = run;
    delayed.open = {};
    for (const RunConfig& either : {run, delayed}) {
      const auto outcome = must_simulate({.run = either});
      EXPECT_TRUE(outcome.good()) << describe(outcome);
    }
  }
  const auto uneven = check_run(
      default_run(3, "algorithm: auto\ntopology: {directed: true, edges: [[0, 1], [1, 2], [2, 0], [0, 2]]}"));
  ASSERT_FALSE(uneven);
  EXPECT_NE(uneven.error().message.find("doubly stochastic"), std::string::npos);
}

TEST(Presets, AreSelectedByOneSetting) {
  const auto parse = [](const std::string& yaml) {
    return parse_run_config("trainer: {task: quadratic}\n" + yaml, "test");
  };
  EXPECT_EQ(parse("topology: {peers: 8}").value().synchronization.exact_steps, 25u);
  EXPECT_EQ(parse("topology: {peers: 9}").value().synchronization.exact_steps, 25u);
  EXPECT_EQ(parse("topology: {peers: 9}\nexact_steps: 30").value().synchronization.exact_steps, 30u);
  for (const Algorithm& algorithm : algorithms()) {
    SCOPED_TRACE(algorithm.name);
    const std::string named = fmt::format("algorithm: {}\n", algorithm.name);
    EXPECT_EQ(parse(named).value().synchronization.exact_steps, 0u);
    const auto tuned = parse(named + "preset: tuned");
    ASSERT_EQ(tuned.has_value(), algorithm.tuned.has_value());
    if (!tuned) continue;
    EXPECT_EQ(tuned->synchronization.exact_steps, 25u);
    EXPECT_EQ(to_yaml(parse_run_config(to_yaml(*tuned), "test").value()), to_yaml(*tuned));
    const auto outcome = must_simulate({.run = default_run(6, named + "preset: tuned")});
    EXPECT_TRUE(outcome.good()) << describe(outcome);
  }
  EXPECT_EQ(to_yaml(parse("").value()), to_yaml(parse("algorithm: one-bit-gossip\npreset: tuned").value()));
  EXPECT_FALSE(parse("algorithm: auto\npreset: paper"));
  EXPECT_FALSE(parse("algorithm: all-reduce\nexact_steps: 5"));
}

// The algorithm's preset on 8 peers, with an exact start.
std::vector<RunConfig> runs_with_exact_start(std::uint64_t exact_steps, const std::string& yaml = "") {
  std::vector<RunConfig> runs;
  for (const Algorithm& algorithm : algorithms()) {
    if (algorithm.exchanges != Exchanges::model || (!yaml.empty() && !algorithm.elastic)) continue;
    RunConfig& run =
        runs.emplace_back(default_run(8, fmt::format("algorithm: {}\n{}", algorithm.name, yaml)));
    run.synchronization.exact_steps = exact_steps;
  }
  return runs;
}

TEST(ExactStart, EqualsAllReduce) {
  for (const RunConfig& run : runs_with_exact_start(8)) {
    SCOPED_TRACE(run.algorithm);
    expect_same_models(run, small_run("all-reduce", "complete", 8, 8));
  }
}

// With identical gradients of zero, a replica or an outer optimizer that still had the initial model would
// move the common one.
TEST(ExactStart, GossipStartsFromTheCommonModel) {
  for (RunConfig run : runs_with_exact_start(4)) {
    SCOPED_TRACE(run.algorithm);
    run.trainer.schedule = {.kind = "step", .milestones = {0.035}, .factor = 1e-20};  // after 4 steps
    run.trainer.steps = 30;
    // Algorithms that compress whole models move even a common one.
    if (run.algorithm == "deep-squeeze" || run.algorithm == "ecd-psgd") continue;
    if (!is_lossy(run.compression.codec) || find_algorithm(run.algorithm)->state_vectors > 0 ||
        find_algorithm(run.algorithm)->graph_state_vectors)
      expect_same_models(run, small_run("all-reduce", "complete", 8, 4));
  }
}

TEST(ExactStart, CountsItsBytes) {
  RunConfig run = default_run(4, "exact_steps: 2");
  run.trainer.task.dimension = 1000;
  run.synchronization.exact_steps = run.trainer.steps;
  sim::SimulationSetup setup{.run = run};
  setup.network.parameters = 1e8;
  // A ring all-reduce sends each fp32 value 2 (n - 1) / n times.
  EXPECT_NEAR(static_cast<double>(must_simulate(setup).peers[0].bytes_sent) / (8 * 1e8 * 4 * 1.5), 1, 0.02);
}

TEST(ExactStart, SurvivesFailuresAroundTheSwitch) {
  using std::chrono::milliseconds;
  for (RunConfig run : runs_with_exact_start(12, "membership: {mode: elastic}"))
    for (const int crash_ms : {15, 45, 75, 95, 105, 115, 125, 150}) {
      SCOPED_TRACE(fmt::format("{}, crash at {} ms", run.algorithm, crash_ms));
      run.trainer.steps = 40;
      sim::SimulationSetup setup{.run = run};
      setup.network.compute = {.base = milliseconds(10)};
      setup.network.latency = {.base = std::chrono::microseconds(20)};
      setup.faults.crashes = {{.peer = 2, .at = milliseconds(crash_ms), .restart_after = milliseconds(20)}};
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << describe(outcome);
      EXPECT_EQ(outcome.view, 2u);
    }
}

TEST(ExactStart, ShiftsTheSchedule) {
  const SynchronizationOptions schedule{.exact_steps = 3, .local_steps = 3, .local_sgd_start_step = 5};
  std::string pattern;
  for (std::uint64_t step = 1; step <= 11; ++step) {
    pattern += schedule.exchanges_after(step) ? 'x' : '-';
    EXPECT_EQ(schedule.step_of(schedule.exchanges_in(step)) == step, pattern.back() == 'x');
  }
  EXPECT_EQ(pattern, "---xx--x--x");
}

TEST(Defaults, CombineWithOtherOptions) {
  for (const char* yaml : {"", "membership: {mode: elastic}", "synchronization: {mode: stale}",
                           "synchronization: {backup_workers: 1}",
                           "synchronization: {local_steps: 2, average_every: 2}", "outer: {momentum: 0.5}",
                           "overlap: delayed", "overlap: layerwise", "overlap: layerwise\nbucket_mib: auto"})
    for (const std::size_t peers : {3, 9}) {
      SCOPED_TRACE(fmt::format("{} peers, {}", peers, yaml));
      const RunConfig run = default_run(peers, yaml);
      EXPECT_EQ(to_yaml(parse_run_config(to_yaml(run), "test").value()), to_yaml(run));
      const auto outcome = must_simulate({.run = run});
      EXPECT_TRUE(outcome.good()) << describe(outcome);
    }
}

TEST(Defaults, BoundMemory) {
  // Damping or a delayed hop needs one copy of the model, and each reference half a copy. Six hops
  // have more buffers than four.
  for (const auto& [yaml, bytes_per_parameter] :
       {std::pair("overlap: none\ncompression: {codec: dither8}", 4u),
        {"overlap: none\ntopology: {family: matchings, reaches_all: true, peers: 64}", 17u},
        {"compression: {codec: dither8}", 4u},
        {"", 12u}}) {
    const RunConfig run = default_run(64, yaml);
    const auto topology = make_topology(run.topology).value();
    for (const auto& [size, buffers] :
         {std::pair<std::size_t, std::size_t>(16 << 20, 32 << 20), {1'200'000'000, 512 << 20}})
      EXPECT_LE(BufferPlan(run, *topology, Layout::flat(size)).estimate().value().total(),
                size * bytes_per_parameter + buffers);
  }
}

TEST(Defaults, SendFewLargeChunksThatAreAllInFlightOnSlowNetworks) {
  for (const std::size_t peers : {2, 5, 8, 64})
    for (const std::size_t size : {800'000ul, 25'000'000ul, 1'000'000'000ul, 8'000'000'000ul}) {
      SCOPED_TRACE(fmt::format("{} peers, {} parameters", peers, size));
      RunConfig run = default_run(peers, "");
      if (size > 25'000'000)
        run.network.bandwidth_delay = bandwidth_delay(run, std::chrono::milliseconds(20));
      const auto topology = make_topology(run.topology).value();
      const BufferPlan plan(run, *topology, Layout::flat(size));
      const std::size_t chunks = plan.chunks(0).size();
      const BufferLimits limits = plan.limits(size / chunks * 9 / 64);
      EXPECT_LE(chunks, size > 25'000'000 ? 16u : 3u);
      EXPECT_GE(limits.active_chunks, chunks);
      EXPECT_GE(limits.window, chunks);
    }
}

// In the Base-2 graph of 5 peers, some peers have no neighbour in some hops.
TEST(Hops, FullPeriodEqualsCompleteGraph) {
  for (RunConfig run :
       {small_run("d-psgd", "one-peer-exponential", 8, 4), small_run("d-psgd", "base", 5, 4)}) {
    run.mixing.options["hops"] = static_cast<double>(make_topology(run.topology).value()->period());
    expect_same_models(run, small_run("d-psgd", "complete", run.topology.peers, 4));
  }
}

TEST(Hops, AreIndependentOfChunks) {
  RunConfig run = default_run(12, "overlap: delayed");
  run.trainer.task.dimension = 600;  // payloads split only between blocks of 256 elements
  const auto whole = must_simulate({.run = run});
  run.buffer_mib = 256. / (1 << 20);
  const auto streamed = must_simulate({.run = run});
  EXPECT_GT(streamed.network.puts, whole.network.puts);
  EXPECT_TRUE(streamed.models == whole.models);
}

TEST(Hops, SurviveCrashInAnyHop) {
  using std::chrono::milliseconds;
  for (int crash_ms = 30; crash_ms < 42; ++crash_ms) {
    const char* const overlap = crash_ms < 36 ? "overlap: none" : "mixing: {blocking_hops: 1}";
    sim::SimulationSetup setup{.run =
                                   default_run(6, fmt::format("membership: {{mode: elastic}}\n{}", overlap))};
    setup.run.synchronization.exact_steps = 0;
    setup.run.trainer.steps = 120;  // the peer rejoins within the first 90
    setup.network.compute = setup.network.latency = {.base = milliseconds(1)};
    setup.faults.crashes = {{.peer = 2, .at = milliseconds(crash_ms), .restart_after = milliseconds(20)}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_EQ(outcome.view, 2u);
  }
}

// A step takes as long as its computation and its blocking hops, if the delayed ones fit into the next step.
TEST(Hops, OnlyBlockingOnesCostTime) {
  for (const auto& [yaml, blocking] : {std::pair("overlap: delayed", 0), {"", 1}, {"overlap: none", 2}}) {
    sim::SimulationSetup setup{.run =
                                   default_run(9, fmt::format("compression: {{codec: dither8}}\n{}", yaml))};
    setup.run.synchronization.exact_steps = 0;
    setup.run.trainer.steps = 20;
    setup.run.trainer.task.dimension = 20000;
    setup.network =
        sim::parse_network("{nic_bandwidth: 8 Gbit/s, emulated_model: {parameters: 100 M, compute: 300 ms}}",
                           "test")
            .value();
    EXPECT_NEAR(must_simulate(setup, sim::Checks::off).seconds / 20, 0.3 + 0.104 * blocking, 0.02) << yaml;
  }
}

TEST(Hops, RejectUnsupportedSettings) {
  for (const char* yaml :
       {"mixing: {blocking_hops: 2}", "mixing: {blocking_hops: 1}\nouter: {momentum: 0.5}"}) {
    const auto status = check_run(default_run(4, yaml));
    ASSERT_FALSE(status);
    EXPECT_NE(status.error().message.find("mixing.blocking_hops"), std::string::npos);
  }
  RunConfig stale = default_run(4, "mixing: {hops: 2}\nsynchronization: {mode: stale}"),
            other = default_run(4, "algorithm: sgp");
  other.mixing.options["hops"] = 2.0;
  for (const RunConfig& run : {stale, other}) {
    const auto status = check_run(run);
    ASSERT_FALSE(status);
    EXPECT_NE(status.error().message.find("mixing.hops"), std::string::npos);
  }
}

TEST(AdamW, MeasuredMultiplierIsIndependentOfBuckets) {
  RunConfig run = small_run("d-psgd", "complete", 2, 20);
  run.trainer.task.dimension = 5000;
  run.trainer.task.tensors = 3;
  run.trainer.optimizer = {.name = "adamw", .learning_rate = 0.01};
  const auto measured = must_simulate({.run = run}, sim::Checks::off).models;
  run.overlap = Overlap::layerwise;
  run.bucket_mib = 1e-3;
  EXPECT_TRUE(must_simulate({.run = run}, sim::Checks::off).models == measured);
  run.trainer.optimizer.lr_scale = 1;
  EXPECT_FALSE(must_simulate({.run = run}, sim::Checks::off).models == measured);
}

TEST(AdamW, MeasuredMultiplierIsIndependentOfTiming) {
  RunConfig run = small_run("d-psgd", "ring", 9, 20);
  run.trainer.optimizer = {.name = "adamw", .learning_rate = 0.01};
  sim::SimulationSetup setup{.run = run};
  const auto expected = must_simulate(setup).models;
  setup.network.latency = setup.network.compute = {.kind = sim::Delay::Kind::uniform,
                                                   .base = std::chrono::milliseconds(1),
                                                   .spread = std::chrono::milliseconds(60)};
  EXPECT_TRUE(must_simulate(setup).models == expected);
}

TEST(OptimizerState, AveragingMomentumReducesDisagreement) {
  RunConfig run = small_run("d-psgd", "ring", 6, 10);
  run.trainer.optimizer = {.learning_rate = 0.001, .momentum = 0.9};
  const auto disagreement = [&] {
    const auto models = must_simulate({.run = run}).models;
    return squared_distance(models[0], models[3]);
  };
  const double local = disagreement();
  run.mixing.optimizer_state_every = 1;
  EXPECT_LT(disagreement(), local / 10);
}

}  // namespace
}  // namespace gossamer::defaults_test
