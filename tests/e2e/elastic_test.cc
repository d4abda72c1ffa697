// Tests elastic runs by killing and suspending real processes.
#include <gtest/gtest.h>

#include <algorithm>
#include <csignal>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <regex>

#include "tests/base/timeout_scale.h"
#include "tests/e2e/command.h"
#include "tests/e2e/synthetic.h"

namespace gossamer::e2e::elastic_test {
namespace {

constexpr std::size_t kPeers = 8;
constexpr int kSteps = 120;
// Lets a run outlast the restarts of its peers, each of which can take seconds on a busy machine.
const std::string kSlowSteps = "trainer.min_step_time=" + std::to_string(60 * kTimeoutScale) + " ms";

std::size_t count(const std::string& text, const std::string& what) {
  std::size_t times = 0;
  for (std::size_t at = text.find(what); at != std::string::npos; at = text.find(what, at + 1)) ++times;
  return times;
}

class Elastic : public testing::Test {
 protected:
  static void SetUpTestSuite() {
    shared_ = new Scratch;
    write_two_classes(*shared_, 4000, 20000);
  }
  static void TearDownTestSuite() { delete shared_; }

  std::string out() const { return scratch_ / "out"; }

  static Args with(Args args, const Args& sets) {
    for (const std::string& set : sets) {
      args.push_back("--set");
      args.push_back(set);
    }
    return args;
  }

  // The long join and stop timeouts make a test fail if the run waits for either.
  static std::string file() {
    return shared_->file(
        "run.yaml",
        "algorithm: d-psgd\n"
        "topology: {family: ring, peers: 8}\n"
        "trainer:\n"
        "  task: logistic\n"
        "  data: {format: idx, images: train.images, labels: train.labels, "
        "test_images: test.images, test_labels: test.labels}\n"
        "  optimizer: {learning_rate: 0.5}\n"
        "  schedule: {kind: cosine}\n"
        "  steps: " +
            std::to_string(kSteps) +
            "\n"
            "report: {interval_steps: 5, evaluate_every_epochs: 0}\n"
            "timeouts: {heartbeat_interval: 300 ms, join: 60 min, stop: 60 min, heartbeat: " +
            std::to_string(3 * kTimeoutScale) + " s}\n");
  }

  // Launches an elastic run in the background.
  void start(Args sets = {}) {
    const bool restarts = std::ranges::find(sets, "membership.restarts=0") == sets.end();
    sets.insert(sets.begin(), {restarts ? "membership={mode: elastic, restarts: 3, restart_after: 50 ms}"
                                        : "membership={mode: elastic}",
                               "trainer.min_step_time=20 ms"});
    run_ = std::make_unique<Process>(with({"run", file(), "--out", out()}, sets), scratch_);
  }
  bool wait_for_step(int step) const {
    return eventually(kTimeout, [&] {
      std::error_code error;
      if (std::filesystem::file_size(out() + "/peer-0.jsonl", error) == 0 || error) return false;
      const std::string text = contents(out() + "/peer-0.jsonl");
      const std::size_t end = text.rfind('\n'),
                        begin = end == std::string::npos ? end : text.rfind('\n', end - 1);
      if (end == std::string::npos) return false;
      const std::size_t line = begin == std::string::npos ? 0 : begin + 1;
      const Json row = Json::parse(text.substr(line, end - line), nullptr, false);
      return !row.is_discarded() && row["step"].get<int>() >= step;
    });
  }
  pid_t signal(std::size_t rank, int number = SIGKILL) const {
    const pid_t pid = peer_process(out(), rank);
    EXPECT_GT(pid, 0) << "peer " << rank << " is not running:\n" << run_->err();
    if (pid > 0) {
      EXPECT_EQ(::kill(pid, number), 0);
    }
    return pid;
  }
  bool wait_for_rejoin(std::size_t rank, std::size_t incarnations = 1) const {
    const std::regex line("\\[peer " + std::to_string(rank) + "\\] info +became a member");
    return eventually(kTimeout, [&] {
      const std::string text = run_->err();
      return std::distance(std::sregex_iterator(text.begin(), text.end(), line), {}) >=
             static_cast<std::ptrdiff_t>(incarnations);
    });
  }

