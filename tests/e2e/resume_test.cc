// Runs that were stopped, killed or damaged, and go on from their checkpoints.
#include <gtest/gtest.h>

#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <random>
#include <thread>

#include "gossip/algorithms.h"
#include "tests/e2e/command.h"
#include "tests/base/temp_dir.h"

namespace gossamer::e2e {
namespace {

namespace fs = std::filesystem;

// Each peer has another optimum, and its steps depend on all that an optimizer keeps.
constexpr const char* kRun =
    "trainer: {task: quadratic, dimension: 240, tensors: 4, condition: 4, heterogeneity: 0.3, noise: 0.05, "
    "batch_size: 1, steps: 60, optimizer: {learning_rate: 0.1}}\n"
    "checkpoint: {every: 25 steps}\n"
    "report: {interval_steps: 5}\n"
    "topology: {peers: 4}\n";

class Resuming : public testing::Test {
 protected:
  Ended run(const std::string& out, const Words& sets, Words flags = {}) {
    Words words = {"run", file_, "--out", scratch_ / out};
    for (const std::string& set : sets) words.insert(words.end(), {"--set", set});
    words.insert(words.end(), flags.begin(), flags.end());
    return gossamer(words, scratch_);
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

  Scratch scratch_;
  std::string file_ = scratch_.file("run.yaml", kRun);
};

struct Kind {
  std::string label;
  Words sets;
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
  if (asynchronous) {  // or as reproducible
    all.push_back({"backup_workers", {"algorithm=d-psgd", "synchronization.backup_workers=1"}});
    return all;
  }
  const Words choco = {"algorithm=choco-sgd", "compression={codec: top-k, ratio: 0.1}"};
  for (const std::string more :
       {"overlap=delayed", "overlap=layerwise", "synchronization={mode: sync, local_steps: 4}"}) {
    all.push_back({"choco_sgd_" + std::to_string(all.size()), choco});
    all.back().sets.push_back(more);
  }
  all.push_back({"outer_optimizer", {"synchronization.local_steps=3", "outer={lr: 0.7, momentum: 0.5}"}});
  all.push_back({"exact_averages", {"synchronization.average_every=4", "outer.momentum=0.3", "overlap=delayed"}});
  all.push_back({"adaptive_steps", {"synchronization.local_steps=9", "trainer.adapt_every=15"}});
  all.push_back({"all_reduce_delayed", {"algorithm=all-reduce", "overlap=delayed"}});
  return all;
}

class EveryKind : public Resuming, public testing::WithParamInterface<Kind> {};

TEST_P(EveryKind, EndsWithTheBitsOfTheUnbrokenRun) {
  Words sets = GetParam().sets;
  sets.push_back("transport={backend: loopback}");
  ASSERT_EQ(run("out", sets).code, 0);
  const std::string whole = models("out");
  const std::vector<Json> rows_of_whole = rows(scratch_ / "out", 2);
  ASSERT_TRUE(fs::exists(checkpoint("out", 50)));

  const Ended again = run("out", sets, {"--resume"});
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("goes on after step 50 of 60"), std::string::npos) << again.err;
  EXPECT_TRUE(models("out") == whole);
  // The rows, too, are those of one run.
  const std::vector<Json> rows_now = rows(scratch_ / "out", 2);
  ASSERT_EQ(rows_now.size(), rows_of_whole.size());
  // With `overlap: delayed` the round of a row's own step may end before the row is made, or after it.
  const int open = std::ranges::count(sets, "overlap=delayed") ? 1 : 0;
  for (std::size_t row = 0; row < rows_now.size(); ++row) {
    for (const char* key : {"step", "loss", "consensus_distance"})
      EXPECT_EQ(rows_now[row][key], rows_of_whole[row][key]) << key << " of row " << row;
    EXPECT_NEAR(rows_now[row]["round"], rows_of_whole[row]["round"], open) << "row " << row;
  }
}

INSTANTIATE_TEST_SUITE_P(Resuming, EveryKind, testing::ValuesIn(kinds(false)),
                         [](const auto& info) { return info.param.label; });

class EveryAsynchronousKind : public Resuming, public testing::WithParamInterface<Kind> {};

TEST_P(EveryAsynchronousKind, GoesOn) {
  Words sets = GetParam().sets;
  sets.push_back("transport={backend: loopback}");
  sets.push_back("trainer.min_step_time=5 ms");
  const Ended first = run("out", sets);
  ASSERT_EQ(first.code, 0) << first.err;
  ASSERT_FALSE(names_in(scratch_ / "out/checkpoints").empty()) << first.err;
  const Ended again = run("out", sets, {"--resume"});
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("goes on after step"), std::string::npos) << again.err;
  EXPECT_EQ(rows(scratch_ / "out", 3).back()["step"], 60);
}

INSTANTIATE_TEST_SUITE_P(Resuming, EveryAsynchronousKind, testing::ValuesIn(kinds(true)),
                         [](const auto& info) { return info.param.label; });

class Signals : public Resuming, public testing::WithParamInterface<int> {};

TEST_P(Signals, SaveTheRunBeforeItEnds) {
  ASSERT_EQ(run("whole", {}).code, 0);
  {
    Process stopped({"run", file_, "--out", scratch_ / "out", "--set", "trainer.min_step_time=20 ms", "--set",
                     "checkpoint={every: 10 min}"},
                    scratch_);
    ASSERT_TRUE(eventually(kTimeout, [&] {
      std::error_code error;
      return fs::file_size(scratch_ / "out/peer-3.jsonl", error) > 0 && !error;
    })) << stopped.err();
    stopped.send(GetParam());
    const Ended end = stopped.wait();
    EXPECT_EQ(end.code, 130) << end.err;
    EXPECT_NE(end.err.find("--resume goes on from there"), std::string::npos) << end.err;
  }
  const Ended again = gossamer({"run", scratch_ / "out", "--resume", "--set", "trainer.min_step_time=0 s"}, scratch_);
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_TRUE(models("out") == models("whole"));
}

INSTANTIATE_TEST_SUITE_P(Resuming, Signals, testing::Values(SIGINT, SIGTERM, SIGUSR1),
                         [](const auto& info) { return std::string(::sigabbrev_np(info.param)); });

TEST_F(Resuming, KilledAtRandomMomentsItEndsWithTheSameBits) {
  const char* const times = std::getenv("GOSSAMER_KILLS");  // tests/e2e/meson.build
  const int kills = times ? std::atoi(times) : 8;
  const Words sets = {"checkpoint={every: 3 steps}"};
  ASSERT_EQ(run("whole", sets).code, 0);
  std::mt19937 random(1);
  for (int kill = 0; kill < kills; ++kill) {
    // From the start again and again, so that each kill meets the run anywhere.
    if (kill % 4 == 0) fs::remove_all(scratch_ / "out");
    Process run(
        {"run", file_, "--out", scratch_ / "out", "--resume", "--set", sets[0], "--set", "trainer.min_step_time=4 ms"},
        scratch_);
    std::this_thread::sleep_for(std::chrono::milliseconds(50 + random() % 400));
    run.send(SIGKILL);
    run.wait();
    ASSERT_TRUE(nobody_left(scratch_ / "out"));
    if (kill % 4 != 3) continue;
    const Ended last = this->run("out", sets, {"--resume"});
    ASSERT_EQ(last.code, 0) << last.err;
    EXPECT_EQ(last.err.find("damaged"), std::string::npos) << last.err;
    EXPECT_TRUE(models("out") == models("whole")) << "after " << kill + 1 << " kills";
  }
}

TEST_F(Resuming, ADamagedCheckpointIsSaidAndTheOneBeforeIsTaken) {
  ASSERT_EQ(run("out", {}).code, 0);
  const std::string whole = models("out"), file = checkpoint("out", 50) + "/peer-2.safetensors";
  std::string bytes = contents(file);
  bytes[bytes.size() / 2] ^= 1;
  std::ofstream(file, std::ios::binary) << bytes;
  const Ended again = run("out", {}, {"--resume"});
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("peer-2.safetensors is damaged"), std::string::npos) << again.err;
  EXPECT_NE(again.err.find("goes on after step 25 of 60"), std::string::npos) << again.err;
  EXPECT_TRUE(models("out") == whole);
}

