// Tests the rendezvous of individually started peers, as under srun. Where a failure must be reported without
// waiting, the join timeout is far longer than the test's own.
#include <gtest/gtest.h>
#include <sched.h>
#include <sys/resource.h>

#include <filesystem>
#include <memory>
#include <regex>

#include "tests/e2e/command.h"
#include "tests/e2e/synthetic.h"

namespace gossamer::e2e::joining_test {
namespace {

class Joining : public testing::Test {
 protected:
  Args peer(int rank, const std::string& rendezvous, const Args& sets = {}) const {
    Args args = {"peer",         file_,      "--rank", std::to_string(rank), "--peers",  "4",
                 "--rendezvous", rendezvous, "--out",  scratch_ / "out",     "--verbose"};
    for (const std::string& set : sets) {
      args.push_back("--set");
      args.push_back(set);
    }
    return args;
  }
  std::unique_ptr<Process> start(const Args& args) const { return std::make_unique<Process>(args, scratch_); }

  Scratch scratch_;
  std::string file_ = scratch_.file("run.yaml",
                                    "algorithm: d-psgd\n"
                                    "topology: {family: ring, peers: 4}\n"
                                    "trainer: {task: quadratic, steps: 20}\n"
                                    "timeouts: {join: 3 s}\n");
};

TEST_F(Joining, ManuallyStartedPeersFormRun) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (int rank = 3; rank >= 0; --rank)
    peers.push_back(start(peer(rank, port.address(), {"timeouts.join=30 s"})));
  for (auto& process : peers) {
    const ProcessResult result = process->wait();
    EXPECT_EQ(result.code, 0) << result.err;
  }
  EXPECT_EQ(summary(scratch_ / "out")["peers"].size(), 4u);
}

// The topology provides the world size, the peer names and the rendezvous address.
TEST_F(Joining, NamedPeersUseTopologyAndKeepExistingOutput) {
  const Port port(false);
  const std::string file =
      scratch_.file("named.yaml",
                    "algorithm: d-psgd\n"
                    "topology:\n  peers: [{name: anna, host: 127.0.0.1, port: " +
                        std::to_string(port.number()) +
                        "}, {name: ben}, {name: carl}]\n  edges: [[anna, ben], [ben, carl]]\n"
                        "trainer: {task: quadratic, steps: 20}\n");
  const auto run = [&] {
    std::vector<std::unique_ptr<Process>> peers;
    for (const char* name : {"carl", "anna", "ben"})
      peers.push_back(start({"peer", file, "--rank", name, "--out", scratch_ / "named"}));
    std::vector<ProcessResult> results;
    for (auto& process : peers) results.push_back(process->wait());
    return results;
  };
  for (const ProcessResult& result : run()) EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_EQ(summary(scratch_ / "named")["peers"].size(), 3u);
  EXPECT_NE(contents(scratch_ / "named/run.yaml").find("name: ben"), std::string::npos);
  std::string output;
  for (const ProcessResult& result : run()) {
    EXPECT_EQ(result.code, 0) << result.err;
    output += result.err;
  }
  EXPECT_NE(output.find("trained nothing"), std::string::npos) << output;
  const ProcessResult unknown = start({"peer", file, "--rank", "bem"})->wait();
  EXPECT_NE(unknown.err.find("did you mean `ben`?"), std::string::npos) << unknown.err;
}

// Simulates containers that share a network namespace but have separate IPC namespaces.
TEST_F(Joining, PeersWithoutSharedMemoryNeedTcp) {
  const Port port(false);
  const Args sets = {"topology={family: ring, peers: 2}"};
  const auto run = [&](const Args& more) {
    Args args = sets;
    args.insert(args.end(), more.begin(), more.end());
    std::vector<ProcessResult> results;
    std::vector<std::unique_ptr<Process>> peers;
    for (int rank = 0; rank < 2; ++rank) {
      if (::unshare(CLONE_NEWIPC) != 0) return results;
      Args all = peer(rank, port.address(), args);
      all[5] = "2";
      all.push_back("--force");
      peers.push_back(start(all));
    }
    for (auto& process : peers) results.push_back(process->wait());
    return results;
  };
  const std::vector<ProcessResult> rejected = run({"transport.backend=ucx"});
  if (rejected.empty()) GTEST_SKIP() << "needs permission to create namespaces (root)";
  EXPECT_NE((rejected[0].err + rejected[1].err).find("set transport.ucx_tls to tcp,self"), std::string::npos)
      << rejected[0].err << rejected[1].err;
  for (const ProcessResult& result : run({})) EXPECT_EQ(result.code, 0) << result.err;
  for (const ProcessResult& result : run({"transport.backend=ucx", "transport.ucx_tls=tcp,self"}))
    EXPECT_EQ(result.code, 0) << result.err;
}

TEST_F(Joining, TimeoutNamesMissingRank) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (const int rank : {0, 1, 3}) peers.push_back(start(peer(rank, port.address())));
  for (auto& process : peers) {
    const ProcessResult result = process->wait();
    EXPECT_EQ(result.code, 6) << result.err;
    // Peers that time out simultaneously may also list each other as missing.
    EXPECT_TRUE(std::regex_search(
        result.err, std::regex("gossamer: rendezvous timed out after .*missing: peers? ([^;]*2|1-3)")))
        << result.err;
  }
  EXPECT_EQ(names_in(scratch_ / "out"), std::vector<std::string>{})
      << "a failed rendezvous must not write files";
}

