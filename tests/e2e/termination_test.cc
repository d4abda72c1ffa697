// Tests early termination: a peer is killed or suspended, the user presses Ctrl-C, or the launcher dies.
#include <gtest/gtest.h>

#include <csignal>
#include <filesystem>
#include <memory>
#include <regex>

#include "tests/e2e/command.h"

namespace gossamer::e2e::termination_test {
namespace {

// Provides a run that continues until the test stops it.
class Termination : public testing::TestWithParam<const char*> {
 protected:
  Args sets() const {
    Args sets = {"trainer.steps=10000000", "report.interval_steps=1", "report.evaluate_every_epochs=0",
                 "timeouts={heartbeat_interval: 300 ms, heartbeat: 3 s, join: 30 s, stop: 60 min}"};
    if (*GetParam() != '\0') sets.push_back("transport.ucx_tls=" + std::string(GetParam()));
    return sets;
  }
  std::string out() const { return scratch_ / "out"; }
  Args launcher() const { return digits("choco-sgd", out(), sets()); }

  // Waits for the first metrics record, which shows that training has started.
  bool wait_for_training() const {
    return eventually(kTimeout, [&] {
      std::error_code error;
      return std::filesystem::file_size(out() + "/peer-7.jsonl", error) > 0 && !error;
    });
  }

  // Expects no temporary files or partial results.
  void expect_nothing_unfinished() const {
    for (const std::string& name : names_in(out()))
      EXPECT_TRUE(name == "run.yaml" || name == "incidents.jsonl" || name == "topology.svg" ||
                  name == "accounts.pb" || name == "checkpoints" || name == "watch.json" ||
                  name == ".lock" ||  // left by a killed aggregator
                  std::regex_match(name, std::regex("peer-\\d+\\.jsonl")))
          << name;
  }

  Scratch scratch_;
};

TEST_P(Termination, CtrlCExitsWith130) {
  Process run(launcher(), scratch_);
  ASSERT_TRUE(wait_for_training()) << run.err() << thread_dump(out());
  run.send(SIGINT);
  const ProcessResult result = run.wait();
  EXPECT_EQ(result.code, 130) << result.err;
  EXPECT_NE(result.err.find("stopped by a signal"), std::string::npos) << result.err;
  EXPECT_EQ(result.err.find("were killed"), std::string::npos) << result.err;
  EXPECT_TRUE(all_exited(out()));
  expect_nothing_unfinished();
}

TEST_P(Termination, PeersDieWithLauncher) {
  Process run(launcher(), scratch_);
  ASSERT_TRUE(wait_for_training()) << run.err() << thread_dump(out());
  EXPECT_EQ(processes_with(out()).size(), 9u);
  run.send(SIGKILL);
  EXPECT_EQ(run.wait().signal, SIGKILL);
  EXPECT_TRUE(all_exited(out(), std::chrono::seconds(5)));
  expect_nothing_unfinished();
}

TEST_P(Termination, ReportsKilledPeer) {
  Process run(launcher(), scratch_);
  ASSERT_TRUE(wait_for_training()) << run.err() << thread_dump(out());
  const pid_t victim = peer_process(out(), 3);
  ASSERT_GT(victim, 0);
  ASSERT_EQ(::kill(victim, SIGKILL), 0);
  const ProcessResult result = run.wait(kTimeout / 2);
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find("peer 3 was killed by signal 9"), std::string::npos) << result.err;
  EXPECT_TRUE(all_exited(out()));
  expect_nothing_unfinished();
}

TEST_P(Termination, ReportsSuspendedPeerOnce) {
  Process run(launcher(), scratch_);
  ASSERT_TRUE(wait_for_training()) << run.err() << thread_dump(out());
  const pid_t victim = peer_process(out(), 3);
  ASSERT_GT(victim, 0);
  ASSERT_EQ(::kill(victim, SIGSTOP), 0);
  const ProcessResult result = run.wait();
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find("peer 3 was suspended and had to be killed"), std::string::npos) << result.err;
  // Every survivor reports the dead peer's rank, host, PID and time since its last heartbeat. The launcher
  // prints only one of these lines.
  const std::regex line("\\[peer \\d\\] gossamer: peer 3 on \\S+ \\(pid " + std::to_string(victim) +
                        "\\) is gone: heartbeat timeout, silent for [3-9]\\.");
  EXPECT_EQ(std::distance(std::sregex_iterator(result.err.begin(), result.err.end(), line), {}), 1)
      << result.err;
  EXPECT_TRUE(all_exited(out()));
  expect_nothing_unfinished();
}

// Without a launcher, every survivor reports the failure.
TEST_P(Termination, ManuallyStartedPeersReportKilledPeer) {
  const std::string file = source_root() + "/examples/digits/choco-sgd.yaml";
  const Port port;
  std::vector<std::unique_ptr<Process>> peers;
  for (int rank = 0; rank < 8; ++rank) {
    Args args = {"peer",         file,           "--quiet", "--rank", std::to_string(rank), "--peers", "8",
                 "--rendezvous", port.address(), "--out",   out()};
    for (const std::string& set : sets()) {
      args.push_back("--set");
      args.push_back(set);
    }
    peers.push_back(std::make_unique<Process>(args, scratch_));
  }
  const auto all_output = [&] {
    std::string text;
    for (const auto& peer : peers)
      text += "process " + std::to_string(peer->pid()) + " printed: " + peer->err() + "\n";
    return text;
  };
  ASSERT_TRUE(wait_for_training()) << all_output() << thread_dump(out());
  peers[3]->send(SIGKILL);
  for (int rank = 0; rank < 8; ++rank) {
    const ProcessResult result = peers[static_cast<std::size_t>(rank)]->wait(kTimeout / 3);
    if (rank == 3) continue;
    EXPECT_EQ(result.code, 5) << result.err;
    const std::regex pattern(
        "gossamer: peer 3 on \\S+ \\(pid \\d+\\) is gone: (connection reset|process exited)");
    EXPECT_TRUE(std::regex_search(result.err, pattern)) << "peer " << rank << ":\n" << result.err;
  }
  expect_nothing_unfinished();
}

INSTANTIATE_TEST_SUITE_P(, Termination, testing::Values("", "tcp,self"),
                         [](const auto& info) { return *info.param ? "over_tcp" : "over_shared_memory"; });

}  // namespace
}  // namespace gossamer::e2e::termination_test
