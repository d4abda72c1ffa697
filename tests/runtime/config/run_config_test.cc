#include "runtime/config/run_config.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <filesystem>
#include <set>

#include "base/file.h"
#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"

namespace gossamer::run_config_test {
namespace {

constexpr std::string_view kSmall = "trainer: {task: quadratic}\n";

Overrides no_environment() { return {.environment = Environment{}}; }

RunConfig parsed(std::string_view text, const Overrides& overrides = no_environment()) {
  auto run = parse_run_config(text, "configs/ring.yaml", overrides);
  EXPECT_TRUE(run) << run.error().message;
  return run.value_or(RunConfig{});
}

std::string rejection(std::string_view text, const Overrides& overrides = no_environment()) {
  const auto run = parse_run_config(text, "run.yaml", overrides);
  if (run) return "no error";
  EXPECT_EQ(run.error().code, Errc::invalid_argument);
  return run.error().message;
}

TEST(RunConfig, ScriptsWaitLongerAtTheStartUnlessTheTimeoutIsSet) {
  const auto minutes = [](const char* text, const Environment& environment = {}) {
    const auto run =
        parse_run_config(text, "run", {.peers = 2, .environment = environment, .external_loop = true});
    return run.value().timeouts.rendezvous() / std::chrono::minutes(1);
  };
  EXPECT_EQ(minutes(""), 30);
  EXPECT_EQ(minutes("timeouts: {join: 60 s}"), 1);
  EXPECT_EQ(minutes("membership: {mode: elastic}"), 1);
  EXPECT_EQ(minutes("membership: {mode: elastic}", {{kInvitedVariable, "1"}}), 30);
}

TEST(RunConfig, OnlyAnInvitedElasticJobHasSpareRanks) {
  using Counts = std::pair<std::size_t, std::size_t>;  // regular ranks, and all
  const auto ranks = [](const char* text, const Environment& environment = {{kInvitedVariable, "1"}}) {
    const RunConfig run =
        parse_run_config(text, "run", {.peers = 3, .environment = environment, .external_loop = true})
            .value();
    return Counts(run.topology.regular_peers(), run.topology.peers);
  };
  EXPECT_EQ(ranks("membership: {mode: elastic}"), Counts(3, 6));
  EXPECT_EQ(ranks("membership: {mode: elastic, max_peers: 4}"), Counts(3, 4));
  EXPECT_EQ(ranks("membership: {mode: elastic, max_peers: 0}"), Counts(3, 3));
  EXPECT_EQ(ranks("membership: {mode: elastic}\ntopology: {family: ring}"), Counts(3, 3));
  EXPECT_EQ(ranks(""), Counts(3, 3));
  EXPECT_EQ(ranks("membership: {mode: elastic}", {}), Counts(3, 3));
  EXPECT_EQ(ranks("membership: {mode: elastic, max_peers: 4}", {}), Counts(4, 4));
  EXPECT_EQ(ranks("membership: {mode: elastic}\nbalance: auto"), Counts(3, 6));
  EXPECT_EQ(ranks("membership: {mode: elastic}\nbalance: [4, 2, 1]"), Counts(3, 3));
}

TEST(RunConfig, SpareRanksGetNoFixedShare) {
  const auto load = [](const std::string& balance) {
    const Overrides invited{
        .peers = 2, .environment = Environment{{kInvitedVariable, "1"}}, .external_loop = true};
    return parse_run_config("membership: {mode: elastic, max_peers: 4}\nbalance: " + balance, "run", invited)
        .value();
  };
  EXPECT_TRUE(find_conflict(load("[3, 1, 2, 2]")));
  const RunConfig replay = load("[[0, [6, 2]]]");
  EXPECT_FALSE(find_conflict(replay));
  EXPECT_EQ(replay.balance.replayed.front().counts, (std::vector<std::uint32_t>{6, 2, 0, 0}));
  EXPECT_FALSE(find_conflict(load("[[0, [6, 2, 0, 0, 0, 0]]]")));
  EXPECT_TRUE(find_conflict(load("[[0, [6, 2, 0, 0, 0, 4]]]")));
  EXPECT_TRUE(find_conflict(load("[[0, [4]]]")));
}

TEST(RunConfig, ParsesAllSections) {
  const RunConfig run = parsed(R"(
algorithm: choco-sgd
topology: {family: one-peer-hypercube, peers: 8}
synchronization: {mode: sync, local_steps: 3}
compression: {codec: qsgd, bits: 8, scope: model}
mixing: {step_size: 0.25}
overlap: delayed
trainer:
  task: mlp
  hidden: [128, 64]
  data: {format: idx, images: a.gz, labels: /b.gz, test_fraction: 0.25}
  partition: {scheme: dirichlet, alpha: 0.1}
  optimizer: {name: sgd, learning_rate: 0.2, momentum: 0.9}
  batch_size: 16
  epochs: 7
transport: {backend: ucx, interface: eth0}
timeouts: {join: 5 s, heartbeat: 2500 ms, heartbeat_interval: 500 ms}
report: {interval_steps: 25, save_models: false}
seed: 18446744073709551615
)");
  EXPECT_EQ(run.name, "ring");
  EXPECT_EQ(run.algorithm, "choco-sgd");
  EXPECT_EQ(run.topology.peers, 8u);
  ASSERT_EQ(run.topology.schedule.size(), 1u);
  EXPECT_EQ(run.topology.schedule[0].family, "one-peer-hypercube");
  EXPECT_EQ(run.synchronization.local_steps, 3u);
  EXPECT_EQ(run.compression.codec, CodecId::qsgd);
  EXPECT_EQ(run.compression.levels, 127u);
  EXPECT_EQ(run.compression.scope, Scope::model);
  EXPECT_EQ(run.mixing.options.at("step_size"), AlgorithmSetting(0.25));
  EXPECT_EQ(run.overlap, Overlap::delayed);
  EXPECT_EQ(run.trainer.task.hidden, (std::vector<std::size_t>{128, 64}));
  EXPECT_EQ(run.trainer.data.images, (std::filesystem::current_path() / "configs/a.gz").string())
      << "relative to the config file";
  EXPECT_EQ(run.trainer.data.labels, "/b.gz");
  EXPECT_EQ(run.trainer.data.test_fraction, 0.25);
  EXPECT_EQ(run.trainer.partition.alpha, 0.1);
  EXPECT_EQ(run.trainer.optimizer.momentum, 0.9);
  EXPECT_EQ(run.trainer.batch_size, 16u);
  EXPECT_EQ(run.trainer.epochs, 7);
  EXPECT_EQ(run.transport.interface, "eth0");
  EXPECT_EQ(run.timeouts.heartbeat, std::chrono::milliseconds(2500));
  EXPECT_EQ(run.report.interval_steps, 25u);
  EXPECT_FALSE(run.report.save_models);
  EXPECT_TRUE(run.seeds == Seeds(18446744073709551615u));
}

TEST(RunConfig, IndividualSeedsOverrideGlobalSeed) {
  EXPECT_TRUE(parsed(kSmall).seeds == Seeds(1));
  EXPECT_TRUE(parsed("seed: 7\n" + std::string(kSmall)).seeds == Seeds(7));
  Seeds expected(7);
  expected.batches = 8;
  expected.exchange = 9;
  EXPECT_TRUE(parsed("seed: 7\nseeds: {batches: 8, exchange: 9}\n" + std::string(kSmall)).seeds == expected);
}

TEST(RunConfig, DefaultsToSimplestGraphWithoutPreset) {
  for (const auto& [shape, family] :
       {std::pair{Shape::any, "ring"}, {Shape::tree, "binary-tree"}, {Shape::star, "star"}}) {
    RunConfig run;
    apply_preset({.name = "no such preset", .shape = shape, .asynchronous = true}, run);
    EXPECT_EQ(run.topology.schedule.front().family, family);
    EXPECT_EQ(run.synchronization.mode, Synchronization::async);
  }
}

TEST(RunConfig, EveryPresetIsValid) {
  for (const Algorithm& algorithm : algorithms()) {
    const RunConfig run = parsed("algorithm: " + std::string(algorithm.name) + "\n" + std::string(kSmall));
    EXPECT_EQ(run.algorithm, algorithm.name);
    EXPECT_GE(run.topology.peers, 2u);
    const auto fits = check_run(run);
    EXPECT_TRUE(fits) << algorithm.name << ": " << fits.error().message;
  }
  const RunConfig choco = parsed("algorithm: choco-sgd\n" + std::string(kSmall));
  EXPECT_EQ(choco.compression.codec, CodecId::qsgd);
  EXPECT_EQ(choco.compression.levels, 7u);
  EXPECT_EQ(parsed("algorithm: d-psgd\n" + std::string(kSmall)).compression.codec, CodecId::none);
}

TEST(RunConfig, DerivesStepSizeFromCodec) {
  const auto step = [](std::string_view algorithm, std::string_view more) {
    const RunConfig run = parsed(fmt::format("algorithm: {}\n{}\n{}", algorithm, more, kSmall));
    const Layout layout = Layout::flat(10'000);
    return find_algorithm(algorithm)
        ->find_option("step_size")
        ->number(mixer_setup(run, 0, *make_topology(run.topology).value(),
                             *make_compressor(run.compression).value(), layout));
  };
  EXPECT_EQ(step("choco-sgd", "mixing: {step_size: 0.3}"), 0.3);
  EXPECT_EQ(step("choco-sgd", "compression: {codec: none}"), 1) << "a lossless codec gives D-PSGD";
  EXPECT_EQ(step("power-gossip", ""), 1);
  EXPECT_GT(step("choco-sgd", "mixing: {step_size: auto}"), 0.7) << "4 bits";
  EXPECT_NEAR(step("choco-sgd", "compression: {codec: top-k, ratio: 0.01}"), 0.063, 0.001);
  EXPECT_NEAR(step("choco-sgd", "compression: {codec: random-k, ratio: 0.01}"), 0.01, 0.001);
  EXPECT_LT(step("deep-squeeze", "compression: {codec: top-k, ratio: 0.01}"), 0.03);
  // With this codec, the replicas diverge for every step size.
  const auto fits = check_run(
      parsed("algorithm: choco-sgd\ncompression: {codec: random-k, unbiased: true}\n" + std::string(kSmall)));
  ASSERT_FALSE(fits);
  EXPECT_NE(fits.error().message.find("set `compression.unbiased: false`"), std::string::npos)
      << fits.error().message;
}

// If the preset's lazy weights were applied, the error would mention a setting that the user never made.
TEST(RunConfig, PresetWeightsSkipFamiliesWithOwnWeights) {
  const RunConfig changing =
      parsed("algorithm: d2\ntopology: {family: one-peer-hypercube, peers: 8}\n" + std::string(kSmall));
  EXPECT_EQ(changing.topology.weights, WeightRule::standard);
  const auto fits = check_run(changing);
  ASSERT_FALSE(fits);
  EXPECT_NE(fits.error().message.find("use a static graph"), std::string::npos) << fits.error().message;
  EXPECT_EQ(
      parsed("algorithm: d2\ntopology: {family: torus, peers: 16}\n" + std::string(kSmall)).topology.weights,
      WeightRule::lazy);
}

TEST(RunConfig, FileOverridesPreset) {
  const RunConfig run =
      parsed("algorithm: choco-sgd\ncompression: {codec: top-k, ratio: 0.05}\ntopology: {peers: 6}\n" +
             std::string(kSmall));
  EXPECT_EQ(run.compression.codec, CodecId::top_k);
  EXPECT_EQ(run.compression.ratio, 0.05);
  EXPECT_EQ(run.compression.levels, 7u) << "unset keys keep the preset's value";
  EXPECT_EQ(run.topology.schedule[0].family, "ring");
  EXPECT_EQ(run.topology.peers, 6u);
}

TEST(RunConfig, AppliesPrecedence) {
  const std::string preset = "algorithm: choco-sgd\n" + std::string(kSmall);
  const std::string file = preset + "compression: {codec: sign}\n";
  Overrides overrides{.environment = Environment{{"HOME", "/"}, {"GOSSAMER_LOG", "debug"}}};
  const auto codec = [&](const std::string& text) { return parsed(text, overrides).compression.codec; };
  EXPECT_EQ(RunConfig{}.compression.codec, CodecId::none) << "default";
  EXPECT_EQ(codec(preset), CodecId::qsgd) << "preset";
  EXPECT_EQ(codec(file), CodecId::sign) << "file";
  (*overrides.environment)["GOSSAMER_COMPRESSION_CODEC"] = "fp16";
  EXPECT_EQ(codec(file), CodecId::fp16) << "environment";
  overrides.sets = {{"compression.codec", "int8"}};
  EXPECT_EQ(codec(file), CodecId::int8) << "flag";
  overrides.peers = 5;
  EXPECT_EQ(parsed(file, overrides).topology.peers, 5u);
  overrides = no_environment();
  overrides.sets = {{"algorithm", "d-psgd"}};
  EXPECT_EQ(codec(preset), CodecId::none) << "the preset follows the overridden algorithm";
}

TEST(RunConfig, CodecOverrideDropsOldCodecOptions) {
  Overrides overrides = no_environment();
  const std::string file = "compression: {codec: qsgd, bits: 2}\n" + std::string(kSmall);
  overrides.sets = {{"compression.codec", "top-k"}, {"compression.ratio", "0.5"}};
  EXPECT_EQ(parsed(file, overrides).compression.ratio, 0.5);
  overrides.sets = {{"compression.codec", "top-k"}, {"compression.bits", "2"}};
  EXPECT_EQ(rejection(file, overrides),
            "--set compression.bits=2: compression.bits: does not apply to codec: top-k; remove it, or set "
            "codec: qsgd");
}

TEST(RunConfig, AlgorithmOverrideDropsOldAlgorithmOptions) {
  const std::string written = to_yaml(parsed(
      "algorithm: choco-sgd\ntopology: {family: star}\nmixing: {step_size: 0.5}\n" + std::string(kSmall)));
  const RunConfig run =
      parsed(written, {.sets = {{"algorithm", "all-reduce"}}, .environment = Environment{}});
  EXPECT_TRUE(run.mixing.options.empty());
  EXPECT_EQ(run.topology.schedule.front().family, "complete");
  for (const char* unused : {"mixing.step_size", "the graph of the topology"})
    EXPECT_NE(run.unused_warning.find(unused), std::string::npos) << run.unused_warning;
  EXPECT_EQ(parsed(written).unused_warning, "");
}

TEST(RunConfig, OneFileServesRealAndSimulatedRuns) {
  const std::string file = "transport: {backend: ucx}\nseeds: {network: 7}\n" + std::string(kSmall);
  Overrides real = no_environment(), simulated{.environment = Environment{}, .simulated = true};
  EXPECT_NE(parsed(file, real).unused_warning.find(": seeds.network;"), std::string::npos);
  EXPECT_NE(parsed(file, simulated).unused_warning.find(": transport.backend;"), std::string::npos);
  EXPECT_EQ(parsed(to_yaml(parsed(file, simulated)), simulated).seeds.network, 7u);

  real.sets = {{"seeds.network", "2"}};
  EXPECT_EQ(rejection(file, real),
            "--set seeds.network=2: seeds.network: applies only in simulations; remove it");
  simulated.sets = {{"control.port", "7000"}};
  EXPECT_EQ(rejection(file, simulated),
            "--set control.port=7000: control.port: applies only in real runs; remove it");
}

TEST(RunConfig, ExternalLoopRejectsKeysOfBuiltInTrainer) {
  const Overrides external{.environment = Environment{}, .external_loop = true};
  for (const char* yaml : {"trainer: {steps: 3}", "trainer: {hidden: [3]}", "seeds: {batches: 2}",
                           "report: {evaluate_every_epochs: 2}"})
    EXPECT_TRUE(rejection(yaml, external).ends_with("applies only with the built-in trainer; remove it"))
        << yaml;
  const std::string written = to_yaml(parsed("algorithm: choco-sgd", external));
  EXPECT_EQ(written.find("trainer"), std::string::npos) << written;
  EXPECT_EQ(to_yaml(parsed(written, external)), written);
}

TEST(RunConfig, HigherLayerSetsRunLength) {
  Overrides overrides = no_environment();
  overrides.sets = {{"trainer.epochs", "3"}};
  EXPECT_EQ(parsed("trainer: {task: quadratic, steps: 600}\n", overrides).trainer.steps, 0u);
  // A saved run.yaml contains steps, epochs and time.
  const std::string written = to_yaml(parsed("trainer: {task: quadratic, epochs: 2}\n", no_environment()));
  EXPECT_EQ(parsed(written, overrides).trainer.epochs, 3);
  EXPECT_EQ(rejection("trainer: {task: quadratic, steps: 600, epochs: 3}\n", no_environment()),
            "run.yaml:1:48: trainer.epochs: does not apply to steps: 600; remove it, or set steps: 0");
}

TEST(RunConfig, GraphOverrideReplacesGraph) {
  Overrides overrides = no_environment();
  const std::string written = to_yaml(parsed("trainer: {task: quadratic, steps: 6}\n", overrides));
  overrides.sets = {{"topology", "complete"}};
  EXPECT_NE(to_yaml(parsed(written, overrides)).find("family: complete"), std::string::npos);
}

TEST(RunConfig, AcceptsShorthandVariable) {
  const Overrides overrides{.environment = Environment{{"GOSSAMER_COMPRESSION", "sign"}}};
  const RunConfig run = parsed("algorithm: choco-sgd\ntrainer: {task: quadratic, steps: 6}\n", overrides);
  EXPECT_EQ(run.compression.codec, CodecId::sign);
}

TEST(RunConfig, ValidatesVariables) {
  Overrides overrides{.environment = Environment{{"GOSSAMER_TRAINER_EPOCHS", "-3"}}};
  EXPECT_EQ(rejection(kSmall, overrides),
            "environment variable GOSSAMER_TRAINER_EPOCHS=-3: trainer.epochs: -3 is out of range; it must be "
            "greater than 0");
}

TEST(RunConfig, WarnsOnlyAboutLikelyTypos) {
  Environment environment;
  for (const std::string_view variable : kReservedVariables) environment[std::string(variable)] = "x";
  environment["GOSSAMER_HOME"] = "/opt/gossamer";
  environment["PATH"] = "/bin";
  EXPECT_EQ(misspelled_variables(environment), std::vector<std::string>());
  environment["GOSSAMER_TRAINER_EPOCH"] = "3";
  environment["GOSSAMER_TRAINER_LEARNING_RATE"] = "3";
  environment["GOSSAMER_SEDE"] = "3";
  EXPECT_EQ(misspelled_variables(environment),
            (std::vector<std::string>{"ignoring environment variable GOSSAMER_SEDE, which matches no config "
                                      "key; did you mean `GOSSAMER_SEED`?",
                                      "ignoring environment variable GOSSAMER_TRAINER_EPOCH, which matches "
                                      "no config key; did you mean `GOSSAMER_TRAINER_EPOCHS`?",
                                      "ignoring environment variable GOSSAMER_TRAINER_LEARNING_RATE, which "
                                      "matches no config key; `gossamer keys` lists the keys"}));
  EXPECT_EQ(rejection(kSmall, {.environment = environment}), "no error");
}

TEST(RunConfig, VariableNamesAreUnique) {
  std::set<std::string> variables(std::begin(kReservedVariables), std::end(kReservedVariables));
  const auto keys = environment_keys();
  EXPECT_GT(keys.size(), 50u);
  for (const std::string& key : keys) EXPECT_TRUE(variables.insert(env_var_name(key)).second) << key;
  EXPECT_EQ(env_var_name("trainer.batch_size"), "GOSSAMER_TRAINER_BATCH_SIZE");
}

struct Bad {
  const char* text;
  const char* message;
};

class BadRunConfig : public testing::TestWithParam<Bad> {};

TEST_P(BadRunConfig, IsRejected) {
  std::string expected = GetParam().message;
  if (const auto at = expected.find("{algorithms}"); at != std::string::npos) {
    std::string names;
    for (const Algorithm& algorithm : algorithms())
      names += (names.empty() ? "" : ", ") + std::string(algorithm.name);
    expected.replace(at, std::string("{algorithms}").size(), names + ", custom, auto");
  }
  EXPECT_EQ(rejection(std::string(GetParam().text) + "\n"), expected);
}

#define QUADRATIC "trainer: {task: quadratic}\n"
INSTANTIATE_TEST_SUITE_P(
    All, BadRunConfig,
    testing::Values(
        Bad{"trainer: {task: quadratic, data: {format: csv, file: a}}",
            "run.yaml:1:43: trainer.data.format: does not apply to trainer.task: quadratic; remove it, or "
            "set "
            "trainer.task: linear, logistic or mlp"},
        Bad{QUADRATIC "algoritm: d-psgd", "run.yaml:2:1: algoritm: unknown key; did you mean `algorithm`?"},
        Bad{"trainer: {task: quadratic, epocs: 3}",
            "run.yaml:1:28: trainer.epocs: unknown key; did you mean `epochs`?"},
        Bad{QUADRATIC "algorithm: d-pgsd",
            "run.yaml:2:12: algorithm: unknown value `d-pgsd`; did you mean `d-psgd`? choose one of: "
            "{algorithms}"},
        Bad{QUADRATIC "compression: {codec: top-k, ratio: 0}",
            "run.yaml:2:36: compression.ratio: 0 is out of range; it must be in (0, 1]"},
        Bad{QUADRATIC "compression: {codec: qsgd, bits: 17}",
            "run.yaml:2:34: compression.bits: 17 is out of range; it must be in [2, 8]"},
        Bad{QUADRATIC "compression: {codec: qsgd, bits: 5}",
            "run.yaml:2:34: compression.bits: must be 2, 4 or 8"},
        Bad{QUADRATIC "compression: {codec: int8, scales: single}",
            "run.yaml:2:36: compression.scales: does not apply to codec: int8; remove it, or set codec: "
            "qsgd or sign"},
        Bad{QUADRATIC "compression: {codec: sign, norm: two}",
            "run.yaml:2:34: compression.norm: does not apply to codec: sign; remove it, or set codec: qsgd"},
        Bad{QUADRATIC "compression: {codec: top-k, bits: 4}",
            "run.yaml:2:35: compression.bits: does not apply to codec: top-k; remove it, or set codec: "
            "qsgd"},
        Bad{QUADRATIC "synchronization: {local_steps: 0}",
            "run.yaml:2:32: synchronization.local_steps: 0 is out of range; it must be in [1, 1000000]"},
        Bad{QUADRATIC "synchronization: {max_skips: 2}",
            "run.yaml:2:30: synchronization.max_skips: does not apply to mode: sync, only to async; remove "
            "it"},
        Bad{QUADRATIC "synchronization: {mode: async, max_skips: 0}",
            "run.yaml:2:43: synchronization.max_skips: 0 is out of range; it must be in [1, 1000000]"},
        Bad{QUADRATIC "synchronization: {stale: 2}",
            "run.yaml:2:26: synchronization.stale: does not apply to mode: sync; remove it, or set mode: "
            "stale"},
        Bad{QUADRATIC "mixing: {clip: 2}",
            "run.yaml:2:16: mixing.clip: does not apply to algorithm: one-bit-gossip; remove it, or set "
            "algorithm: clipped-gossip"},
        Bad{QUADRATIC "outer: {warmup: 5}",
            "run.yaml:2:17: outer.warmup: applies only with `outer.momentum`; remove it"},
        Bad{QUADRATIC "mixing: {step_size: 0.5}\nalgorithm: diloco",
            "run.yaml:2:21: mixing.step_size: applies only to diloco with fp8, int8 or int4 on a graph that "
            "is "
            "not complete; remove it"},
        Bad{QUADRATIC "topology: {family: star}\nalgorithm: all-reduce",
            "run.yaml:2:20: topology.family: does not apply to algorithm: all-reduce, which averages over "
            "all peers without a graph; remove it, or set algorithm: d-psgd"},
        Bad{"algorithm: d-psgd",
            "run.yaml:1:1: trainer: required key is missing; describe the model and data there, or train "
            "with your own program: gossamer run FILE -- PROGRAM"},
        Bad{QUADRATIC "mixing: {step_size: 1.5}\nalgorithm: choco-sgd",
            "run.yaml:2:21: mixing.step_size: 1.5 is out of range; it must be in (0, 1]"},
        Bad{QUADRATIC "overlap: delay",
            "run.yaml:2:10: overlap: unknown value `delay`; did you mean `delayed`? choose one of: none, "
            "delayed, "
            "layerwise, backward"},
        Bad{QUADRATIC "bucket_mib: 4",
            "run.yaml:2:13: bucket_mib: does not apply to overlap: delayed; remove it, or set overlap: "
            "layerwise"},
        Bad{QUADRATIC "timeouts: {heartbeat_interval: 10 s, heartbeat: 11 s}",
            "run.yaml:2:49: timeouts.heartbeat: the heartbeat interval (10 s) is too long for the timeout "
            "(11 s); set timeouts.heartbeat to at least 3 times timeouts.heartbeat_interval"},
        Bad{QUADRATIC "name: a/b",
            "run.yaml:2:7: name: is used as a directory name, so it must not be empty or contain /"},
        Bad{QUADRATIC "transport: {backend: ucx, provider: tcp}",
            "run.yaml:2:37: transport.provider: does not apply to backend: ucx; remove it, or set backend: "
            "libfabric or auto"},
        Bad{QUADRATIC "transport: {backend: tcp, ucx_tls: tcp}",
            "run.yaml:2:36: transport.ucx_tls: does not apply to backend: tcp; remove it, or set "
            "backend: ucx or auto"},
        Bad{"trainer: {task: mlp}", "run.yaml:1:10: trainer.data.format: required key is missing"},
        Bad{"trainer: {task: mlp, data: {format: idx, images: a}}",
            "run.yaml:1:28: trainer.data.labels: required key is missing"},
        Bad{"trainer: {task: mlp, data: {format: csv, file: a, images: b}}",
            "run.yaml:1:59: trainer.data.images: does not apply to format: csv, only to idx; remove it"},
        Bad{"trainer: {task: quadratic, hidden: [3]}",
            "run.yaml:1:36: trainer.hidden: does not apply to task: quadratic, only to mlp; remove it"},
        Bad{"trainer: {task: quadratic, optimizer: {name: adamw, momentum: 0.9}}",
            "run.yaml:1:63: trainer.optimizer.momentum: does not apply to name: adamw; remove it, or set "
            "name: sgd"},
        Bad{"trainer: {task: quadratic, optimizer: {nesterov: true}}",
            "run.yaml:1:39: trainer.optimizer: nesterov requires momentum; set momentum (for example, 0.9) "
            "or disable nesterov"},
        Bad{"trainer: {task: quadratic, schedule: {kind: step, milestones: [3, 2]}}",
            "run.yaml:1:38: trainer.schedule: milestone 2 is 2; milestones must be positive and strictly "
            "increasing"},
        Bad{"trainer: {task: quadratic, batch_size: 0}",
            "run.yaml:1:40: trainer.batch_size: 0 is out of range; it must be in [1, 1000000000]"},
        Bad{"trainer: {task: quadratic", "run.yaml:2:1: invalid YAML: end of map flow not found"},
        Bad{QUADRATIC "seed: -1", "run.yaml:2:7: seed: -1 is out of range; it must be at least 0"},
        Bad{"- a", "run.yaml:1:1: got a list, expected a mapping such as {key: value}"},
        Bad{QUADRATIC "topology: ring",
            "run.yaml:2:11: topology: got a single value, expected a mapping such as {key: value}"}));

TEST(RunConfig, RejectsMisspelledFamily) {
  const std::string message = rejection("topology: {family: rng, peers: 4}\n" + std::string(kSmall));
  EXPECT_EQ(message.rfind("run.yaml:1:", 0), 0u) << message;
  EXPECT_NE(message.find("ring"), std::string::npos) << message;
}

TEST(RunConfig, ReportsMissingFiles) {
  std::string directory = (std::filesystem::temp_directory_path() / "gossamer-run-XXXXXX").string();
  ASSERT_NE(::mkdtemp(directory.data()), nullptr);
  const std::string path = directory + "/run.yaml";
  const std::string text = "trainer:\n  data: {format: csv, file: x.csv}\n";
  ASSERT_TRUE(write_file_atomically(path, std::string_view(text)));
  const auto missing = load_run_config(path, no_environment());
  ASSERT_FALSE(missing);
  EXPECT_EQ(missing.error().message.rfind(
                path + ":2:29: trainer.data.file: file not found: " + directory + "/x.csv", 0),
            0u)
      << missing.error().message;
  std::filesystem::create_directory(directory + "/data");
  ASSERT_TRUE(write_file_atomically(directory + "/data/x.csv", std::string_view("1,2\n")));
  const auto found =
      load_run_config(path, {.environment = Environment{{"GOSSAMER_DATA", directory + "/data"}}});
  ASSERT_TRUE(found) << found.error().message;
  EXPECT_EQ(found->trainer.data.file, directory + "/data/x.csv");
  const auto none = load_run_config(directory + "/none.yaml", no_environment());
  ASSERT_FALSE(none);
  EXPECT_EQ(none.error().code, Errc::not_found);
  std::filesystem::remove_all(directory);
}

}  // namespace
}  // namespace gossamer::run_config_test
