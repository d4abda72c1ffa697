// Tests resuming after a stop, a kill or checkpoint corruption.
#include <gtest/gtest.h>

#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <random>
#include <thread>

#include "gossip/algorithms.h"
#include "tests/base/temp_dir.h"
#include "tests/e2e/command.h"

namespace gossamer::e2e::resume_test {
namespace {

namespace fs = std::filesystem;

// Each peer has a different optimum, so the result depends on every peer's saved state.
constexpr const char* kRun =
    "trainer: {task: quadratic, dimension: 240, tensors: 4, condition: 4, heterogeneity: 0.3, noise: 0.05, "
    "batch_size: 1, steps: 60, optimizer: {learning_rate: 0.1}}\n"
    "exact_steps: 0\n"
    "checkpoint: {every: 25 steps, keep: 3}\n"
    "report: {interval_steps: 5}\n"
    "topology: {peers: 4}\n";

class Resuming : public testing::Test {
 protected:
  ProcessResult run(const std::string& out, const Args& sets, Args flags = {}) {
    Args args = {"run", file_, "--out", scratch_ / out};
    for (const std::string& set : sets) args.insert(args.end(), {"--set", set});
    args.insert(args.end(), flags.begin(), flags.end());
    return gossamer(args, scratch_);
  }
  std::string models(const std::string& out) const {
    std::string bytes = contents(scratch_ / out + "/model.safetensors");
    for (int peer = 0; peer < 4; ++peer)
      bytes += contents(scratch_ / out + "/model-" + std::to_string(peer) + ".safetensors");
    return bytes;
  }
  std::string checkpoint(const std::string& out, int step) const {
    return scratch_ / out + "/checkpoints/" + std::to_string(step);
  }
  // Makes a finished run resume from an earlier checkpoint.
  void drop_last_checkpoint(const std::string& out) const {
    EXPECT_GT(fs::remove_all(checkpoint(out, 60)), 0u);
  }

  Scratch scratch_;
  std::string file_ = scratch_.file("run.yaml", kRun);
};

struct Kind {
  std::string label;
  Args sets;
};
void PrintTo(const Kind& kind, std::ostream* out) { *out << kind.label; }

std::vector<Kind> kinds(bool asynchronous) {
  std::vector<Kind> all;
  for (const Algorithm& algorithm : algorithms()) {
    if (algorithm.asynchronous != asynchronous) continue;
    std::string label(algorithm.name);
    std::ranges::replace(label, '-', '_');
    all.push_back({label, {"algorithm=" + std::string(algorithm.name)}});
  }
  if (asynchronous) {  // backup workers are also nondeterministic
    all.push_back({"backup_workers", {"algorithm=d-psgd", "synchronization.backup_workers=1"}});
    return all;
  }
  const Args choco = {"algorithm=choco-sgd", "compression={codec: top-k, ratio: 0.1}"};
  for (const std::string more :
       {"overlap=delayed", "overlap=layerwise", "synchronization={mode: sync, local_steps: 4}"}) {
    all.push_back({"choco_sgd_" + std::to_string(all.size()), choco});
    all.back().sets.push_back(more);
  }
  all.push_back({"outer_optimizer", {"synchronization.local_steps=3", "outer={lr: 0.7, momentum: 0.5}"}});
  all.push_back(
      {"exact_averages", {"synchronization.average_every=4", "outer.momentum=0.3", "overlap=delayed"}});
  all.push_back({"adaptive_steps", {"synchronization.local_steps=9", "trainer.adapt_every=15"}});
  all.push_back({"exact_start", {"algorithm=choco-sgd", "exact_steps=55"}});
  all.push_back({"all_reduce_delayed", {"algorithm=all-reduce", "overlap=delayed"}});
  return all;
}

class EveryKind : public Resuming, public testing::WithParamInterface<Kind> {};

TEST_P(EveryKind, MatchesUninterruptedRun) {
  Args sets = GetParam().sets;
  sets.push_back("transport={backend: tcp}");
  ASSERT_EQ(run("out", sets).code, 0);
  const std::string uninterrupted = models("out");
  const std::vector<Json> expected_rows = rows(scratch_ / "out", 2);
  drop_last_checkpoint("out");

  const ProcessResult resumed = run("out", sets, {"--resume"});
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("resuming from step 50 of 60"), std::string::npos) << resumed.err;
  EXPECT_TRUE(models("out") == uninterrupted);
  // The metrics records must match as well.
  const std::vector<Json> resumed_rows = rows(scratch_ / "out", 2);
  ASSERT_EQ(resumed_rows.size(), expected_rows.size());
  // With `overlap: delayed`, a step's round may complete before or after its record is written.
  const int open = std::ranges::count(sets, "overlap=delayed") ? 1 : 0;
  for (std::size_t row = 0; row < resumed_rows.size(); ++row) {
    for (const char* key : {"step", "loss", "consensus_distance"})
      EXPECT_EQ(resumed_rows[row][key], expected_rows[row][key]) << key << " of row " << row;
    EXPECT_NEAR(resumed_rows[row]["round"], expected_rows[row]["round"], open) << "row " << row;
  }
}

INSTANTIATE_TEST_SUITE_P(Resuming, EveryKind, testing::ValuesIn(kinds(false)),
                         [](const auto& info) { return info.param.label; });

class EveryAsynchronousKind : public Resuming, public testing::WithParamInterface<Kind> {};

TEST_P(EveryAsynchronousKind, Resumes) {
  Args sets = GetParam().sets;
  sets.push_back("transport={backend: tcp}");
  sets.push_back("trainer.min_step_time=5 ms");
  const ProcessResult first = run("out", sets);
  ASSERT_EQ(first.code, 0) << first.err;
  drop_last_checkpoint("out");
  const ProcessResult resumed = run("out", sets, {"--resume"});
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("resuming from step"), std::string::npos) << resumed.err;
  EXPECT_EQ(rows(scratch_ / "out", 3).back()["step"], 60);
}

