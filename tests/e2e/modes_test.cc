// Tests settings that the examples do not cover. Each run must learn, and synchronous runs must be bitwise
// identical between processes and threads.
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>

#include "tests/e2e/command.h"

namespace gossamer::e2e::modes_test {
namespace {

struct Mode {
  const char* label;
  const char* example;
  Args sets;
  double accuracy;  // minimum for the averaged model; chance is 0.1
};

void PrintTo(const Mode& mode, std::ostream* out) { *out << mode.label; }

class Modes : public testing::TestWithParam<Mode> {};

TEST_P(Modes, TrainIdenticallyOverUcxAndTcp) {
  const Scratch scratch;
  std::string models[2];
  for (const char* kind : {"ucx", "tcp"}) {
    const std::string out = scratch / kind;
    Args sets = {"trainer.epochs=25", "report.evaluate_every_epochs=5"};
    sets.insert(sets.end(), GetParam().sets.begin(), GetParam().sets.end());
    sets.push_back("transport.backend=" + std::string(kind));
    const ProcessResult run = gossamer(digits(GetParam().example, out, sets), scratch);
    ASSERT_EQ(run.code, 0) << run.err;
    EXPECT_GE(summary(out)["mean_model"]["accuracy"].get<double>(), GetParam().accuracy);
    (models[0].empty() ? models[0] : models[1]) = contents(out + "/model.safetensors");
  }
  EXPECT_TRUE(models[0] == models[1]);
}

INSTANTIATE_TEST_SUITE_P(
    , Modes,
    testing::Values(
        Mode{"delayed", "d-psgd", {"overlap=delayed", "trainer.optimizer.learning_rate=0.05"}, 0.9},
        Mode{"delayed_choco", "choco-sgd", {"overlap=delayed", "trainer.optimizer.learning_rate=0.05"}, 0.85},
        Mode{"delayed_all_reduce",
             "all-reduce",
             {"overlap=delayed", "trainer.optimizer.learning_rate=0.02"},
             0.85},
        Mode{"layerwise", "d-psgd", {"overlap=layerwise", "bucket_mib=0.001"}, 0.9},
        Mode{"layerwise_choco", "choco-sgd", {"overlap=layerwise", "bucket_mib=0.001"}, 0.85},
        Mode{"layerwise_all_reduce", "all-reduce", {"overlap=layerwise", "bucket_mib=0.001"}, 0.9},
        Mode{"priority_scheduling",
             "all-reduce",
             {"overlap=layerwise", "bucket_mib=0.001", "priority_scheduling=true"},
             0.9},
        Mode{"combine_then_adapt", "d-psgd", {"mixing.order=combine-then-adapt"}, 0.9},
        Mode{"local_steps", "d-psgd", {"synchronization.local_steps=4"}, 0.9},
        Mode{"adamw",
             "d-psgd",
             {"trainer.optimizer={name: adamw, learning_rate: 0.003}", "lr_scale=auto"},
             0.9},
        Mode{"nesterov", "d-psgd", {"trainer.optimizer.nesterov=true"}, 0.9},
        Mode{"checksums", "d-psgd", {"internal.checksum"}, 0.9}),
    [](const auto& info) { return info.param.label; });

TEST(Tasks, TimedRunDoesNotWaitForStraggler) {
  const Scratch scratch;
  const std::string file =
      scratch.file("timed.yaml",
                   "algorithm: ad-psgd\n"
                   "topology: {family: ring, peers: 4}\n"
                   "trainer: {task: quadratic, dimension: 50, time: 2 s, min_step_time: 10 ms,\n"
                   "          straggler: {peer: 2, factor: 20}}\n");
  const std::string out = scratch / "out";
  const ProcessResult run = gossamer(run_args(file, out), scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  const Json totals = summary(out);
  EXPECT_GE(totals["wall_s"].get<double>(), 2);
  for (const Json& peer : totals["peers"])
    if (peer["peer"] != 2) {
      EXPECT_GT(peer["steps"], 4 * totals["peers"][2]["steps"].get<int>()) << totals;
    }
  // The metrics records also continue past the straggler's last step.
  std::istringstream rows(contents(out + "/peer-0.jsonl"));
  Json last;
  for (std::string line; std::getline(rows, line);) last = Json::parse(line);
  EXPECT_EQ(last["step"], totals["peers"][0]["steps"]) << last;
  EXPECT_TRUE(last["consensus_distance"].is_number()) << last;
}

// Gossip preserves the average, so the averaged model reaches the optimum of the mean objective.
TEST(Tasks, HeterogeneousPeersReachCommonOptimum) {
  const Scratch scratch;
  const std::string file =
      scratch.file("quadratic.yaml",
                   "algorithm: d-psgd\n"
                   "topology: {family: ring, peers: 4}\n"
                   "trainer: {task: quadratic, dimension: 50, condition: 4, steps: 300,\n"
                   "          optimizer: {learning_rate: 0.1},\n"
                   "          schedule: {kind: cosine}}\n");
  const std::string early = scratch / "early", late = scratch / "late";
  ASSERT_EQ(gossamer(run_args(file, early, {"trainer.steps=1"}), scratch).code, 0);
  const ProcessResult run = gossamer(run_args(file, late), scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  const Json before = summary(early), after = summary(late);
  EXPECT_LT(after["mean_model"]["loss"].get<double>(), before["mean_model"]["loss"].get<double>());
  EXPECT_LT(after["consensus_distance"].get<double>(), 0.05);
  // On the global objective, every local model is close to the averaged model.
  for (const Json& peer : after["peers"])
    EXPECT_NEAR(peer["loss"].get<double>(), after["mean_model"]["loss"].get<double>(), 1e-2);
}

TEST(Tasks, LogisticRegressionOnHeartDisease) {
  const char* data = std::getenv("GOSSAMER_DATA");
  if (data == nullptr || !std::filesystem::exists(std::string(data) + "/heart_scale"))
    GTEST_SKIP() << "needs the data set heart_scale in $GOSSAMER_DATA";
  const Scratch scratch;
  const std::string file =
      scratch.file("heart.yaml",
                   "algorithm: choco-sgd\n"
                   "topology: {family: ring, peers: 8}\n"
                   "trainer: {task: logistic, data: {format: libsvm, file: heart_scale},\n"
                   "          batch_size: 8, epochs: 30, optimizer: {learning_rate: 0.1}}\n");
  const ProcessResult run = gossamer(run_args(file, scratch / "out"), scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  EXPECT_GE(summary(scratch / "out")["mean_model"]["accuracy"].get<double>(), 0.7);
}

}  // namespace
}  // namespace gossamer::e2e::modes_test