TEST_F(Resuming, AMissingFileOrOtherPeersBeginWithTheMean) {
  ASSERT_EQ(run("out", {}).code, 0);
  fs::remove_all(checkpoint("out", 25));
  fs::remove(checkpoint("out", 50) + "/peer-2.safetensors");
  const Ended again = run("out", {}, {"--resume"});
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("begins with the mean of 3 saved models"), std::string::npos) << again.err;
  EXPECT_EQ(rows(scratch_ / "out", 3).back()["step"], 60);

  ASSERT_EQ(run("more", {}).code, 0);
  const Ended more = run("more", {"topology.peers=6", "checkpoint={every: 5 steps}"}, {"--resume"});
  EXPECT_EQ(more.code, 0) << more.err;
  EXPECT_NE(more.err.find("begins with the mean of 4 saved models"), std::string::npos) << more.err;
  EXPECT_EQ(rows(scratch_ / "more", 5).back()["step"], 60);
  EXPECT_EQ(names_in(scratch_ / "more/checkpoints"), (Words{"55", "60"}));
}

TEST_F(Resuming, AnotherExchangeOrBatchBeginsWithTheMean) {
  const Words choco = {"algorithm=choco-sgd", "compression=sign"};
  ASSERT_EQ(run("out", choco).code, 0);
  for (const std::string other : {"topology=star", "topology.weights=lazy", "synchronization.local_steps=5",
                                  "overlap=delayed", "trainer.batch_size=2"}) {
    const std::string copy = "with-" + other;
    fs::copy(scratch_ / "out", scratch_ / copy, fs::copy_options::recursive);
    const Ended again = gossamer({"run", scratch_ / copy, "--resume", "--set", other}, scratch_);
    EXPECT_EQ(again.code, 0) << again.err;
    EXPECT_NE(again.err.find("had another exchange or batch size"), std::string::npos) << other << again.err;
    EXPECT_NE(again.err.find("begins with the mean of 4 saved models"), std::string::npos) << again.err;
  }
}