  // Returns the averaged model's loss in a run without failures.
  double baseline_loss(Args sets) const {
    static std::map<Args, double> known;
    if (const auto found = known.find(sets); found != known.end()) return found->second;
    double& loss = known[sets];
    const std::string baseline = scratch_ / "baseline";
    // Without the run's pace, asynchronous peers would take turns on the cores, and end at another loss.
    if (std::ranges::count(sets, "algorithm=ad-psgd") > 0)
      sets.push_back("trainer.min_step_time=" + std::to_string(20 * kTimeoutScale) + " ms");
    sets.push_back("transport={backend: tcp}");
    const ProcessResult result =
        gossamer(with({"run", file(), "--quiet", "--out", baseline}, sets), scratch_);
    EXPECT_EQ(result.code, 0) << result.err;
    return loss = summary(baseline)["mean_model"]["loss"];
  }

  // Expects the run to succeed with `peers` peers, a report, and a loss within 1% of a failure-free run.
  ProcessResult expect_success(std::size_t peers, const Args& sets = {}) {
    const ProcessResult result = run_->wait();
    EXPECT_EQ(result.code, 0) << result.err;
    if (result.code != 0) return result;
    const Json all = summary(out());
    EXPECT_EQ(all["peers"].size(), peers) << result.err;
    for (const Json& one : all["peers"]) {
      // Asynchronous peers take different shares of the job's steps.
      const Json step =
          all["algorithm"] == "ad-psgd" ? rows(out(), one["peer"]).back()["step"] : one["steps"];
      EXPECT_EQ(step, kSteps) << one["peer"];
    }
    const double loss = baseline_loss(sets);
    EXPECT_NEAR(all["mean_model"]["loss"].get<double>(), loss, 0.01 * loss) << result.err;
    EXPECT_NE(contents(out() + "/report.html").find("</html>"), std::string::npos);
    EXPECT_TRUE(all_exited(out()));
    return result;
  }

