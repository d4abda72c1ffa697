// Checks that gossip matches the accuracy of all-reduce, even with strong compression. Evaluates the averaged
// model of 8 peers on the digits dataset.
#include <gtest/gtest.h>

#include "base/file.h"
#include "tests/e2e/command.h"

namespace gossamer::e2e::accuracy_test {
namespace {

struct Method {
  const char* label;
  const char* example;
  Args sets;
};

const Method kAllReduce = {"all-reduce", "all-reduce", {}};
const std::vector<Method> kGossip = {
    {"d-psgd", "d-psgd", {}},
    {"choco-sgd, top-k 1 %",
     "choco-sgd",
     {"compression={codec: top-k, ratio: 0.01}", "mixing.step_size=0.1"}},
    {"choco-sgd, sign", "choco-sgd", {"compression={codec: sign}"}},
    {"choco-sgd, qsgd 4 bits", "choco-sgd", {}},
};

// Returns the mean accuracy over the seeds, in percent. One transport suffices, because all give
// bitwise identical results.
double accuracy(const Method& method, int seeds, int epochs) {
  const Scratch scratch;
  double sum = 0;
  for (int seed = 1; seed <= seeds; ++seed) {
    const std::string out = scratch / std::to_string(seed);
    Args sets = {"transport={backend: tcp}",       "topology={family: ring, peers: 8}",
                 "trainer.schedule.kind=cosine",   "trainer.epochs=" + std::to_string(epochs),
                 "report.evaluate_every_epochs=0", "seed=" + std::to_string(seed)};
    if (method.example == kAllReduce.example) sets[1] = "topology={family: complete, peers: 8}";
    sets.insert(sets.end(), method.sets.begin(), method.sets.end());
    const ProcessResult run = gossamer(digits(method.example, out, sets), scratch);
    EXPECT_EQ(run.code, 0) << run.err;
    sum += summary(out)["mean_model"]["accuracy"].get<double>();
  }
  return 100 * sum / seeds;
}

// Part of the `long` suite.
TEST(AccuracyOfFiveSeeds, MatchesAllReduce) {
  const double baseline = accuracy(kAllReduce, 5, 100);
  RecordProperty("all-reduce", std::to_string(baseline));
  EXPECT_GE(baseline, 96.5);
  for (const Method& method : kGossip) {
    const double mean = accuracy(method, 5, 100);
    RecordProperty(method.label, std::to_string(mean));
    EXPECT_GE(mean, 96.5) << method.label;
    EXPECT_GE(mean, baseline - 0.7) << method.label;
  }
}

TEST(Accuracy, IsCloseToAllReduce) {
  const double baseline = accuracy(kAllReduce, 1, 50);
  EXPECT_GE(baseline, 95);
  for (const Method& method : kGossip) EXPECT_GE(accuracy(method, 1, 50), baseline - 2.5) << method.label;
}

// The example's step size suits its own codec, but is too large for top-k.
TEST(Accuracy, WarnsAboutDriftingModels) {
  const Scratch scratch;
  for (const std::string codec : {"qsgd", "top-k"}) {
    const ProcessResult run =
        gossamer(digits("choco-sgd", scratch / codec,
                        {"transport={backend: tcp}", "trainer.epochs=50", "report.evaluate_every_epochs=0",
                         "compression.codec=" + codec}),
                 scratch);
    EXPECT_EQ(run.code, 0) << run.err;
    EXPECT_EQ(run.err.find("drifting apart") != std::string::npos, codec == "top-k") << run.err;
    const std::string report = read_file(scratch / codec + "/report.html").value();
    EXPECT_EQ(report.find("drifting apart") != std::string::npos, codec == "top-k");
  }
}

}  // namespace
}  // namespace gossamer::e2e::accuracy_test