// The run would be tested on samples that it has learned.
TEST_F(Resuming, AnotherSplitOfTheDataIsRejected) {
  ASSERT_EQ(
      gossamer(digits("d-psgd", scratch_ / "out", {"trainer.epochs=2", "checkpoint.every=5 steps"}), scratch_)
          .code,
      0);
  for (const std::string other : {"seed=2", "trainer.data.test_fraction=0.3"}) {
    const Ended again = gossamer(
        {"run", scratch_ / "out", "--resume", "--set", "trainer.epochs=3", "--set", other}, scratch_);
    EXPECT_EQ(again.code, 2) << again.err;
    EXPECT_NE(again.err.find("had other data, or split them in another way"), std::string::npos) << again.err;
  }
  const Ended again = gossamer({"run", scratch_ / "out", "--resume", "--set", "trainer.epochs=3"}, scratch_);
  EXPECT_EQ(again.code, 0) << again.err;
}

TEST_F(Resuming, PeersThatAreNoLongerThereLeaveNoFiles) {
  ASSERT_EQ(run("out", {}).code, 0);
  for (const std::string own : {"model-3.txt", "peer-notes"})
    std::ofstream(scratch_ / ("out/" + own)) << "mine";
  const Ended fewer = run("out", {"topology.peers=2"}, {"--resume"});
  EXPECT_EQ(fewer.code, 0) << fewer.err;
  EXPECT_EQ(names_in(scratch_ / "out"),
            (Words{"checkpoints", "model-0.safetensors", "model-1.safetensors", "model-3.txt",
                   "model.safetensors", "peer-0.jsonl", "peer-1.jsonl", "peer-notes", "report.html",
                   "run.yaml", "summary.json", "topology.svg"}));
}

TEST_F(Resuming, BytesAndWhatAllReduceWouldSendAreOfTheSameSteps) {
  ASSERT_EQ(run("out", {}).code, 0);
  const auto bytes = [&] { return summary(scratch_ / "out")["all_reduce_bytes_per_peer"].get<double>(); };
  ASSERT_EQ(run("out", {"topology.peers=3", "trainer.steps=80"}, {"--resume"}).code, 0);
  const double once = bytes();
  ASSERT_EQ(run("out", {"topology.peers=3", "trainer.steps=80"}, {"--resume"}).code, 0);
  EXPECT_EQ(bytes(), once);
}