TEST_F(Joining, RejectsDuplicateRank) {
  const Port port(false);
  const Args patient = {"timeouts.join=60 min"};
  const auto coordinator = start(peer(0, port.address(), patient));
  const auto first = start(peer(1, port.address(), patient));
  ASSERT_TRUE(coordinator->wait_for_stderr("peer 1 (host ")) << coordinator->err();
  const ProcessResult second = start(peer(1, port.address(), patient))->wait();
  EXPECT_EQ(second.code, 2) << second.err;
  EXPECT_NE(second.err.find("rank 1"), std::string::npos) << second.err;
  EXPECT_NE(second.err.find("taken"), std::string::npos) << second.err;
}

TEST_F(Joining, RejectsConfigMismatch) {
  const Port port(false);
  const auto coordinator = start(peer(0, port.address()));
  ASSERT_TRUE(coordinator->wait_for_stderr("rendezvous for")) << coordinator->err();
  const ProcessResult other = start(peer(1, port.address(), {"trainer.steps=21"}))->wait();
  EXPECT_EQ(other.code, 9) << other.err;
  EXPECT_NE(other.err.find("trainer.steps is 21 on the joining peer but 20 on the coordinator"),
            std::string::npos)
      << other.err;
  // The rejected peer is not listed as missing.
  const ProcessResult result = coordinator->wait();
  EXPECT_NE(result.err.find("1 of 4 peers joined; missing: peers 2 and 3; rejected: peer 1 (host "),
            std::string::npos)
      << result.err;
}

// In each case, one peer fails before the rendezvous.
TEST_F(Joining, PropagatesStartupFailure) {
  const std::map<int, std::pair<Args, std::string>> failing = {
      {0,
       {{"trainer={task: logistic, data: {format: idx, images: /nowhere, labels: /nowhere}}"}, "/nowhere"}},
      {2, {{"transport.interface=eht0"}, "no network interface, device or address matches eht0"}},
      {3, {{"trainer.steps=many"}, "trainer.steps"}}};
  for (const auto& [rank, mistake] : failing) {
    const Port port(false);
    std::vector<std::unique_ptr<Process>> peers;
    for (int each = 0; each < 4; ++each)
      peers.push_back(
          start(peer(each, port.address(), each == rank ? mistake.first : Args{"timeouts.join=60 min"})));
    for (int each = 0; each < 4; ++each) {
      const ProcessResult result = peers[each]->wait();
      EXPECT_NE(result.err.find(mistake.second), std::string::npos) << result.err;
      if (each == rank) continue;
      EXPECT_EQ(result.code, 11) << result.err;
      EXPECT_TRUE(std::regex_search(result.err, std::regex("gossamer: peer " + std::to_string(rank) +
                                                           " \\(host .*\\) failed before it joined: ")))
          << result.err;
    }
  }
}

// Peer 0 needs about 90 open files here.
TEST_F(Joining, RaisesSoftOpenFileLimit) {
  rlimit before{};
  ASSERT_EQ(::getrlimit(RLIMIT_NOFILE, &before), 0);
  const rlimit small{60, before.rlim_max};
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &small), 0);
  const ProcessResult result =
      gossamer(run_args(file_, scratch_ / "out", {"topology.peers=16", "timeouts.join=60 min"}), scratch_);
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &before), 0);
  EXPECT_EQ(result.code, 0) << result.err;
}

// On HPC clusters, `module load` sets variables such as <PACKAGE>_HOME and <PACKAGE>_ROOT.
TEST_F(Joining, IgnoresUnrelatedVariables) {
  const ProcessResult result = gossamer(run_args(file_, scratch_ / "out"), scratch_,
                                        {{"GOSSAMER_HOME", "/opt"},
                                         {"GOSSAMER_ROOT", "/opt"},
                                         {"GOSSAMER_DIR", "/opt"},
                                         {"GOSSAMER_VERSION", "1"}});
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_EQ(result.err.find("GOSSAMER_"), std::string::npos) << result.err;
}

