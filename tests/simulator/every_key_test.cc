// Every config key is either rejected or has an effect.
//
// The test takes the keys from the parser and sets each of them in a range of small simulated runs. It fails
// for a key that is in neither table below, and for one that a run accepts without changing.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <optional>
#include <set>

#include "base/file.h"
#include "base/random.h"
#include "runtime/config/check_run.h"
#include "tests/simulator/runs.h"
#include "topologies/family.h"

namespace gossamer::every_key_test {
namespace {

using Sets = std::vector<std::pair<std::string, std::string>>;

// Values to try for the keys that affect training. A run must differ from one with another of these values,
// or from one without the key. Options of algorithms and graph families get values from their declarations.
const std::map<std::string, std::vector<std::string>> kValues = {
    {"algorithm", {"d-psgd", "sgp", "choco-sgd"}},
    {"preset", {"tuned"}},
    {"exact_steps", {"3"}},
    {"exact_dtype", {"bf16"}},
    {"topology.order", {"[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 0]"}},
    {"balance", {"[3, 1, 1, 1]"}},
    {"seed", {"2"}},
    {"overlap", {"delayed", "layerwise"}},
    {"bucket_mib", {"1e-6"}},
    {"buffer_mib", {"1e-3"}},
    {"priority_scheduling", {"true"}},
    {"seeds.split", {"2"}},
    {"seeds.partition", {"2"}},
    {"seeds.model", {"2"}},
    {"seeds.batches", {"2"}},
    {"seeds.exchange", {"2"}},
    {"seeds.network", {"2"}},
    {"topology.family", {"star", "path"}},
    {"topology.peers", {"2", "8"}},
    {"topology.weights", {"lazy", "metropolis"}},
    {"topology.seed", {"2"}},
    {"topology.matcha", {"0.5"}},
    {"synchronization.mode", {"stale", "sync"}},
    {"synchronization.stale", {"3"}},
    {"synchronization.max_skips", {"1"}},
    {"synchronization.backup_workers", {"1", "0"}},
    {"synchronization.max_lag", {"1"}},
    {"synchronization.local_steps", {"3"}},
    {"synchronization.fragments", {"2"}},
    {"synchronization.mixing_steps", {"2"}},
    {"synchronization.local_sgd_start_step", {"3"}},
    {"synchronization.average_every", {"2"}},
    {"compression.codec", {"bf16", "fp16"}},
    {"compression.scope", {"model"}},
    {"compression.ratio", {"0.5"}},
    {"compression.warmup", {"4"}},
    {"compression.threshold", {"0.05"}},
    {"compression.values", {"bf16"}},
    {"compression.rank", {"1", "3"}},
    {"compression.bits", {"2"}},
    {"compression.norm", {"two"}},
    {"compression.scales", {"single"}},
    {"compression.unbiased", {"true", "false"}},
    {"mixing.order", {"combine-then-adapt"}},
    {"mixing.blocking_hops", {"1"}},
    {"mixing.lookahead", {"false"}},
    {"mixing.optimizer_state_every", {"2"}},
    {"outer.lr", {"0.5"}},
    {"outer.momentum", {"0.3"}},
    {"outer.nesterov", {"true", "false"}},
    {"outer.warmup", {"5"}},
    {"outer.pull", {"0.5"}},
    {"trainer.task", {"quadratic", "logistic", "mlp"}},
    {"trainer.hidden", {"[3]"}},
    {"trainer.dimension", {"9"}},
    {"trainer.tensors", {"4"}},
    {"trainer.condition", {"2"}},
    {"trainer.heterogeneity", {"0.5"}},
    {"trainer.noise", {"0.5"}},
    {"trainer.batch_size", {"3"}},
    {"trainer.gradient_accumulation_steps", {"2"}},
    {"trainer.steps", {"5"}},
    {"trainer.time", {"30 ms"}},
    {"trainer.epochs", {"0.5"}},
    {"trainer.adapt_every", {"2"}},
    {"trainer.min_step_time", {"1 s"}},
    {"trainer.data.test_fraction", {"0.5"}},
    {"trainer.data.validation_fraction", {"0.3"}},
    {"trainer.data.scale", {"0.01"}},
    {"trainer.partition.scheme", {"by-label", "iid"}},
    {"trainer.partition.alpha", {"50"}},
    {"trainer.partition.shards", {"1"}},
    {"trainer.optimizer.name", {"adamw", "sgd"}},
    {"trainer.optimizer.learning_rate", {"0.01"}},
    {"trainer.optimizer.weight_decay", {"0.1"}},
    {"trainer.optimizer.decay_vectors", {"false"}},
    {"trainer.optimizer.betas", {"[0.5, 0.9]"}},
    {"trainer.optimizer.epsilon", {"0.01"}},
    {"trainer.optimizer.clip", {"0.01"}},
    {"trainer.optimizer.momentum", {"0.3"}},
    {"trainer.optimizer.nesterov", {"true"}},
    {"lr_scale", {"2"}},
    {"trainer.schedule.kind", {"cosine", "linear", "constant"}},
    {"trainer.schedule.milestones", {"[0.1]"}},
    {"trainer.schedule.factor", {"0.5"}},
    {"trainer.schedule.warmup_epochs", {"0.5"}},
    {"trainer.schedule.warmup_steps", {"3"}},
    {"trainer.straggler.peer", {"2"}},
    {"trainer.straggler.factor", {"3"}},
};

// Keys that concern real hosts, with a valid value. A simulation must reject them.
const Sets kRealOnly = {{"trainer.device", "cuda"},
                        {"trainer.start_from", "other"},

                        {"transport.backend", "tcp"},
                        {"transport.interface", "lo"},
                        {"transport.ucx_tls", "tcp"},
                        {"transport.provider", "tcp"},
                        {"transport.gpu_memory", "staged"},
                        {"control.interface", "lo"},
                        {"control.port", "7000"},
                        {"control.advertise", "host"},
                        {"membership.restarts", "1"},
                        {"membership.restart_after", "1 s"},
                        {"checkpoint.every", "5 steps"},
                        {"checkpoint.keep", "3"},
                        {"report.watch", "off"}};

// Keys whose effect a fault-free simulation cannot show, by the file in tests/ that covers them.
const std::map<std::string, std::set<std::string>> kTestedElsewhere = {
    {"cli/topology_file_test.py", {"topology.allow_disconnected", "control.port"}},
    {"cluster/real_launchers_test.py", {"control.interface", "transport.interface"}},
    {"cuda/worker_test.cc", {"outer.offload", "transport.gpu_memory"}},
    {"e2e/accuracy_test.cc", {"report.evaluate_every_epochs"}},
    {"e2e/any_command_test.cc", {"timeouts.stop", "membership.restarts", "membership.restart_after"}},
    {"e2e/device_training_test.cc", {"trainer.device"}},
    {"e2e/elastic_test.cc",
     {"membership.mode", "timeouts.rejoin", "trainer.data.test_images", "trainer.data.test_labels"}},
    {"e2e/output_files_test.cc", {"report.interval_steps"}},
    {"e2e/reproducibility_test.cc", {"transport.backend", "transport.provider", "transport.ucx_tls"}},
    {"e2e/resume_test.cc", {"checkpoint.every", "trainer.start_from"}},
    {"runtime/monitoring/dashboard/live_run_test.cc", {"name"}},
    {"runtime/monitoring/dashboard/watch_test.py", {"report.watch"}},
    {"python/diagnostics/refusals_test.py", {"strict_checks"}},
    {"python/faults/containment_test.py", {"max_weight_growth"}},
    {"python/jobs/launchers_test.py", {"timeouts.heartbeat", "timeouts.heartbeat_interval"}},
    {"python/checkpoints/job_test.py", {"checkpoint.accept_changed_job"}},
    {"python/checkpoints/loop_test.py", {"checkpoint.keep"}},
    {"python/faults/membership_test.py",
     {"membership.min_peers", "membership.max_peers", "membership.last_call", "membership.force_restart",
      "timeouts.hang"}},
    {"python/jobs/numpy_session_test.py", {"report.save_models"}},
    {"runtime/config/base_test.cc", {"base"}},
    {"runtime/control/net/network_test.cc", {"control.advertise"}},
    {"runtime/session/memory_test.cc", {"check_memory"}},
    {"runtime/session/session_test.cc", {"timeouts.join", "timeouts.stall"}},
    {"topologies/file_test.cc",
     {"topology.file", "topology.name", "topology.edges", "topology.graph", "topology.schedule"}},
    {"trainer/data_test.cc",
     {"trainer.data.header", "trainer.data.format", "trainer.data.images", "trainer.data.labels",
      "trainer.data.file", "trainer.data.test_file", "trainer.data.regression", "trainer.data.label_column",
      "trainer.data.separator", "trainer.data.features"}},
};

// Keys that are tried only in contexts that name them. The exchange seed otherwise affects only the sketches
// that estimate the consensus distance, and a precise quantizer is unbiased anyway. Four matchings
// reach all of 16 peers in any case.
const std::set<std::string> kOnlyWhereNamed = {"seeds.exchange", "compression.unbiased",
                                               "topology.reaches_all"};

// Returns values for a key that an algorithm or a graph family declares.
std::vector<std::string> declared_values(const std::string& key) {
  for (const Algorithm& algorithm : algorithms())
    for (const AlgorithmOption& option : algorithm.options) {
      if (key != fmt::format("mixing.{}", option.name)) continue;
      if (option.type == AlgorithmOption::Type::flag) return {"true"};
      if (option.type == AlgorithmOption::Type::choice) return {option.choices.begin(), option.choices.end()};
      if (option.type == AlgorithmOption::Type::integer) return {yaml_number(option.default_value + 1)};
      return {"0.02", "0.9", "8"};
    }
  for (const Family& family : families())
    for (const FamilyOption& option : family.options) {
      if (key != fmt::format("topology.{}", option.key)) continue;
      if (option.kind == FamilyOption::Kind::flag) return {"true", "false"};
      if (option.kind == FamilyOption::Kind::counts) return {"[1, 3]", "[2, 8]", "[1, 2]"};
      if (option.kind == FamilyOption::Kind::count) return {"2", "3", "4"};
      return {"0.4", "0.9"};
    }
  return {};
}

// A run in which to try all keys that start with one of `prefixes`.
struct Context {
  std::vector<std::string_view> prefixes;
  Sets sets;
};

class EveryKey : public testing::Test {
 protected:
  EveryKey() {
    Random random(1, Purpose::test);
    std::string rows;
    for (int row = 0; row < 63; ++row) {
      for (int column = 0; column < 60; ++column) rows += fmt::format("{:.3f},", random.normal());
      rows += fmt::format("{}\n", row % 3);
    }
    EXPECT_TRUE(write_file_atomically(data_, std::string_view(rows)));
  }
  ~EveryKey() override { std::filesystem::remove(data_); }

