// Runs every algorithm with real processes. Synchronous runs must be bitwise identical to the simulator.
// Asynchronous runs must preserve their algorithm's invariant.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>

#include "gossip/algorithms.h"
#include "tests/e2e/command.h"

namespace gossamer::e2e::every_algorithm_test {
namespace {

constexpr std::size_t kPeers = 4;  // all presets use this number of peers

// Each peer has a different optimum, so an incorrect exchange changes the result.
constexpr const char* kSmall =
    "trainer: {task: quadratic, dimension: 24, condition: 4, heterogeneity: 0.3, noise: 0.05, batch_size: 1, "
    "steps: 60,\n"
    "          optimizer: {learning_rate: 0.1}}\n"
    "report: {interval_steps: 5}\n";

// With distant optima and a tiny learning rate, gradients are effectively constant. The averaged model then
// moves by about 1 per coordinate and step, regardless of the mixing order.
constexpr const char* kFlat =
    "trainer: {task: quadratic, dimension: 24, condition: 4, heterogeneity: 1000000, batch_size: 1, steps: "
    "40,\n"
    "          optimizer: {learning_rate: 0.000001}}\n"
    "report: {interval_steps: 5}\n";

std::vector<float> model(const std::string& path) {
  const std::string bytes = contents(path);
  std::uint64_t header = 0;
  if (bytes.size() < sizeof header) return {};
  std::memcpy(&header, bytes.data(), sizeof header);
  const std::size_t begin = sizeof header + header;
  if (begin > bytes.size()) return {};
  std::vector<float> values((bytes.size() - begin) / sizeof(float));
  std::memcpy(values.data(), bytes.data() + begin, values.size() * sizeof(float));
  return values;
}

// Returns the bytes of all local models.
std::string local_models(const std::string& out) {
  std::string bytes;
  for (std::size_t peer = 0; peer < kPeers; ++peer) {
    const std::vector<float> values = model(out + "/model-" + std::to_string(peer) + ".safetensors");
    EXPECT_EQ(values.size(), 24u);
    bytes.append(reinterpret_cast<const char*>(values.data()), values.size() * sizeof(float));
  }
  return bytes;
}

struct Method {
  std::string label;
  Args sets;
};
void PrintTo(const Method& method, std::ostream* out) { *out << method.label; }

std::string as_label(std::string_view name) {
  std::string text(name);
  std::replace(text.begin(), text.end(), '-', '_');
  return text;
}

std::vector<Method> presets(bool asynchronous) {
  std::vector<Method> all;
  for (const Algorithm& algorithm : algorithms())
    if (algorithm.asynchronous == asynchronous)
      all.push_back({as_label(algorithm.name), {"algorithm=" + std::string(algorithm.name)}});
  return all;
}

std::vector<Method> sync_methods() {
  std::vector<Method> all = presets(false);
  const std::vector<Method> more = {
      {"choco_per_edge_on_a_schedule",
       {"algorithm=choco-sgd", "topology.family=one-peer-hypercube",
        "compression={codec: top-k, ratio: 0.25}", "mixing.step_size=0.2", "internal.verify_replicas"}},
      {"choco_by_factors",
       {"algorithm=choco-sgd", "topology.family=one-peer-hypercube", "compression={codec: low-rank, rank: 1}",
        "mixing.step_size=0.3", "internal.verify_replicas"}},
      {"relay_on_a_chain", {"algorithm=relay-sgd", "topology.family=path"}},
      {"push_sum_on_an_uneven_digraph",
       {"algorithm=sgp",
        "topology={edges: [[0, 1], [1, 2], [2, 3], [3, 0], [0, 2]], directed: true, peers: 4}"}},
  };
  all.insert(all.end(), more.begin(), more.end());
  return all;
}

class Algorithms : public testing::TestWithParam<Method> {
 protected:
  std::string out(const std::string& name = "out") const { return scratch_ / name; }
  // Trains with the YAML config `task` and writes the results to out(name).
  ProcessResult run(const char* task, const Args& sets, const std::string& name = "out") {
    const ProcessResult result =
        gossamer(run_args(scratch_.file(name + ".yaml", task), out(name), sets), scratch_);
    EXPECT_EQ(result.code, 0) << result.err;
    return result;
  }
  // Returns the local models.
  std::string simulate(const char* task, const Args& sets) {
    Args args = {"simulate", scratch_.file("simulated.yaml", task), "--out", out("simulated"), "--force"};
    for (const std::string& set : sets) {
      if (set.starts_with("internal.")) continue;  // hashes do not change the models
      args.push_back("--set");
      args.push_back(set);
    }
    const ProcessResult result = gossamer(args, scratch_);
    EXPECT_EQ(result.code, 0) << result.out << result.err;
    return local_models(out("simulated"));
  }
  void expect_trained(double max_distance = 0.5, const std::string& name = "out") {
    const Json all = summary(out(name));
    EXPECT_EQ(all["peers"].size(), kPeers);
    EXPECT_LT(all["mean_model"]["loss"].get<double>(), 0.3 * rows(out(name), 0).at(1)["loss"].get<double>());
    // With a parameter server, the summary has the distance from the server's model instead of the mean.
    EXPECT_LT(all["mean_model"].contains("hub") ? distance_from_mean(name)
                                                : all["consensus_distance"].get<double>(),
              max_distance);
  }
  double distance_from_mean(const std::string& name) {
    std::vector<std::vector<float>> models;
    for (std::size_t peer = 0; peer < kPeers; ++peer)
      models.push_back(model(out(name) + "/model-" + std::to_string(peer) + ".safetensors"));
    EXPECT_FALSE(models[0].empty());
    double squared = 0;
    for (std::size_t i = 0; i < models[0].size(); ++i) {
      double mean = 0;
      for (const auto& each : models) mean += each.at(i) / static_cast<double>(kPeers);
      for (const auto& each : models) squared += (each[i] - mean) * (each[i] - mean);
    }
    return std::sqrt(squared / kPeers);
  }