// A scheduler that starts its job again would find the summary, and do nothing.
TEST_F(Resuming, AFinishedRunThatGoesOnHasNoSummaryUntilItEnds) {
  ASSERT_EQ(run("out", {}).code, 0);
  Process longer(
      {"run", scratch_ / "out", "--resume", "--set", "trainer.steps=500", "--set", "trainer.min_step_time=20 ms"},
      scratch_);
  ASSERT_TRUE(longer.says("goes on after step")) << longer.err();
  EXPECT_FALSE(fs::exists(scratch_ / "out/summary.json"));
}

TEST_F(Resuming, AnElasticRunGoesOnFromTheMean) {
  const Words sets = {"membership={mode: elastic}", "trainer.min_step_time=5 ms"};
  ASSERT_EQ(run("out", sets).code, 0);
  for (const Words& now : {sets, Words{"membership.mode=fixed"}}) {
    const Ended again = run("out", now, {"--resume"});
    EXPECT_EQ(again.code, 0) << again.err;
    EXPECT_NE(again.err.find("begins with the mean of 4 saved models"), std::string::npos) << again.err;
  }
}

TEST_F(Resuming, WithoutACheckpointItBegins) {
  const Ended first = run("out", {}, {"--resume"});
  EXPECT_EQ(first.code, 0) << first.err;
  // Results of a run without checkpoints are not written over.
  ASSERT_EQ(run("never", {"checkpoint={every: never}"}).code, 0);
  const Ended rejected = run("never", {}, {"--resume"});
  EXPECT_EQ(rejected.code, 2);
  EXPECT_NE(rejected.err.find("no checkpoint to go on from"), std::string::npos) << rejected.err;
  const Ended nowhere = gossamer({"run", file_, "--resume"}, scratch_);
  EXPECT_EQ(nowhere.code, 2);
  EXPECT_NE(nowhere.err.find("name its folder with --out"), std::string::npos) << nowhere.err;
}

TEST_F(Resuming, AnotherAlgorithmSaysThatItKeepsTheCodecOfTheRun) {
  ASSERT_EQ(run("out", {"trainer.steps=30"}, {"--transport", "loopback"}).code, 0);
  Words words = {"run", scratch_ / "out", "--resume", "--set", "algorithm=choco-sgd"};
  const std::string said = "choco-sgd goes on with the run's compression.codec: none";
  const Ended end = gossamer(words, scratch_);
  EXPECT_EQ(end.code, 0) << end.err;
  EXPECT_NE(end.err.find(said), std::string::npos) << end.err;
  words.insert(words.end(), {"--set", "compression=top-k"});
  const Ended another = gossamer(words, scratch_);
  EXPECT_EQ(another.code, 0) << another.err;
  EXPECT_EQ(another.err.find(said), std::string::npos) << another.err;
  EXPECT_NE(contents(scratch_ / "out/run.yaml").find("codec: top-k"), std::string::npos);
}

TEST_F(Resuming, AnotherModelIsRejected) {
  ASSERT_EQ(run("out", {}).code, 0);
  const Ended other = run("out", {"trainer.dimension=80"}, {"--resume"});
  EXPECT_EQ(other.code, 2);
  EXPECT_NE(other.err.find("this is another model"), std::string::npos) << other.err;
  const Ended shorter = run("out", {"trainer.steps=40"}, {"--resume"});
  EXPECT_EQ(shorter.code, 2);
  EXPECT_NE(shorter.err.find("saved after step 50, and now it would end after step 40"), std::string::npos)
      << shorter.err;
  const Ended optimizer = run("out", {"trainer.optimizer.momentum=0.9"}, {"--resume"});
  EXPECT_EQ(optimizer.code, 2);
  EXPECT_NE(optimizer.err.find("momentum was switched on or off"), std::string::npos) << optimizer.err;
  // None has changed the run.
  const Ended again = gossamer({"run", scratch_ / "out", "--resume"}, scratch_);
  EXPECT_EQ(again.code, 0) << again.err;
}

// Slurm counts a job as failed if one of its peers was killed, even if the run went on without it.
TEST_F(Resuming, AJobWhoseRunHasEndedDoesNothingMore) {
  Process::Variables slurm = {{"SLURM_PROCID", "0"},
                              {"SLURM_STEP_NUM_TASKS", "1"},
                              {"SLURM_STEP_NUM_NODES", "1"},
                              {"SLURM_JOB_ID", "7"},
                              {"SLURM_STEP_ID", "0"}};
  const Words words = {"peer", file_, "--peers", "1"};
  const Ended first = gossamer(words, scratch_, slurm);
  ASSERT_EQ(first.code, 0) << first.err;
  slurm["SLURM_RESTART_COUNT"] = "1";
  const Ended again = gossamer(words, scratch_, slurm);
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("the run in out/run-7.0 has ended already"), std::string::npos) << again.err;
}