  std::vector<Context> contexts() const {
    // The first layer is a matrix of several codec blocks.
    const Sets model = {
        {"trainer", fmt::format("{{task: mlp, hidden: [6], data: {{format: csv, file: {}}}, "
                                "batch_size: 4, steps: 8, optimizer: {{learning_rate: 0.02}}}}",
                                data_)}};
    std::vector<Context> all;
    const auto add = [&](std::vector<std::string_view> prefixes, const Sets& sets) {
      all.push_back({std::move(prefixes), model});
      // The default would not get beyond its exact start.
      if (std::ranges::count(sets, "algorithm", &Sets::value_type::first) == 0)
        all.back().sets.emplace_back("exact_steps", "0");
      all.back().sets.insert(all.back().sets.end(), sets.begin(), sets.end());
    };
    for (const Algorithm& algorithm : algorithms()) {
      Sets sets{{"algorithm", std::string(algorithm.name)}};
      if (algorithm.preset.local_steps > 1) sets.emplace_back("synchronization.local_steps", "2");
      add({"mixing.", "outer.", "compression.", "synchronization.", "overlap", "preset", "exact_steps"},
          sets);
    }
    for (const char* codec :
         {"fp16", "top-k", "random-k", "threshold", "low-rank", "sign", "terngrad", "int8"})
      add({"compression."}, {{"algorithm", "choco-sgd"}, {"compression.codec", codec}});
    for (const Family& family : families())
      add({"topology."},
          {{"algorithm", "sgp"}, {"topology.family", std::string(family.name)}, {"topology.peers", "16"}});
    add({"topology.reaches_all"},
        {{"algorithm", "sgp"}, {"topology.family", "matchings"}, {"topology.peers", "6"}});
    add({"seeds.exchange", "compression.unbiased"},
        {{"algorithm", "all-gather"}, {"compression.codec", "random-k"}});
    add({"trainer.task"}, {{"trainer", fmt::format("{{data: {{format: csv, file: {}}}, steps: 2}}", data_)}});
    add({""}, {{"algorithm", "d-psgd"}});
    add({"mixing."},
        {{"algorithm", "diloco"}, {"topology.family", "ring"}, {"synchronization.local_steps", "2"}});
    add({"synchronization.", "outer.", "trainer.adapt"},
        {{"algorithm", "d-psgd"}, {"synchronization.local_steps", "2"}, {"outer.momentum", "0.5"}});
    add({"synchronization."}, {{"algorithm", "d-psgd"}, {"synchronization.mode", "stale"}});
    add({"synchronization.max_lag", "trainer.straggler."}, {{"algorithm", "d-psgd"},
                                                            {"synchronization.backup_workers", "1"},
                                                            {"trainer.straggler", "{peer: 1, factor: 20}"}});
    add({"balance"}, {{"topology.peers", "4"}, {"trainer.gradient_accumulation_steps", "3"}});
    add({"exact_dtype"}, {{"algorithm", "d-psgd"}, {"exact_steps", "3"}});
    add({"mixing.blocking_hops"}, {{"overlap", "delayed"}});
    add({"mixing.lookahead"}, {{"overlap", "delayed"}, {"trainer.optimizer.momentum", "0.5"}});
    add({"trainer.time"}, {{"algorithm", "ad-psgd"}});
    add({"bucket_mib"}, {{"overlap", "layerwise"}});
    add({"priority_scheduling"}, {{"overlap", "layerwise"}, {"bucket_mib", "1e-6"}});
    add({"trainer.optimizer.", "mixing.optimizer", "lr_scale"}, {{"trainer.optimizer.name", "adamw"}});
    add({"trainer.optimizer.", "mixing.optimizer"}, {{"trainer.optimizer.momentum", "0.5"}});
    add({"trainer.optimizer.decay_vectors"}, {{"trainer.optimizer.weight_decay", "0.1"}});
    add({"trainer.schedule."}, {{"trainer.schedule", "{kind: step, milestones: [1]}"}});
    add({"trainer.partition."}, {{"trainer.partition", "{scheme: dirichlet, alpha: 0.1}"}});
    add({"trainer.partition."}, {{"trainer.partition.scheme", "by-label"}});
    add({"trainer.", "seeds."}, {{"trainer", "{task: quadratic, dimension: 8, noise: 0.1, epochs: 0.08}"},
                                 {"compression.codec", "fp16"}});
    return all;
  }

