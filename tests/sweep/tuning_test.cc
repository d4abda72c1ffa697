// Choosing settings, budgets and networks.
#include <algorithm>
#include <set>

#include "sweep/pace.h"
#include "sweep/tuning.h"
#include "tests/sweep/files.h"

namespace gossamer::sweep {
namespace {

class TunedSweep : public SweepFiles {
 protected:
  void load(const std::string& text) {
    auto file = parse(text);
    ASSERT_TRUE(file) << file.error().message;
    file_ = *std::move(file);
    auto cells = make_cells(file_);
    ASSERT_TRUE(cells) << cells.error().message;
    cells_ = *std::move(cells);
  }
  Trials trials() {
    std::filesystem::create_directories(directory_ / "trials");
    return {directory_ / "trials", 2, [](const std::string&) {}};
  }
  SweepFile file_;
  std::vector<Cell> cells_;
};

constexpr const char* kTwoMethods =
    "seeds: {count: 2, vary: [batches]}\n"
    "grid:\n"
    "  method: {plain: {}, compressed: {algorithm: choco-sgd, tune: {mixing.step_size: [0.1, 0.5]}}}\n";

TEST_F(TunedSweep, EveryMethodGetsAsManyTrials) {
  load(kTwoMethods + std::string("tune: {learning_rate: [0.001, 0.1, 0.3]}\n"));
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  const std::vector<Trial> trials = tuning.first();
  ASSERT_EQ(trials.size(), 6u) << "three for each, though one has six combinations";
  for (const Trial& trial : trials) EXPECT_EQ(trial.run.seeds.batches, 100u) << "no seed of the results";
  ASSERT_EQ(tuning.untried().size(), 1u);
  EXPECT_TRUE(tuning.untried()[0].starts_with("method compressed: only 3 of 6 combinations"))
      << tuning.untried()[0];
}

TEST_F(TunedSweep, TheBestIsChosenAndAnOptimumAtTheEdgeIsNamed) {
  load(
      "seeds: {count: 2, vary: [batches]}\ngrid: {peers: [4]}\n"
      "tune: {learning_rate: [0.0001, 0.001, 0.1]}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  const auto before = tuning.known(runs);
  ASSERT_TRUE(before);
  EXPECT_FALSE(*before);
  const auto done = tuning.run(runs);
  ASSERT_TRUE(done) << done.error().message;
  tuning.apply(cells_);
  for (const Cell& cell : cells_) EXPECT_EQ(cell.run.trainer.optimizer.learning_rate, 0.1);
  EXPECT_EQ(cells_[0].tuned, "learning_rate 0.1");
  ASSERT_EQ(tuning.warnings().size(), 1u);
  EXPECT_NE(tuning.warnings()[0].find("try larger ones"), std::string::npos) << tuning.warnings()[0];
  EXPECT_EQ(std::ranges::count(tuning.csv(), '\n'), 4);
}

TEST_F(TunedSweep, WarnsOnceForAMethodAndOnlyOfValuesThatWereTried) {
  load(
      "seeds: {count: 1, vary: [batches]}\n"
      "grid: {method: {A: {}, B: {}, C: {}}, batch_size: [1, 2]}\n"
      "tune: {learning_rate: [0.0001, 0.001, 0.01, 0.02, 0.05, 0.1], trials: 3}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  ASSERT_TRUE(tuning.run(runs));
  std::set<std::string> tried;
  for (const Trial& trial : tuning.first())
    tried.insert(std::to_string(trial.run.trainer.optimizer.learning_rate));
  ASSERT_EQ(tried.size(), 3u);
  const auto warnings = tuning.warnings();
  ASSERT_EQ(warnings.size(), 3u) << warnings.at(0);
  EXPECT_TRUE(warnings[1].starts_with("method B: the best trainer.optimizer.learning_rate is the largest"))
      << warnings[1];
  const bool all = tried.contains(std::to_string(0.1));
  EXPECT_NE(warnings[1].find(all ? "try larger ones" : "raise `trials`"), std::string::npos) << warnings[1];
}

TEST_F(TunedSweep, HalvingTrainsFewerForLonger) {
  load(
      "seeds: {count: 1, vary: [batches]}\ngrid: {peers: [4]}\n"
      "tune: {learning_rate: [0.0001, 0.001, 0.01, 0.1], halving: 2}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  for (const Trial& trial : tuning.first()) EXPECT_EQ(trial.run.trainer.steps, 20u) << "half of the run";
  ASSERT_TRUE(tuning.run(runs));
  const std::string csv = tuning.csv();
  EXPECT_NE(csv.find("4,0.1,40,"), std::string::npos) << csv;
  EXPECT_NE(csv.find("4,0.0001,20,"), std::string::npos) << csv;
}

TEST_F(TunedSweep, HalvingGoesOnUntilTheModelsWereExchanged) {
  load(
      "seeds: {count: 1, vary: [batches]}\ngrid: {synchronization.local_steps: [30]}\n"
      "tune: {learning_rate: [0.0001, 0.001, 0.01, 0.1], halving: 2}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  for (const Trial& trial : tuning.first()) EXPECT_EQ(trial.run.trainer.steps, 30u);
}

TEST_F(TunedSweep, SettingsAreJudgedOnAPartOfTheTrainingSet) {
  write("base.yaml",
        "topology: {family: ring, peers: 2}\n"
        "trainer: {steps: 2, data: {format: csv, file: data.csv}}\n");
  std::string rows;
  for (int i = 0; i < 100; ++i) rows += std::to_string(i) + "," + std::to_string(i % 2) + "\n";
  write("data.csv", rows);
  load(
      "seeds: {count: 1, vary: [batches]}\ngrid: {peers: [2]}\ntune: {learning_rate: [0.1], validation: "
      "0.25}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  const DataOptions options = tuning.first().at(0).run.trainer.data;
  const auto all = load_data(cells_[0].run.trainer.data, 1), judged = load_data(options, 1);
  ASSERT_TRUE(all && judged);
  EXPECT_EQ(all->train->samples, 80u);
  EXPECT_EQ(judged->train->samples, 60u);
  ASSERT_EQ(judged->test->samples, 20u);
  for (const float x : judged->test->x)
    EXPECT_EQ(std::ranges::count(all->test->x, x), 0)
        << "a sample of the test set was used to choose settings";
  EXPECT_FALSE(parse("seeds: {count: 1, vary: [split]}\ngrid: {peers: [2]}\ntune: {learning_rate: [0.1]}\n"));
}

TEST_F(TunedSweep, BulkRunsAreTrainedOnceAndTimedOnEachNetwork) {
  const auto times = [&](const std::string& as_if, int dimension) {
    write("base.yaml",
          "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, steps: 40, dimension: " +
              std::to_string(dimension) + "}\n");
    load("seeds: 1\npoints: 2\nnetwork:\n  fast: {card_bandwidth: 1 Gbit/s, compute: 1 ms" + as_if +
         "}\n  slow: {card_bandwidth: 10 Mbit/s, compute: 1 ms" + as_if + "}\n");
    Trials runs = trials();
    const auto prepared = prepare(file_, cells_, runs, true);
    EXPECT_TRUE(prepared) << prepared.error().message;
    EXPECT_EQ(id_of(prepared->at(0).trial), id_of(prepared->at(1).trial));
    EXPECT_TRUE(runs.run({prepared->at(0).trial}));
    return std::pair{result_of(prepared->at(0), runs).points.back(),
                     result_of(prepared->at(1), runs).points.back()};
  };
  const auto [fast, slow] = times("", 100'000);
  EXPECT_EQ(fast.loss, slow.loss);
  EXPECT_NEAR(fast.bytes / 40, 800e3, 1e3) << "each step sends the model to two neighbours";
  EXPECT_GT(slow.seconds / 40, 800e3 / 1.25e6) << "the least that the card takes";
  EXPECT_NEAR(slow.seconds / fast.seconds, 100, 20);
  const auto [fast_as_if, slow_as_if] = times(", as_if: {parameters: 100 k}", 10'000);
  EXPECT_NEAR(fast_as_if.bytes / fast.bytes, 1, 0.02);
  EXPECT_NEAR(fast_as_if.seconds / fast.seconds, 1, 0.05) << "a small model that is taken for a large one";
  EXPECT_NEAR(slow_as_if.seconds / slow.seconds, 1, 0.05);
}

TEST_F(TunedSweep, TheSizeOfTheSmallModelDoesNotMatter) {
  const auto end = [&](int dimension) {
    write("base.yaml",
          "topology: {family: ring, peers: 4}\nalgorithm: choco-sgd\ncompression: {codec: sign}\n"
          "trainer: {task: quadratic, steps: 40, dimension: " +
              std::to_string(dimension) + "}\n");
    load(
        "seeds: 1\npoints: 2\nnetwork:\n"
        "  slow: {card_bandwidth: 100 Mbit/s, as_if: {parameters: 10 M, compute: 1 ms}}\n");
    Trials runs = trials();
    const auto prepared = prepare(file_, cells_, runs, true);
    EXPECT_TRUE(prepared) << prepared.error().message;
    EXPECT_TRUE(runs.run({prepared->at(0).trial}));
    return result_of(prepared->at(0), runs).points.back();
  };
  const TrialPoint small = end(2'000), large = end(100'000);
  EXPECT_NEAR(small.bytes / large.bytes, 1, 0.01) << "headers do not grow with the model";
  EXPECT_NEAR(small.seconds / large.seconds, 1, 0.02);
}

TEST_F(TunedSweep, ABudgetOfTimeLetsAsynchronousPeersGoAhead) {
  write("base.yaml", "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, dimension: 2000}\n");
  load(
      "seeds: 1\nbudget: {time: 3 s}\ngrid: {algorithm: [d-psgd, ad-psgd]}\n"
      "network:\n  even: {compute: 10 ms}\n  slow: {stragglers: [{peer: 1, factor: 10}]}\n"
      "  pauses: {faults: {pauses: [{every: 500 ms, length: 500 ms}]}}\n");
  Trials runs = trials();
  const auto prepared = prepare(file_, cells_, runs, true);
  ASSERT_TRUE(prepared) << prepared.error().message;
  std::vector<TrialPoint> ends;
  for (const CellTrial& cell : *prepared) {
    ASSERT_TRUE(runs.run({cell.trial}));
    ends.push_back(result_of(cell, runs).points.back());
    EXPECT_NEAR(ends.back().seconds, 3, ends.size() % 3 == 0 ? 0.7 : 0.1) << ends.size();
  }
  const double sync = 30, async = (3 * 300 + 30) / 4.;
  EXPECT_NEAR(static_cast<double>(ends[0].step), 300, 5);
  EXPECT_NEAR(static_cast<double>(ends[1].step), sync, 2) << "all wait for the slow peer";
  EXPECT_NEAR(static_cast<double>(ends[3].step), 300, 5);
  EXPECT_NEAR(static_cast<double>(ends[4].step), async, 5) << "only one peer is slow";
  EXPECT_LT(ends[2].step, 0.8 * static_cast<double>(ends[5].step)) << "pauses stop the neighbours, too";
}

// What a short simulation of the exchanges says is what the whole run takes, seed by seed.
TEST_F(TunedSweep, UnevenStepsAreTimedForEachSeed) {
  write("base.yaml",
        "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, dimension: 200, steps: 100}\n");
  for (const char* network :
       {"compute: {exponential: 10 ms}", "faults: {pauses: [{every: 1 s, length: 300 ms}]}"}) {
    load("seeds: 3\nnetwork: {uneven: {" + std::string(network) + "}, even: {}}\n");
    Trials runs = trials();
    const auto prepared = prepare(file_, cells_, runs, true);
    ASSERT_TRUE(prepared) << prepared.error().message;
    std::set<double> times;
    for (std::size_t i = 0; i < 3; ++i) {
      const CellTrial& cell = prepared->at(i);
      ASSERT_EQ(cell.trial.words, "network uneven, seed " + std::to_string(i + 1));
      EXPECT_EQ(id_of(cell.trial), id_of(prepared->at(i + 3).trial))
          << "it is trained once for both networks";
      ASSERT_TRUE(runs.run({cell.trial}));
      const double told = result_of(cell, runs).points.back().seconds;
      Trial there = cell.trial;
      there.network = file_.networks[0].options;
      there.faults = file_.networks[0].faults;
      const auto there_result = run_trial(there, {}, "");
      ASSERT_TRUE(there_result);
      EXPECT_NEAR(told / there_result->points.back().seconds, 1, 0.01) << network;
      times.insert(told);
    }
    EXPECT_EQ(times.size(), 3u) << network;
  }
}

TEST_F(TunedSweep, RareExchangesTakeTheirTimeWhenTheyHappen) {
  write("base.yaml",
        "topology: {family: ring, peers: 4}\nsynchronization: {local_steps: 10}\n"
        "trainer: {task: quadratic, dimension: 10000, steps: 45}\n");
  load("seeds: 1\npoints: 9\nnetwork: {slow: {compute: 1 ms, card_bandwidth: 800 kB}}\n");
  Trials runs = trials();
  const auto prepared = prepare(file_, cells_, runs, true);
  ASSERT_TRUE(prepared) << prepared.error().message;
  ASSERT_TRUE(runs.run({prepared->front().trial}));
  const std::vector<TrialPoint> points = result_of(prepared->front(), runs).points;
  std::vector<std::uint64_t> steps;
  for (const TrialPoint& point : points) steps.push_back(point.step);
  ASSERT_EQ(steps, (std::vector<std::uint64_t>{0, 10, 20, 30, 40, 45})) << "after exchanges, and at the end";
  EXPECT_NEAR(points[1].seconds, 0.01 + 0.105, 0.005) << "an exchange takes 100 ms, and a little more";
  EXPECT_NEAR(points[5].seconds, 0.045 + 4 * 0.105, 0.02);
}

TEST_F(TunedSweep, AsynchronousRunsAreTunedAsTheyRun) {
  write("base.yaml", "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, dimension: 20}\n");
  load(
      "seeds: 1\nbudget: {time: 2 s}\ngrid: {algorithm: [d-psgd, ad-psgd]}\n"
      "tune: {learning_rate: [0.1, 0.2]}\n"
      "network: {fast: {compute: 10 ms}, slow: {stragglers: [{peer: 1, factor: 4}]}}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  const std::vector<Trial> first = tuning.first();
  ASSERT_EQ(first.size(), 2 * 2 * 2u);
  EXPECT_NEAR(static_cast<double>(first[0].run.trainer.steps), 200, 4) << "as many as the run will have";
  EXPECT_NEAR(static_cast<double>(first[2].run.trainer.steps), 50, 2);
  EXPECT_EQ(first[4].run.trainer.time, std::chrono::seconds(2));
  EXPECT_TRUE(first[4].network.stragglers.empty());
  EXPECT_EQ(first[6].network.stragglers.size(), 1u) << "where it will run";
}

TEST_F(TunedSweep, WhatAMethodSetsIsNotTuned) {
  load(
      "seeds: {count: 1, vary: [batches]}\n"
      "grid: {method: {A: {}, fixed: {learning_rate: 0.07}, one: {tune: {learning_rate: [0.05]}}}}\n"
      "tune: {learning_rate: [0.01, 0.1, 0.2]}\n");
  Trials runs = trials();
  Tuning tuning(file_, cells_);
  ASSERT_TRUE(tuning.known(runs));
  EXPECT_EQ(tuning.first().size(), 3 + 1u) << "one choice does not take those of the others";
  EXPECT_TRUE(tuning.untried().empty());
  ASSERT_TRUE(tuning.run(runs));
  tuning.apply(cells_);
  EXPECT_EQ(cells_[1].run.trainer.optimizer.learning_rate, 0.07);
  EXPECT_EQ(cells_[1].tuned, "");
  EXPECT_EQ(cells_[2].run.trainer.optimizer.learning_rate, 0.05);
}

TEST_F(TunedSweep, ABudgetOfBytesEndsTheRun) {
  write("base.yaml", "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, dimension: 2000}\n");
  load("seeds: 1\nbudget: {bytes: 1 MB}\ngrid: {algorithm: [d-psgd, choco-sgd]}\n");
  Trials runs = trials();
  const auto prepared = prepare(file_, cells_, runs, true);
  ASSERT_TRUE(prepared) << prepared.error().message;
  ASSERT_TRUE(runs.run({(*prepared)[0].trial, (*prepared)[1].trial}));
  for (const CellTrial& cell : *prepared) {
    const TrialPoint end = result_of(cell, runs).points.back();
    EXPECT_NEAR(end.bytes, 1e6, 3e4) << cell.trial.words;
  }
  EXPECT_GT((*prepared)[1].trial.run.trainer.steps, 4 * (*prepared)[0].trial.run.trainer.steps)
      << "compressed steps are cheaper";
}

}  // namespace
}  // namespace gossamer::sweep