INSTANTIATE_TEST_SUITE_P(Resuming, EveryAsynchronousKind, testing::ValuesIn(kinds(true)),
                         [](const auto& info) { return info.param.label; });

class Signals : public Resuming, public testing::WithParamInterface<int> {};

TEST_P(Signals, CheckpointBeforeExit) {
  ASSERT_EQ(run("whole", {}).code, 0);
  {
    Process stopped({"run", file_, "--out", scratch_ / "out", "--set", "trainer.min_step_time=200 ms",
                     "--set", "checkpoint={every: 10 min}", "--set", "report.interval_steps=1"},
                    scratch_);
    ASSERT_TRUE(eventually(kTimeout, [&] {
      std::error_code error;
      return fs::file_size(scratch_ / "out/peer-3.jsonl", error) > 0 && !error;
    })) << stopped.err();
    stopped.send(GetParam());
    const ProcessResult result = stopped.wait();
    EXPECT_EQ(result.code, 130) << result.err;
    EXPECT_NE(result.err.find("stopped after saving a checkpoint"), std::string::npos) << result.err;
  }
  const ProcessResult resumed =
      gossamer({"run", scratch_ / "out", "--resume", "--set", "trainer.min_step_time=0 s"}, scratch_);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_TRUE(models("out") == models("whole"));
}

INSTANTIATE_TEST_SUITE_P(Resuming, Signals, testing::Values(SIGINT, SIGTERM, SIGUSR1),
                         [](const auto& info) { return std::to_string(info.param); });

TEST_F(Resuming, KilledAtRandomMomentsIsBitwiseIdentical) {
  const char* const times = std::getenv("GOSSAMER_KILLS");  // set in tests/e2e/meson.build
  const int kills = times ? std::atoi(times) : 8;
  const Args sets = {"checkpoint={every: 3 steps}"};
  ASSERT_EQ(run("whole", sets).code, 0);
  std::mt19937 random(1);
  for (int kill = 0; kill < kills; ++kill) {
    // Start over regularly, so that the kills cover all phases of the run.
    if (kill % 4 == 0) fs::remove_all(scratch_ / "out");
    Process run({"run", file_, "--out", scratch_ / "out", "--resume", "--set", sets[0], "--set",
                 "trainer.min_step_time=4 ms"},
                scratch_);
    std::this_thread::sleep_for(std::chrono::milliseconds(50 + random() % 400));
    run.send(SIGKILL);
    run.wait();
    ASSERT_TRUE(all_exited(scratch_ / "out"));
    if (kill % 4 != 3) continue;
    const ProcessResult last = this->run("out", sets, {"--resume"});
    ASSERT_EQ(last.code, 0) << last.err;
    EXPECT_EQ(last.err.find("damaged"), std::string::npos) << last.err;
    EXPECT_TRUE(models("out") == models("whole")) << "after " << kill + 1 << " kills";
  }
}