  static Scratch* shared_;
  Scratch scratch_;
  std::unique_ptr<Process> run_;
};

Scratch* Elastic::shared_ = nullptr;

struct Kind {
  const char* label;
  Args sets;
};
void PrintTo(const Kind& kind, std::ostream* out) { *out << kind.label; }

class ElasticKinds : public Elastic, public testing::WithParamInterface<Kind> {};

TEST_P(ElasticKinds, RestartsKilledPeer) {
  Args slow = GetParam().sets;
  slow.push_back(kSlowSteps);
  start(slow);
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(3);
  ASSERT_TRUE(wait_for_rejoin(3)) << run_->err();
  Args sets = GetParam().sets;
  std::erase_if(sets, [](const std::string& set) { return set.starts_with("transport"); });
  const ProcessResult result = expect_success(kPeers, sets);
  EXPECT_EQ(
      count(result.err, "peer 3 was killed by signal 9 (Killed); restarting it in 0.05 s (attempt 1 of 3)"),
      1u)
      << result.err;
  EXPECT_EQ(count(result.err, "is gone"), 1u) << "the failure must be logged only once:\n" << result.err;
  EXPECT_EQ(result.err.find("replica mismatch"), std::string::npos) << result.err;
  // Time and counters continue across incarnations.
  const auto all = rows(out(), 3);
  for (std::size_t i = 1; i < all.size(); ++i) {
    for (const char* key : {"step", "seconds"})
      EXPECT_GT(all[i][key].get<double>(), all[i - 1][key].get<double>()) << key << " in row " << i;
    // If communication overlaps computation, two rows may have the same counters.
    for (const char* key : {"bytes_sent", "bytes_received"})
      EXPECT_GE(all[i][key].get<double>(), all[i - 1][key].get<double>()) << key << " in row " << i;
  }
  EXPECT_GT(summary(out())["peers"][3]["bytes_sent"].get<double>(), all.front()["bytes_sent"].get<double>());
}

INSTANTIATE_TEST_SUITE_P(, ElasticKinds,
                         testing::Values(Kind{"d_psgd", {}}, Kind{"tcp", {"transport.ucx_tls=tcp,self"}},
                                         Kind{"delayed", {"overlap=delayed"}},
                                         Kind{"layerwise", {"overlap=layerwise", "bucket_mib=0.0001"}},
                                         Kind{"choco_sgd",
                                              {"algorithm=choco-sgd", "compression={codec: qsgd, bits: 4}",
                                               "internal.verify_replicas"}},
                                         Kind{"ad_psgd", {"algorithm=ad-psgd"}}),
                         [](const auto& info) { return info.param.label; });

// Payloads of 800 kB use zero-copy transfers, so the killed peers and the survivors have mapped each other's
// memory.
TEST_F(Elastic, SurvivesKillDuringZeroCopy) {
  // All peers have the same optimum, so the result does not depend on the downtime.
  start(
      {"trainer={task: quadratic, dimension: 200000, condition: 2, heterogeneity: 0, noise: 0, "
       "batch_size: 1, steps: " +
       std::to_string(kSteps) + ", min_step_time: 60 ms, optimizer: {learning_rate: 0.2}}"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  for (const std::size_t rank : {3, 6}) signal(rank);
  for (const std::size_t rank : {3, 6}) ASSERT_TRUE(wait_for_rejoin(rank)) << run_->err();
  const ProcessResult result = run_->wait();
  ASSERT_EQ(result.code, 0) << result.err;
  const Json all = summary(out());
  EXPECT_EQ(all["peers"].size(), kPeers) << result.err;
  for (const Json& one : all["peers"]) {
    EXPECT_EQ(one["steps"], kSteps) << one["peer"];
    EXPECT_LT(one["loss"].get<double>(), 1e-3) << one["peer"];
  }
  // The loss is relative to the optimum and starts at 8.
  EXPECT_LT(all["mean_model"]["loss"].get<double>(), 1e-3) << result.err;
}

TEST_F(Elastic, SurvivorsFinishWithoutRestarts) {
  start({"membership.restarts=0"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(3);
  const ProcessResult result = expect_success(kPeers - 1);
  EXPECT_EQ(count(result.err, "peer 3 was killed by signal 9 (Killed); not restarting it"), 1u) << result.err;
  const Json all = summary(out());
  for (const Json& one : all["peers"]) EXPECT_NE(one["peer"], 3);
  EXPECT_FALSE(std::filesystem::exists(out() + "/model-3.safetensors"));
  EXPECT_GE(rows(out(), 3).size(), 3u) << "the dead peer's records must be kept";
}

TEST_F(Elastic, SuspendedPeerIsEvictedAndRejoins) {
  start({"membership.restarts=0"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  const pid_t paused = signal(3, SIGSTOP);
  ASSERT_TRUE(run_->wait_for_stderr("is gone: heartbeat timeout")) << run_->err();
  EXPECT_EQ(::kill(paused, SIGCONT), 0);
  ASSERT_TRUE(wait_for_rejoin(3)) << run_->err();
  EXPECT_EQ(peer_process(out(), 3), paused);
  expect_success(kPeers);
}

TEST_F(Elastic, NewAggregatorTakesDirectoryLock) {
  start({"membership.restarts=0", "trainer.min_step_time=80 ms"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  const pid_t paused = signal(0, SIGSTOP);
  ASSERT_TRUE(run_->wait_for_stderr("is now the metrics aggregator")) << run_->err();
  EXPECT_EQ(::kill(paused, SIGCONT), 0);
  EXPECT_TRUE(eventually(kTimeout, [&] {
    std::ifstream lock(out() + "/.lock");
    std::string word;
    pid_t owner = 0;
    return lock >> word >> owner && owner != paused;
  })) << run_->err();
  const ProcessResult other = gossamer({"run", out() + "/run.yaml", "--out", out(), "--force"}, scratch_);
  EXPECT_EQ(other.code, 2) << other.err;
  EXPECT_NE(other.err.find("is in use by another run"), std::string::npos) << other.err;
  expect_success(kPeers);
}

TEST_F(Elastic, TwoKilledNeighboursRejoin) {
  start({kSlowSteps});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  for (const std::size_t rank : {3, 4}) signal(rank);
  for (const std::size_t rank : {3, 4}) ASSERT_TRUE(wait_for_rejoin(rank)) << run_->err();
  expect_success(kPeers);
}

TEST_F(Elastic, RejoinSurvivesLossOfModelSource) {
  start({kSlowSteps});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(3);
  ASSERT_TRUE(eventually(kTimeout, [&] {
    return run_->err().find("[peer 3] info    the run is in progress") != std::string::npos;
  })) << run_->err();
  signal(2);  // the peer that sends the model
  for (const std::size_t rank : {3, 2}) ASSERT_TRUE(wait_for_rejoin(rank)) << run_->err();
  expect_success(kPeers);
}

// One peer leaves gracefully while the others agree on a view without the killed one.
TEST_F(Elastic, HandlesConcurrentAbortAndKill) {
  start({kSlowSteps});  // the stopping peer first saves a checkpoint
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(4);
  signal(6, SIGTERM);
  for (const std::size_t rank : {4, 6}) ASSERT_TRUE(wait_for_rejoin(rank)) << run_->err();
  const ProcessResult result = expect_success(kPeers);
  EXPECT_EQ(count(result.err, "peer 6 stopped: asked to stop; continuing without it"), 1u) << result.err;
  EXPECT_EQ(count(result.err, "peer 6 exited with code 130: stopped on request; restarting it"), 1u)
      << result.err;
}

TEST_F(Elastic, PeerRejoinsTwice) {
  start({kSlowSteps});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(7);
  ASSERT_TRUE(wait_for_rejoin(7)) << run_->err();
  signal(7);
  ASSERT_TRUE(wait_for_rejoin(7, 2)) << run_->err();
  const ProcessResult result = expect_success(kPeers);
  EXPECT_EQ(count(result.err, "(attempt 2 of 3)"), 1u) << result.err;
}

// The kill lands before, during or just after the broadcast of the initial model.
TEST_F(Elastic, PeerKilledDuringStartupRejoins) {
  start({kSlowSteps});
  ASSERT_TRUE(eventually(kTimeout, [&] { return peer_process(out(), 5) > 0; }));
  ::usleep(100'000);
  signal(5);
  expect_success(kPeers);
}

// The restarted peer finds the others finishing or already gone.
TEST_F(Elastic, LateKillDoesNotBlockCompletion) {
  for (const char* algorithm : {"d-psgd", "ad-psgd"}) {
    start({"algorithm=" + std::string(algorithm)});
    ASSERT_TRUE(wait_for_step(kSteps - 10)) << run_->err();
    if (const pid_t peer = peer_process(out(), 6); peer > 0) ::kill(peer, SIGKILL);  // it may have finished
    const ProcessResult result = run_->wait();
    EXPECT_EQ(result.code, 0) << result.err;
    EXPECT_GE(summary(out())["peers"].size(), kPeers - 1);
    EXPECT_TRUE(all_exited(out()));
    std::filesystem::remove_all(out());
  }
}

class AggregatorFailover : public Elastic {};

// Rank 0 is the initial metrics aggregator. Its successor appends to the same files.
TEST_F(AggregatorFailover, SuccessorWritesResults) {
  for (const char* algorithm : {"d-psgd", "ad-psgd"}) {
    const Args sets = {"algorithm=" + std::string(algorithm), "membership.restarts=0"};
    start(sets);
    ASSERT_TRUE(wait_for_step(30)) << run_->err();
    signal(0);
    const ProcessResult result = expect_success(kPeers - 1, {sets[0]});
    EXPECT_EQ(count(result.err, "peer 1 is now the metrics aggregator"), 1u) << result.err;
    EXPECT_GE(rows(out(), 0).size(), 5u) << "rank 0's records must be kept";
    for (const std::size_t peer : {1, 5}) {
      const auto all = rows(out(), peer);
      EXPECT_EQ(all.back()["step"], kSteps);
      EXPECT_GE(all.size(), static_cast<std::size_t>(kSteps) / 5 - 3);
      for (std::size_t i = 1; i < all.size(); ++i)
        for (const char* key : {"step", "seconds", "bytes_sent"})
          EXPECT_GT(all[i][key].get<double>(), all[i - 1][key].get<double>()) << key << " in row " << i;
    }
    EXPECT_FALSE(std::filesystem::exists(out() + "/model-0.safetensors"));
    EXPECT_TRUE(std::filesystem::exists(out() + "/model.safetensors"));
    for (const char* directory : {"out", "baseline"}) std::filesystem::remove_all(scratch_ / directory);
  }
}

TEST_F(AggregatorFailover, Rank0Rejoins) {
  start({kSlowSteps});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(0);
  ASSERT_TRUE(wait_for_rejoin(0)) << run_->err();
  const ProcessResult result = expect_success(kPeers);
  EXPECT_EQ(count(result.err, "is now the metrics aggregator"), 1u) << result.err;
  const auto all = rows(out(), 0);
  EXPECT_EQ(all.back()["step"], kSteps);
  for (std::size_t i = 1; i < all.size(); ++i)
    for (const char* key : {"step", "seconds"})
      EXPECT_GT(all[i][key].get<double>(), all[i - 1][key].get<double>()) << key << " in row " << i;
}

TEST_F(AggregatorFailover, FailsOverTwice) {
  start({kSlowSteps});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(0);
  ASSERT_TRUE(run_->wait_for_stderr("peer 1 is now the metrics aggregator")) << run_->err();
  ASSERT_TRUE(wait_for_rejoin(0)) << run_->err();
  signal(1);
  ASSERT_TRUE(run_->wait_for_stderr("peer 0 is now the metrics aggregator")) << run_->err();
  ASSERT_TRUE(wait_for_rejoin(1)) << run_->err();
  expect_success(kPeers);
}

// The aggregator dies while the others send their results, or just afterwards.
TEST_F(AggregatorFailover, SurvivesKillAtEndOfRun) {
  for (const char* algorithm : {"d-psgd", "ad-psgd"})
    for (const int before : {5, 0}) {
      start({"algorithm=" + std::string(algorithm), "membership.restarts=0"});
      ASSERT_TRUE(wait_for_step(kSteps - before)) << run_->err();
      if (const pid_t aggregator = peer_process(out(), 0); aggregator > 0) ::kill(aggregator, SIGKILL);
      const ProcessResult result = run_->wait();
      EXPECT_EQ(result.code, 0) << result.err;
      EXPECT_GE(summary(out())["peers"].size(), kPeers - 1) << result.err << summary(out())["peers"];
      EXPECT_TRUE(all_exited(out()));
      std::filesystem::remove_all(out());
    }
}

TEST_F(AggregatorFailover, ParameterServerLossIsFatal) {
  start({"algorithm=parameter-server-async", "topology.family=star"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(0);
  const ProcessResult result = run_->wait();
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find("the parameter server (peer 0) was lost"), std::string::npos) << result.err;
  EXPECT_TRUE(all_exited(out()));
}

TEST_F(Elastic, MinorityStopsAndCheckpoints) {
  start({"membership.restarts=0", "timeouts.rejoin=8 s"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  for (std::size_t rank = 1; rank <= 5; ++rank) signal(rank, SIGSTOP);  // makes the failures simultaneous
  for (std::size_t rank = 1; rank <= 5; ++rank) signal(rank);
  const ProcessResult result = run_->wait();
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find("3 of 8 members are left (peers 1, 2, 3, 4, 5 are gone)"), std::string::npos)
      << result.err;
  EXPECT_TRUE(all_exited(out()));
  // The survivors' progress is saved.
  EXPECT_NE(result.err.find("saved an emergency checkpoint at step"), std::string::npos) << result.err;
  const ProcessResult resumed = gossamer({"run", out(), "--resume"}, scratch_);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("starting from the average of 3 saved models (step"), std::string::npos)
      << result.err << resumed.err;
}

// A checkpoint that waits for a missing peer's file must not block the end of the run.
class ElasticCheckpoints : public Elastic {
 protected:
  void expect_end() {
    const ProcessResult result = run_->wait(std::chrono::seconds(30));
    EXPECT_EQ(result.code, 0) << result.err << thread_dump(out());
    EXPECT_EQ(result.err.find("earlier checkpoints are kept"), std::string::npos) << result.err;
  }
};

TEST_F(ElasticCheckpoints, DoNotWaitForFinishedPeers) {
  start({"algorithm=ad-psgd", "checkpoint.every=10 steps", "timeouts.heartbeat=60 min"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(0, SIGSTOP);
  // The others take over the steps of peer 0.
  const std::string last = out() + "/checkpoints/" + std::to_string(kSteps) + "/peer-4.safetensors";
  EXPECT_TRUE(eventually(kTimeout, [&] { return std::filesystem::exists(last); })) << run_->err();
  signal(0, SIGCONT);
  expect_end();
}

// Only models that are a few steps apart are averaged, so the steps are slow compared with the signals.
TEST_F(ElasticCheckpoints, IncludeAllPeersAfterStaggeredStop) {
  start({"membership.restarts=0", "trainer.min_step_time=500 ms"});
  ASSERT_TRUE(wait_for_step(5)) << run_->err();
  std::vector<pid_t> processes;
  for (std::size_t rank = 0; rank < kPeers; ++rank) processes.push_back(peer_process(out(), rank));
  for (std::size_t rank = kPeers; rank-- > 0;) {
    ASSERT_GT(processes[rank], 0) << run_->err();
    ::kill(processes[rank], SIGTERM);
    if (rank != kPeers - 2) continue;
    // The remaining peers continue without the first two.
    ASSERT_TRUE(eventually(kTimeout, [&] { return count(run_->err(), "exited with code 130") >= 2; }))
        << run_->err();
  }
  const std::string end = run_->wait().err;
  const ProcessResult resumed =
      gossamer(with({"run", out(), "--resume"}, {"trainer.min_step_time=0 s"}), scratch_);
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_NE(resumed.err.find("starting from the average of 8 saved models"), std::string::npos)
      << end << resumed.err;
}

TEST_F(ElasticCheckpoints, DoNotWaitForEarlierIncarnation) {
  start({"algorithm=ad-psgd", "checkpoint.every=20 steps", "trainer.steps=200"});
  ASSERT_TRUE(wait_for_step(10)) << run_->err();
  for (const std::size_t rank : {3, 5}) signal(rank, SIGSTOP);
  ASSERT_TRUE(eventually(kTimeout, [&] {
    std::error_code absent;
    for (const auto& step : std::filesystem::directory_iterator(out() + "/checkpoints", absent))
      if (std::filesystem::exists(step.path() / "peer-0.safetensors", absent)) return true;
    return false;
  })) << run_->err();
  signal(3);
  ASSERT_TRUE(wait_for_rejoin(3)) << run_->err();
  signal(5, SIGCONT);
  expect_end();
}

TEST_F(Elastic, CtrlCCancelsPendingRestart) {
  start({"membership.restart_after=60 min"});
  ASSERT_TRUE(wait_for_step(15)) << run_->err();
  signal(3);
  ASSERT_TRUE(run_->wait_for_stderr("is gone")) << run_->err();
  run_->send(SIGINT);
  const ProcessResult result = run_->wait();
  EXPECT_EQ(result.code, 130) << result.err;
  EXPECT_TRUE(all_exited(out()));
}

TEST_F(Elastic, ManuallyRestartedPeerRejoins) {
  const Port port;
  const std::string run = file();
  const auto peer = [&](std::size_t rank, const Args& more) {
    Args args = {"peer", run, "--rank", std::to_string(rank), "--peers", "8", "--rendezvous", port.address()};
    args.insert(args.end(), more.begin(), more.end());
    return std::make_unique<Process>(with(args, {"membership={mode: elastic}", kSlowSteps}), scratch_);
  };
  std::vector<std::unique_ptr<Process>> peers;
  for (std::size_t rank = 0; rank < kPeers; ++rank) peers.push_back(peer(rank, {"--out", out()}));
  ASSERT_TRUE(wait_for_step(15)) << peers[0]->err();
  peers[3]->send(SIGKILL);
  EXPECT_EQ(peers[3]->wait().signal, SIGKILL);
  peers[3] = peer(3, {});  // gets the output directory from the other peers
  for (auto& process : peers) {
    const ProcessResult result = process->wait();
    EXPECT_EQ(result.code, 0) << result.err;
  }
  EXPECT_EQ(summary(out())["peers"].size(), kPeers);
  EXPECT_EQ(summary(out())["peers"][3]["steps"], kSteps);
}

}  // namespace
}  // namespace gossamer::e2e::elastic_test
