// End-to-end tests of small sweeps.
#include "sweep/sweep.h"

#include <algorithm>
#include <filesystem>

#include "sweep/timing.h"
#include "tests/sweep/files.h"

namespace gossamer::sweep {
namespace {

class Sweep : public SweepFiles {
 protected:
  std::string run(const std::string& text, bool dry_run = false) {
    write("small.yaml", "base: base.yaml\n" + text);
    const auto output = run_sweep(
        {.file = directory_ / "small.yaml", .out = directory_ / "out", .jobs = 2, .dry_run = dry_run});
    EXPECT_TRUE(output) << output.error().message;
    return output.value_or("");
  }
  std::size_t lines(const std::string& name) {
    const std::string text = read(name);
    return static_cast<std::size_t>(std::ranges::count(text, '\n'));
  }
};

constexpr const char* kMethods =
    "seeds: 2\npoints: 4\n"
    "grid:\n"
    "  method: {gossip: {algorithm: d-psgd}, exact: {algorithm: all-reduce, topology: {family: complete}},\n"
    "           relay: {algorithm: relay-sgd}}\n"
    "compare: {to: exact}\n";

TEST_F(Sweep, WritesResultsAndListsRejections) {
  const std::string output = run(kMethods);
  EXPECT_NE(output.find("vs exact"), std::string::npos) << output;
  EXPECT_NE(output.find("- relay: "), std::string::npos) << output;
  EXPECT_EQ(lines("out/results.csv"), 1 + 2 * 2 * 5 + 2u) << read("out/results.csv");
  EXPECT_EQ(lines("out/results.jsonl"), 2 * 2 * 5 + 2u);
  EXPECT_EQ(lines("out/summary.csv"), 4u) << read("out/summary.csv");
}

TEST_F(Sweep, MarksIgnoredSetting) {
  run("grid:\n  method: {plain: {}, choco: {algorithm: choco-sgd, compression: {codec: sign}}}\n"
      "  mixing.step_size: [0.1, 0.2]\nseeds: 1\ntables: [{value: loss}]\n");
  const std::string table = read("out/tables/1-loss.txt");
  EXPECT_NE(table.find("† method plain does not depend on mixing.step_size\n"), std::string::npos) << table;
  EXPECT_EQ(table.find("choco does not"), std::string::npos) << table;
}

TEST_F(Sweep, ProtectsUnrelatedOutputDirectory) {
  std::filesystem::create_directory(directory_ / "out");
  write("out/results.csv", "mine");
  write("small.yaml", "base: base.yaml\nseeds: 1\npoints: 2\n");
  SweepRequest request{.file = directory_ / "small.yaml", .out = directory_ / "out", .jobs = 2};
  for (const bool dry_run : {true, false}) {
    request.dry_run = dry_run;
    const auto output = run_sweep(request);
    ASSERT_FALSE(output);
    EXPECT_NE(output.error().message.find("--force"), std::string::npos) << output.error().message;
    EXPECT_EQ(read("out/results.csv"), "mine");
  }
  request.force = true;
  const auto output = run_sweep(request);
  ASSERT_TRUE(output) << output.error().message;
  EXPECT_EQ(lines("out/results.csv"), 4u);
}

TEST_F(Sweep, ResumesFromCache) {
  EXPECT_NE(run(kMethods, true).find("6 cells, 2 rejected; 4 runs to do"), std::string::npos);
  run(kMethods);
  const std::string before = read("out/results.csv");
  EXPECT_NE(run(kMethods, true).find("0 runs to do"), std::string::npos);
  // Simulate an interrupted sweep by deleting one result.
  for (const auto& file : std::filesystem::directory_iterator(directory_ / "out/trials"))
    if (read("out/trials/" + file.path().filename().string()).find("gossip, seed 2") != std::string::npos)
      std::filesystem::remove(file);
  EXPECT_NE(run(kMethods, true).find("1 runs to do"), std::string::npos);
  run(kMethods);
  EXPECT_EQ(read("out/results.csv"), before) << "results must be bitwise reproducible";
}

TEST_F(Sweep, DryRunWarnsAboutUnfairComparisons) {
  const std::string output =
      run("seeds: {count: 1, vary: [batches]}\n"
          "grid:\n"
          "  method: {plain: {}, relay: {algorithm: relay-sgd, topology: {family: binary-tree},\n"
          "           tune: {batch_size: [1, 2]}}}\n"
          "  topology: {ring: {family: ring}, cube: {family: hypercube}}\n"
          "tune: {learning_rate: [0.05, 0.1]}\n",
          true);
  EXPECT_NE(output.find("\nwarning: method relay has its own topology, so"), std::string::npos) << output;
  EXPECT_NE(output.find("\nwarning: method relay: only 2 of 4 combinations are tried; set tune: {trials: 4}"),
            std::string::npos)
      << output;
}

TEST_F(Sweep, ShardsMatchUnshardedSweep) {
  // The second method has the larger search space, so a shard must take its trial budget from the full grid.
  const std::string tuned =
      "seeds: 2\npoints: 2\ngrid: {method: {A: {}, B: {algorithm: sgp, tune: {batch_size: [1, 2]}}}}\n"
      "tune: {learning_rate: [0.01, 0.05, 0.1], halving: 2}\nnetwork: {near: {}, far: {latency: 5 ms}}\n";
  const std::pair<std::string, std::vector<int>> cases[] = {{kMethods, {2, 1, 1}}, {tuned, {4, 4, 0}}};
  for (const auto& [text, runs] : cases) {
    run(text);
    const std::string expected = read("out/results.csv");
    std::filesystem::remove_all(directory_ / "out");
    for (const int index : {1, 2, 0}) {
      const auto output = run_sweep({.file = directory_ / "small.yaml",
                                     .out = directory_ / "out",
                                     .jobs = 2,
                                     .shard = std::to_string(index) + "/3"});
      ASSERT_TRUE(output) << output.error().message;
      EXPECT_NE(output->find(" of " + std::to_string(runs[index]) + " runs"), std::string::npos) << *output;
    }
    EXPECT_FALSE(std::filesystem::exists(directory_ / "out/results.csv"));
    EXPECT_NE(run(text, true).find("rejected; 0 runs to do"), std::string::npos);
    run(text);
    EXPECT_EQ(read("out/results.csv"), expected);
  }
}

TEST_F(Sweep, RejectsInvalidShard) {
  write("small.yaml", "base: base.yaml\n");
  for (const char* shard : {"3/3", "0/0", "1", "/", "-1/2", "0/2x"}) {
    const auto output =
        run_sweep({.file = directory_ / "small.yaml", .out = directory_ / "out", .shard = shard});
    ASSERT_FALSE(output) << shard;
    EXPECT_NE(output.error().message.find("zero-based"), std::string::npos);
  }
}

TEST_F(Sweep, SlurmTopologyChangeInvalidatesCache) {
  const std::string text = "seeds: 1\nnetwork: {cluster: {slurm: {file: topology.conf, uplink: 1 kB/s}}}\n";
  write("topology.conf", "BlockName=a Nodes=n[1-4]\n");
  run(text);
  const std::string one_block = read("out/results.csv");
  write("topology.conf", "BlockName=a Nodes=n[1-2]\nBlockName=b Nodes=n[3-4]\n");
  run(text);
  EXPECT_NE(read("out/results.csv"), one_block);
}

TEST_F(Sweep, ScriptChangeInvalidatesCache) {
  write("small.yaml",
        "base: base.yaml\nengine: run\ncommand: [python, " + std::string(directory_ / "train.py") + "]\n");
  const SweepFile file = load_sweep_file(directory_ / "small.yaml").value();
  TrialRunner runner(directory_ / "out", 1, [](const std::string&) {});
  const auto id_with = [&](const std::string& script) {
    write("train.py", script);
    return trial_id(prepare_trials(file, make_cells(file).value(), runner, false).value().front().trial);
  };
  EXPECT_EQ(id_with("lr = 1"), id_with("lr = 1"));
  EXPECT_NE(id_with("lr = 1"), id_with("lr = 2"));
}

TEST_F(Sweep, TunesMomentumOfAlgorithm) {
  run("seeds: 1\ngrid: {algorithm: [qg-dsgdm]}\ntune: {trainer.optimizer.momentum: [0.5, 0.9]}\n");
  EXPECT_NE(read("out/tuning.csv").find("mixing.momentum"), std::string::npos) << read("out/tuning.csv");
}

TEST_F(Sweep, CachesDivergedRun) {
  const std::string output = run("seeds: 1\ngrid: {learning_rate: [0.1, 1e30]}\n");
  EXPECT_NE(output.find("- 1e30: peer "), std::string::npos) << output;
  EXPECT_NE(run("seeds: 1\ngrid: {learning_rate: [0.1, 1e30]}\n", true).find("0 runs to do"),
            std::string::npos);
}

}  // namespace
}  // namespace gossamer::sweep