TEST_F(Resuming, OfTwoRunsThatBeginTogetherOneHasTheDirectory) {
  for (const std::string name : {"first", "second", "third"}) {
    const std::string out = scratch_ / name;
    const auto begin = [&](const char* seed) {
      return Process({"run", file_, "--out", out, "--set", std::string("seed=") + seed}, scratch_);
    };
    Process one = begin("11"), other = begin("22");
    const Ended ends[] = {one.wait(), other.wait()};
    ASSERT_NE(ends[0].code == 0, ends[1].code == 0) << ends[0].err << ends[1].err;
    const int winner = ends[0].code == 0 ? 0 : 1;
    EXPECT_EQ(ends[1 - winner].code, 2) << ends[1 - winner].err;
    const int seed = winner == 0 ? 11 : 22;
    EXPECT_EQ(summary(out)["seed"], seed);
    EXPECT_NE(contents(out + "/run.yaml").find("seed: " + std::to_string(seed)), std::string::npos);
  }
}

TEST_F(Resuming, ADirectoryHasOneRunAtATime) {
  for (const std::string transport : {"ucx", "loopback"}) {
    const std::string out = scratch_ / transport;
    Process first({"run", file_, "--out", out, "--transport", transport, "--set", "trainer.min_step_time=50 ms",
                   "--set", "trainer.steps=200"},
                  scratch_);
    ASSERT_TRUE(eventually(kTimeout, [&] { return fs::exists(out + "/checkpoints/25/manifest.json"); }))
        << first.err();
    for (const Words& flags : {Words{"--force"}, Words{"--resume"}}) {
      const Ended second = run(transport, {}, flags);
      EXPECT_EQ(second.code, 2) << second.err;
      EXPECT_NE(second.err.find("another run writes into"), std::string::npos) << second.err;
    }
    if (transport == "ucx") {
      const Ended end = first.wait();
      EXPECT_EQ(end.code, 0) << end.err;
      continue;
    }
    // What a killed run has saved is not written over by mistake.
    first.send(SIGKILL);
    first.wait();
    const Ended over = run(transport, {}, {"--force"});
    EXPECT_EQ(over.code, 2) << over.err;
    EXPECT_NE(over.err.find("let it go on with --resume"), std::string::npos) << over.err;
  }
}

TEST_F(Resuming, ARejectedRunLeavesTheCheckpointThatAnotherIsWriting) {
  const std::string out = scratch_ / "out";
  Process first({"run", file_, "--out", out, "--transport", "loopback", "--peers", "1", "--set",
                 "trainer.min_step_time=20 ms", "--set", "trainer.steps=500"},
                scratch_);
  ASSERT_TRUE(eventually(kTimeout, [&] { return fs::exists(out + "/checkpoints/25/manifest.json"); }))
      << first.err();
  first.send(SIGSTOP);
  fs::create_directories(out + "/checkpoints/1000");
  const Port port;
  const Ended second = gossamer({"peer", out, "--resume", "--transport", "ucx", "--peers", "1", "--rank", "0",
                                 "--rendezvous", port.address()},
                                scratch_);
  EXPECT_EQ(second.code, 2) << second.err;
  EXPECT_NE(second.err.find("another run writes into"), std::string::npos) << second.err;
  EXPECT_TRUE(fs::exists(out + "/checkpoints/1000"));
}

TEST_F(Resuming, ACheckpointThatFindsNoRoomDoesNotEndTheRun) {
  const Words sets = {"trainer.dimension=50000", "trainer.optimizer.momentum=0.9",
                      "transport={backend: loopback}"};
  // The peers inherit the limit, under which a model fits, but not a model and its momentum.
  const test::FileSizeLimit limit(300'000);
  const Ended end = run("out", sets);
  EXPECT_EQ(end.code, 0) << end.err;
  EXPECT_NE(end.err.find("the checkpoint after step 25 is not whole"), std::string::npos) << end.err;
  EXPECT_TRUE(names_in(scratch_ / "out/checkpoints").empty());
}

}  // namespace
}  // namespace gossamer::e2e