TEST_F(Resuming, FallsBackFromCorruptCheckpointOnlyIfForced) {
  ASSERT_EQ(run("out", {}).code, 0);
  drop_last_checkpoint("out");
  const std::string uninterrupted = models("out"), file = checkpoint("out", 50) + "/peer-2.safetensors";
  std::string bytes = contents(file);
  bytes[bytes.size() / 2] ^= 1;
  std::ofstream(file, std::ios::binary) << bytes;
  const ProcessResult refused = run("out", {}, {"--resume"});
  EXPECT_NE(refused.code, 0);
  EXPECT_NE(refused.err.find("at step 25, because peer 2 has lost a later one"), std::string::npos)
      << refused.err;
  const ProcessResult resumed = run("out", {"membership.force_restart=true"}, {"--resume"});
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("peer-2.safetensors is damaged"), std::string::npos) << resumed.err;
  EXPECT_NE(resumed.err.find("resuming from step 25 of 60"), std::string::npos) << resumed.err;
  EXPECT_TRUE(models("out") == uninterrupted);
}

TEST_F(Resuming, MissingFileOrNewWorldSizeUsesAveragedModel) {
  ASSERT_EQ(run("out", {}).code, 0);
  drop_last_checkpoint("out");
  fs::remove_all(checkpoint("out", 25));
  fs::remove(checkpoint("out", 50) + "/peer-2.safetensors");
  const ProcessResult resumed = run("out", {}, {"--resume"});
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("starting from the average of 3 saved models"), std::string::npos)
      << resumed.err;
  EXPECT_EQ(rows(scratch_ / "out", 3).back()["step"], 60);

  ASSERT_EQ(run("more", {}).code, 0);
  drop_last_checkpoint("more");
  const ProcessResult more =
      run("more", {"topology.peers=6", "checkpoint={every: 5 steps, keep: 2}"}, {"--resume"});
  EXPECT_EQ(more.code, 0) << more.err;
  EXPECT_NE(more.err.find("starting from the average of 4 saved models"), std::string::npos) << more.err;
  EXPECT_EQ(rows(scratch_ / "more", 5).back()["step"], 60);
  EXPECT_EQ(names_in(scratch_ / "more/checkpoints"), (Args{"55", "60"}));
}

TEST_F(Resuming, ChangedSettingsUseAveragedModel) {
  const Args choco = {"algorithm=choco-sgd", "compression=sign"};
  ASSERT_EQ(run("out", choco).code, 0);
  for (const std::string other : {"topology=star", "topology.weights=lazy", "synchronization.local_steps=5",
                                  "overlap=delayed", "trainer.batch_size=2"}) {
    const std::string copy = "with-" + other;
    fs::copy(scratch_ / "out", scratch_ / copy, fs::copy_options::recursive);
    const ProcessResult resumed = gossamer({"run", scratch_ / copy, "--resume", "--set", other}, scratch_);
    EXPECT_EQ(resumed.code, 0) << resumed.err;
    EXPECT_NE(resumed.err.find("settings or batch size differ"), std::string::npos) << other << resumed.err;
    EXPECT_NE(resumed.err.find("starting from the average of 4 saved models"), std::string::npos)
        << resumed.err;
  }
}

// Resuming with a different split would leak training samples into the test set.
TEST_F(Resuming, RejectsDifferentDataSplit) {
  ASSERT_EQ(
      gossamer(digits("d-psgd", scratch_ / "out", {"trainer.epochs=2", "checkpoint.every=5 steps"}), scratch_)
          .code,
      0);
  for (const std::string other : {"seed=2", "trainer.data.test_fraction=0.3"}) {
    const ProcessResult resumed = gossamer(
        {"run", scratch_ / "out", "--resume", "--set", "trainer.epochs=3", "--set", other}, scratch_);
    EXPECT_EQ(resumed.code, 2) << resumed.err;
    EXPECT_NE(resumed.err.find("dataset and its train/test split"), std::string::npos) << resumed.err;
  }
  const ProcessResult resumed =
      gossamer({"run", scratch_ / "out", "--resume", "--set", "trainer.epochs=3"}, scratch_);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
}