  // Returns what the run computed, sent and took, or nothing if it is rejected.
  static std::optional<std::string> observe(const Sets& sets) {
    const auto run =
        parse_run_config("", "test", {.sets = sets, .environment = Environment{}, .simulated = true});
    if (!run || !check_run(*run)) return std::nullopt;
    sim::SimulationSetup setup{.run = *run, .seed = run->seeds.network, .curve_points = 1};
    setup.network.latency = {.kind = sim::Delay::Kind::uniform,
                             .base = std::chrono::milliseconds(5),
                             .spread = std::chrono::milliseconds(60)};
    setup.network.nic_bandwidth = 1e6;
    const auto outcome = sim::simulate(setup);
    if (!outcome) return std::nullopt;
    return fmt::format("{} {} {}", outcome->models_hash, outcome->peers.front().bytes_sent, outcome->seconds);
  }

  const std::string data_ = testing::TempDir() + fmt::format("every-key-{}.csv", ::getpid());
};

TEST_F(EveryKey, OfRealRunsIsRejectedInSimulations) {
  for (const auto& set : kRealOnly) {
    Sets sets = contexts().front().sets;
    sets.push_back(set);
    const auto run =
        parse_run_config("", "test", {.sets = sets, .environment = Environment{}, .simulated = true});
    ASSERT_FALSE(run) << set.first;
    EXPECT_NE(run.error().message.find("applies only in real runs"), std::string::npos)
        << run.error().message;
  }
}

TEST_F(EveryKey, ThatIsTestedElsewhereIsSetThere) {
  const char* root = std::getenv("SOURCE_ROOT");
  ASSERT_NE(root, nullptr) << "meson test sets SOURCE_ROOT";
  for (const auto& [file, keys] : kTestedElsewhere) {
    const auto source = read_file(fmt::format("{}/tests/{}", root, file));
    ASSERT_TRUE(source) << source.error().message;
    for (const std::string& key : keys) {
      // An assignment in YAML, C++, Python or a command line.
      const std::string name = key.substr(key.rfind('.') + 1);
      const auto assigns = [&](const char* suffix) { return source->find(name + suffix) != source->npos; };
      EXPECT_TRUE(std::ranges::any_of(std::array{": ", " = ", "=", "\": ", "\", \""}, assigns))
          << file << " does not set " << key;
    }
  }
}

TEST_F(EveryKey, IsRejectedOrHasEffect) {
  std::map<std::string, std::vector<std::string>> values;
  std::set<std::string> elsewhere, effective;
  for (const auto& group : kTestedElsewhere) elsewhere.insert(group.second.begin(), group.second.end());
  for (const std::string& key : run_config_keys())
    if (elsewhere.erase(key) == 0)
      values[key] = kValues.contains(key) ? kValues.at(key) : declared_values(key);
  EXPECT_EQ(elsewhere, std::set<std::string>()) << "these keys do not exist";

  for (const Context& context : contexts()) {
    const auto plain = observe(context.sets);
    for (const auto& entry : values) {
      const std::string& key = entry.first;
      if (std::ranges::none_of(context.prefixes, [&](std::string_view prefix) {
            return kOnlyWhereNamed.contains(key) ? key == prefix : key.starts_with(prefix);
          }))
        continue;
      std::set<std::string> results;
      if (plain) results.insert(*plain);
      std::size_t rejected = 0;
      for (auto value = entry.second.begin(); value != entry.second.end() && results.size() < 2; ++value) {
        Sets sets = context.sets;
        sets.emplace_back(key, *value);
        if (const auto result = observe(sets))
          results.insert(*result);
        else
          ++rejected;
      }
      if (results.size() > 1) effective.insert(key);
      // Stating the only value that a run supports, such as `mode: sync`, is not an error.
      EXPECT_TRUE(results.size() > 1 || rejected > 0 || entry.second.empty())
          << key << " is ignored with "
          << testing::PrintToString(Sets(context.sets.begin() + 1, context.sets.end()));
    }
  }
  for (const auto& entry : values)
    EXPECT_TRUE(effective.contains(entry.first))
        << entry.first << " has no effect in any run; add values and a context for it";
}

}  // namespace
}  // namespace gossamer::every_key_test