  Scratch scratch_;
};

class SyncAlgorithms : public Algorithms {};
INSTANTIATE_TEST_SUITE_P(, SyncAlgorithms, testing::ValuesIn(sync_methods()),
                         [](const auto& info) { return info.param.label; });

TEST_P(SyncAlgorithms, MatchSimulatorBitwise) {
  const std::string simulated = simulate(kSmall, GetParam().sets);
  run(kSmall, GetParam().sets);
  EXPECT_TRUE(local_models(out()) == simulated);
  expect_trained();
}

// Guards against a comparison that always succeeds.
TEST_F(Algorithms, DependOnSeed) {
  const Args sets = {"algorithm=d-psgd"};
  const std::string first = simulate(kSmall, sets);
  EXPECT_FALSE(first == simulate(kSmall, {"algorithm=d-psgd", "seed=2"}));
  run(kSmall, {"algorithm=d-psgd", "seed=2", "transport={backend: tcp}"});
  EXPECT_FALSE(local_models(out()) == first);
}

// Desynchronizes the peers with throttled steps and one straggler.
const Args kUneven = {"trainer.min_step_time=2 ms", "trainer.straggler={peer: 2, factor: 5}"};

std::vector<Method> async_methods() {
  std::vector<Method> all = presets(true);
  all.push_back({"d_psgd_stale", {"algorithm=d-psgd", "synchronization={mode: stale, stale: 3}"}});
  all.push_back({"sgp_stale", {"algorithm=sgp", "synchronization={mode: stale, stale: 3}"}});
  for (Method& method : all) method.sets.insert(method.sets.end(), kUneven.begin(), kUneven.end());
  return all;
}

class AsyncAlgorithms : public Algorithms {};
INSTANTIATE_TEST_SUITE_P(, AsyncAlgorithms, testing::ValuesIn(async_methods()),
                         [](const auto& info) { return info.param.label; });

TEST_P(AsyncAlgorithms, Train) {
  run(kSmall, GetParam().sets);
  // In GoSGD a straggler sends rarely and accumulates mixing weight, so its model lags behind the others.
  expect_trained(GetParam().label == "gosgd" ? 1.5 : 0.5);
}

TEST_P(AsyncAlgorithms, PreserveModelAverage) {
  if (GetParam().label == "sgp_stale")
    GTEST_SKIP() << "push-sum preserves sums, not the average of the ratios; the simulator checks those";
  if (GetParam().label == "gosgd") GTEST_SKIP() << "GoSGD preserves a weighted average";
  static std::vector<std::vector<float>> alone;  // where 40 steps without communication take each peer
  if (alone.empty()) {
    run(kFlat, {"algorithm=d-psgd", "synchronization.local_steps=1000000", "transport={backend: tcp}"},
        "alone");
    for (std::size_t peer = 0; peer < kPeers; ++peer)
      alone.push_back(model(out("alone") + "/model-" + std::to_string(peer) + ".safetensors"));
  }
  run(kFlat, GetParam().sets);
  const Json peers = summary(out())["peers"];
  std::vector<double> exact(24);  // every step counts equally, whichever peer takes it
  for (std::size_t peer = 0; peer < kPeers; ++peer)
    for (std::size_t i = 0; i < exact.size(); ++i)
      exact[i] += alone[peer].at(i) * peers[peer]["steps"].get<double>() / (40 * kPeers);
  const std::vector<float> mean = model(out() + "/model.safetensors");  // or the server's model
  EXPECT_EQ(summary(out())["mean_model"].contains("hub"), GetParam().label == "parameter_server_async");
  ASSERT_EQ(mean.size(), 24u);
  double moved = 0;
  for (std::size_t i = 0; i < exact.size(); ++i) {
    moved = std::max(moved, std::abs(exact[i]));
    EXPECT_NEAR(mean[i], exact[i], 0.01) << "coordinate " << i;
  }
  EXPECT_GT(moved, 10) << "the model must move for the comparison to be meaningful";
}

}  // namespace
}  // namespace gossamer::e2e::every_algorithm_test