TEST_F(Resuming, RemovesFilesOfDroppedPeers) {
  ASSERT_EQ(run("out", {}).code, 0);
  for (const std::string own : {"model-3.txt", "peer-notes"})
    std::ofstream(scratch_ / ("out/" + own)) << "mine";
  const ProcessResult fewer = run("out", {"topology.peers=2"}, {"--resume"});
  EXPECT_EQ(fewer.code, 0) << fewer.err;
  EXPECT_EQ(names_in(scratch_ / "out"),
            (Args{"accounts.pb", "checkpoints", "incidents.jsonl", "model-0.safetensors",
                  "model-1.safetensors", "model-3.txt", "model.safetensors", "peer-0.jsonl", "peer-1.jsonl",
                  "peer-notes", "report.html", "run.yaml", "summary.json", "topology.svg"}));
}

TEST_F(Resuming, TrafficBaselineIsNotDoubleCounted) {
  ASSERT_EQ(run("out", {}).code, 0);
  const auto bytes = [&] { return summary(scratch_ / "out")["all_reduce_bytes_per_peer"].get<double>(); };
  ASSERT_EQ(run("out", {"topology.peers=3", "trainer.steps=80"}, {"--resume"}).code, 0);
  const double once = bytes();
  ASSERT_EQ(run("out", {"topology.peers=3", "trainer.steps=80"}, {"--resume"}).code, 0);
  EXPECT_EQ(bytes(), once);
}

// A stale summary would make a requeued job treat the run as finished and exit immediately.
TEST_F(Resuming, RemovesSummaryOfExtendedRun) {
  ASSERT_EQ(run("out", {}).code, 0);
  Process longer({"run", scratch_ / "out", "--resume", "--set", "trainer.steps=500", "--set",
                  "trainer.min_step_time=20 ms"},
                 scratch_);
  ASSERT_TRUE(longer.wait_for_stderr("resuming from step")) << longer.err();
  EXPECT_FALSE(fs::exists(scratch_ / "out/summary.json"));
}

TEST_F(Resuming, ElasticRunUsesAveragedModel) {
  const Args sets = {"membership={mode: elastic}", "trainer.min_step_time=5 ms"};
  ASSERT_EQ(run("out", sets).code, 0);
  for (const Args& now : {sets, Args{"membership.mode=fixed"}}) {
    const ProcessResult resumed = run("out", now, {"--resume"});
    EXPECT_EQ(resumed.code, 0) << resumed.err;
    EXPECT_NE(resumed.err.find("starting from the average of 4 saved models"), std::string::npos)
        << resumed.err;
  }
}

TEST_F(Resuming, StartsFromAnotherRunOnlyOnRequest) {
  const std::string tcp = "transport={backend: tcp}";
  ASSERT_EQ(run("first", {tcp}).code, 0);
  const Args sets = {tcp, "trainer.start_from=" + scratch_ / "first/checkpoints", "checkpoint.every=5 steps"};
  const ProcessResult second = run("second", sets);
  EXPECT_NE(second.err.find("a new run at step 0"), std::string::npos) << second.err;
  const Json start = rows(scratch_ / "second", 0).at(1);  // after the test of step 0
  EXPECT_EQ(start["step"], 5);
  EXPECT_LT(start["loss"], rows(scratch_ / "first", 0).at(1)["loss"]);
  const ProcessResult resumed = run("second", sets, {"--resume"});
  EXPECT_NE(resumed.err.find("resuming from step 60"), std::string::npos) << resumed.err;

  drop_last_checkpoint("first");
  fs::copy(checkpoint("second", 60), checkpoint("first", 60));
  const ProcessResult mixed = run("first", {tcp}, {"--resume"});
  EXPECT_EQ(mixed.code, 2);
  EXPECT_NE(mixed.err.find("has files of different runs"), std::string::npos) << mixed.err;
}