// Hosts may store the same dataset under different paths.
TEST_F(Joining, ComparesDatasetsByContent) {
  write_two_classes(scratch_, 400, 100);
  for (const char* directory : {"/same", "/other"})
    std::filesystem::create_directory(scratch_.directory() + directory);
  for (const char* half : {"train", "test"})
    for (const char* kind : {".images", ".labels"}) {
      const std::string name = std::string(half) + kind;
      std::filesystem::copy(scratch_ / name, scratch_ / "same/" + name);
      std::filesystem::copy(scratch_ / name, scratch_ / "other/" + name);
    }
  std::string changed = contents(scratch_ / "other/train.labels");
  changed.back() ^= 1;
  scratch_.file("other/train.labels", changed);
  const auto run = [&](const std::string& directory) {
    const Port port(false);
    std::vector<std::unique_ptr<Process>> peers;
    for (const int rank : {0, 1}) {
      const std::string from = rank == 0 ? scratch_.directory() : directory;
      Args args = peer(rank, port.address(),
                       {"trainer={task: logistic, steps: 20, data: {format: idx, images: " + from +
                        "/train.images, labels: " + from + "/train.labels}}"});
      *(std::ranges::find(args, "--peers") + 1) = "2";
      peers.push_back(start(args));
    }
    peers[0]->wait();
    return peers[1]->wait();
  };
  EXPECT_EQ(run(scratch_ / "same").code, 0);
  std::filesystem::remove_all(scratch_ / "out");
  const ProcessResult other = run(scratch_ / "other");
  EXPECT_EQ(other.code, 9);
  EXPECT_NE(other.err.find("mismatch in data between the joining peer and the coordinator; "),
            std::string::npos)
      << other.err;
}

// The port is held by an unresponsive program, or by a run with a different config.
TEST_F(Joining, ReportsPortInUse) {
  const Port silent(true), port(false);
  const auto other = start(peer(0, port.address(), {"timeouts.join=60 min"}));
  ASSERT_TRUE(other->wait_for_stderr("rendezvous for")) << other->err();
  for (const Port* taken : {&silent, &port}) {
    const ProcessResult result =
        start(peer(0, taken->address(), {"timeouts.join=60 min", "trainer.steps=21"}))->wait();
    EXPECT_EQ(result.code, 8) << result.err;
    EXPECT_NE(result.err.find("port " + std::to_string(taken->number()) +
                              " of this host is in use by another program"),
              std::string::npos)
        << result.err;
  }
}

// A launcher never replaces a rejected peer, so the other peers must fail instead of waiting.
TEST_F(Joining, ConfigMismatchUnderLauncherFailsAllPeers) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (int rank = 0; rank < 4; ++rank) {
    const std::string steps = rank == 2 ? "trainer.steps=21" : "trainer.steps=20";
    peers.push_back(std::make_unique<Process>(
        Args{"peer", file_, "--set", steps, "--set", "timeouts.join=60 min"}, scratch_,
        Process::Variables{{"GOSSAMER_RENDEZVOUS", port.address()},
                           {"SLURM_PROCID", std::to_string(rank)},
                           {"SLURM_STEP_NUM_TASKS", "4"},
                           {"SLURM_JOB_ID", "7"},
                           {"SLURM_STEP_ID", "0"}}));
  }
  for (auto& process : peers) {
    const ProcessResult result = process->wait();
    EXPECT_EQ(result.code, 9) << result.err;
    EXPECT_NE(result.err.find("peer 2 (host "), std::string::npos) << result.err;
    EXPECT_NE(result.err.find("trainer.steps is 21 on the joining peer but 20 on the coordinator"),
              std::string::npos)
        << result.err;
  }
}

TEST_F(Joining, AnyRankCreatesTheKey) {
  const Port port(false);
  const auto begin = [&](int rank, const std::string& home) {
    return std::make_unique<Process>(
        peer(rank, "0.0.0.0:" + std::to_string(port.number()), {"timeouts.join=60 min"}), scratch_,
        Process::Variables{{"HOME", scratch_ / home}, {"XDG_CONFIG_HOME", ""}});
  };
  std::vector<std::unique_ptr<Process>> peers;
  peers.push_back(begin(1, "shared"));
  const auto has_key = [&] { return std::filesystem::exists(scratch_ / "shared/.config/gossamer/key"); };
  ASSERT_TRUE(eventually(std::chrono::seconds(60), has_key));
  peers.push_back(begin(0, "shared"));

  const ProcessResult separate = begin(2, "separate")->wait();
  EXPECT_EQ(separate.code, 9) << separate.err;
  EXPECT_NE(separate.err.find("copy the file to every host"), std::string::npos) << separate.err;

  for (const int rank : {2, 3}) peers.push_back(begin(rank, "shared"));
  for (auto& process : peers) EXPECT_EQ(process->wait().code, 0) << process->err();
}

TEST_F(Joining, RejectsWorldSizeMismatch) {
  const ProcessResult result = gossamer({"peer", file_, "--rank", "0", "--rendezvous", "127.0.0.1:1"},
                                        scratch_, {{"GOSSAMER_PEERS", "3"}});
  EXPECT_EQ(result.code, 2) << result.err;
  EXPECT_NE(result.err.find("the topology has 4 nodes, but the run has 3 peers"), std::string::npos)
      << result.err;
}

}  // namespace
}  // namespace gossamer::e2e::joining_test