TEST_F(Resuming, SameCommandRepeatsExtendsOrReplacesTheRun) {
  const auto train = [&](const std::string& out, const std::string& set, const Args& flags = {}) {
    return run(out, {"transport={backend: tcp}", set}, flags);
  };
  ASSERT_EQ(train("out", "trainer.steps=30").code, 0);
  const std::string shorter = models("out");
  const ProcessResult again = train("out", "trainer.steps=30");
  EXPECT_NE(again.err.find("trained nothing"), std::string::npos) << again.err;
  EXPECT_TRUE(models("out") == shorter);
  const ProcessResult other = train("out", "trainer.optimizer.learning_rate=0.2");
  EXPECT_EQ(other.code, 2);
  EXPECT_NE(other.err.find("--resume"), std::string::npos) << other.err;

  const ProcessResult longer = train("out", "trainer.steps=60");
  EXPECT_NE(longer.err.find("resuming from step 30 of 60"), std::string::npos) << longer.err;
  const std::string extended = models("out");
  const ProcessResult whole = train("out", "trainer.steps=60", {"--force"});
  EXPECT_NE(whole.err.find("removed the checkpoints"), std::string::npos) << whole.err;
  EXPECT_EQ(whole.err.find("resuming"), std::string::npos) << whole.err;
  EXPECT_TRUE(models("out") == extended);
}

TEST_F(Resuming, StartsFreshWithoutCheckpoint) {
  const ProcessResult first = run("out", {}, {"--resume"});
  EXPECT_EQ(first.code, 0) << first.err;
  // Results of a run without checkpoints must not be overwritten.
  ASSERT_EQ(run("never", {"checkpoint={every: never}"}).code, 0);
  const ProcessResult rejected = run("never", {}, {"--resume"});
  EXPECT_EQ(rejected.code, 2);
  EXPECT_NE(rejected.err.find("no checkpoint to resume from"), std::string::npos) << rejected.err;
  const ProcessResult nowhere = gossamer({"run", file_, "--resume"}, scratch_);
  EXPECT_EQ(nowhere.code, 2);
  EXPECT_NE(nowhere.err.find("pass it with --out"), std::string::npos) << nowhere.err;
}

TEST_F(Resuming, NewAlgorithmKeepsSavedCodec) {
  ASSERT_EQ(run("out", {"trainer.steps=30"}, {"--transport", "tcp"}).code, 0);
  Args args = {"run", scratch_ / "out", "--resume", "--set", "algorithm=choco-sgd"};
  const std::string message = "resuming with choco-sgd and the saved compression.codec: sign";
  const ProcessResult result = gossamer(args, scratch_);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_NE(result.err.find(message), std::string::npos) << result.err;
  args.insert(args.end(), {"--set", "compression=top-k"});
  const ProcessResult another = gossamer(args, scratch_);
  EXPECT_EQ(another.code, 0) << another.err;
  EXPECT_EQ(another.err.find(message), std::string::npos) << another.err;
  EXPECT_NE(contents(scratch_ / "out/run.yaml").find("codec: top-k"), std::string::npos);
}

TEST_F(Resuming, RejectsIncompatibleConfig) {
  ASSERT_EQ(run("out", {}).code, 0);
  const ProcessResult other = run("out", {"trainer.dimension=80"}, {"--resume"});
  EXPECT_EQ(other.code, 2);
  EXPECT_NE(other.err.find("the saved model does not match"), std::string::npos) << other.err;
  const ProcessResult shorter = run("out", {"trainer.steps=40"}, {"--resume"});
  EXPECT_EQ(shorter.code, 2);
  EXPECT_NE(shorter.err.find("is at step 60, but the run ends at step 40"), std::string::npos) << shorter.err;
  const ProcessResult optimizer = run("out", {"trainer.optimizer.momentum=0.9"}, {"--resume"});
  EXPECT_EQ(optimizer.code, 2);
  EXPECT_NE(optimizer.err.find("momentum was enabled or disabled"), std::string::npos) << optimizer.err;
  // The rejected attempts left the run intact.
  const ProcessResult resumed = gossamer({"run", scratch_ / "out", "--resume"}, scratch_);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
}

// Slurm marks a job as failed if any peer was killed, even if the run finished without it.
TEST_F(Resuming, RequeuedFinishedJobExits) {
  Process::Variables slurm = {{"SLURM_PROCID", "0"},
                              {"SLURM_STEP_NUM_TASKS", "1"},
                              {"SLURM_STEP_NUM_NODES", "1"},
                              {"SLURM_JOB_ID", "7"},
                              {"SLURM_STEP_ID", "0"}};
  const Args args = {"peer", file_, "--peers", "1"};
  const ProcessResult first = gossamer(args, scratch_, slurm);
  ASSERT_EQ(first.code, 0) << first.err;
  slurm["SLURM_RESTART_COUNT"] = "1";
  const ProcessResult resumed = gossamer(args, scratch_, slurm);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("the run in out/run-7.0 has already finished"), std::string::npos)
      << resumed.err;
}

TEST_F(Resuming, OnlyOneConcurrentRunGetsDirectory) {
  for (const std::string name : {"first", "second", "third"}) {
    const std::string out = scratch_ / name;
    const auto begin = [&](const char* seed) {
      return Process({"run", file_, "--out", out, "--set", std::string("seed=") + seed}, scratch_);
    };
    Process one = begin("11"), other = begin("22");
    const ProcessResult results[] = {one.wait(), other.wait()};
    ASSERT_NE(results[0].code == 0, results[1].code == 0) << results[0].err << results[1].err;
    const int winner = results[0].code == 0 ? 0 : 1;
    EXPECT_EQ(results[1 - winner].code, 2) << results[1 - winner].err;
    const int seed = winner == 0 ? 11 : 22;
    EXPECT_EQ(summary(out)["seed"], seed);
    EXPECT_NE(contents(out + "/run.yaml").find("seed: " + std::to_string(seed)), std::string::npos);
  }
}

TEST_F(Resuming, RejectsDirectoryInUse) {
  for (const std::string transport : {"ucx", "tcp"}) {
    const std::string out = scratch_ / transport;
    Process first({"run", file_, "--out", out, "--transport", transport, "--set",
                   "trainer.min_step_time=50 ms", "--set", "trainer.steps=200"},
                  scratch_);
    ASSERT_TRUE(eventually(kTimeout, [&] { return fs::exists(out + "/checkpoints/25/manifest.json"); }))
        << first.err();
    for (const Args& flags : {Args{"--force"}, Args{"--resume"}}) {
      const ProcessResult second = run(transport, {}, flags);
      EXPECT_EQ(second.code, 2) << second.err;
      EXPECT_NE(second.err.find("is in use by another run"), std::string::npos) << second.err;
    }
    if (transport == "ucx") {
      const ProcessResult result = first.wait();
      EXPECT_EQ(result.code, 0) << result.err;
      continue;
    }
    // --force must not overwrite the checkpoints of a killed run.
    first.send(SIGKILL);
    first.wait();
    ASSERT_TRUE(all_exited(out));
    const ProcessResult over = run(transport, {}, {"--force"});
    EXPECT_EQ(over.code, 2) << over.err;
    EXPECT_NE(over.err.find("continue it with --resume"), std::string::npos) << over.err;
  }
}

TEST_F(Resuming, RejectedRunKeepsCheckpointInProgress) {
  const std::string out = scratch_ / "out";
  Process first({"run", file_, "--out", out, "--transport", "tcp", "--peers", "1", "--set",
                 "trainer.min_step_time=20 ms", "--set", "trainer.steps=500"},
                scratch_);
  ASSERT_TRUE(eventually(kTimeout, [&] { return fs::exists(out + "/checkpoints/25/manifest.json"); }))
      << first.err();
  for (const pid_t process : processes_with(out)) ::kill(process, SIGSTOP);
  fs::create_directories(out + "/checkpoints/1000");
  const Port port;
  const ProcessResult second = gossamer({"peer", out, "--resume", "--transport", "ucx", "--peers", "1",
                                         "--rank", "0", "--rendezvous", port.address()},
                                        scratch_);
  EXPECT_EQ(second.code, 2) << second.err;
  EXPECT_NE(second.err.find("is in use by another run"), std::string::npos) << second.err;
  EXPECT_TRUE(fs::exists(out + "/checkpoints/1000"));
}

TEST_F(Resuming, FailedCheckpointIsNotFatal) {
  // This transport uses no shared memory, to which the limit below would apply too.
  const Args sets = {"trainer.dimension=50000", "trainer.optimizer.momentum=0.9",
                     "transport={backend: ucx, ucx_tls: 'tcp,self'}"};
  // The peers inherit this limit, which fits a model but not a model plus its momentum.
  const test::FileSizeLimit limit(300'000);
  const ProcessResult result = run("out", sets);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_NE(result.err.find("the checkpoint at step 25 failed"), std::string::npos) << result.err;
  EXPECT_TRUE(names_in(scratch_ / "out/checkpoints").empty());
}

}  // namespace
}  // namespace gossamer::e2e::resume_test
