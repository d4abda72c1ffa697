// Peers that are started one by one, as srun does: which may join, and the errors of those that may not.
#include <gtest/gtest.h>
#include <sched.h>
#include <sys/resource.h>

#include <filesystem>
#include <memory>
#include <regex>

#include "tests/e2e/command.h"
#include "tests/e2e/synthetic.h"

namespace gossamer::e2e {
namespace {

class Joining : public testing::Test {
 protected:
  Words peer(int rank, const std::string& rendezvous, const Words& sets = {}) const {
    Words words = {"peer",         file_,      "--rank", std::to_string(rank), "--peers",  "4",
                   "--rendezvous", rendezvous, "--out",  scratch_ / "out",     "--verbose"};
    for (const std::string& set : sets) {
      words.push_back("--set");
      words.push_back(set);
    }
    return words;
  }
  std::unique_ptr<Process> start(const Words& words) const {
    return std::make_unique<Process>(words, scratch_);
  }

  Scratch scratch_;
  std::string file_ = scratch_.file("run.yaml",
                                    "topology: {family: ring, peers: 4}\n"
                                    "trainer: {task: quadratic, steps: 20}\n"
                                    "timeouts: {join: 3 s}\n");
};

TEST_F(Joining, FourPeersStartedByHandMakeOneRun) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (int rank = 3; rank >= 0; --rank)
    peers.push_back(start(peer(rank, port.address(), {"timeouts.join=30 s"})));
  for (auto& process : peers) {
    const Ended end = process->wait();
    EXPECT_EQ(end.code, 0) << end.err;
  }
  EXPECT_EQ(summary(scratch_ / "out")["peers"].size(), 4u);
}

// The topology file says how many peers there are, their names, and where they meet.
TEST_F(Joining, PeersWithNamesNeedNoOtherFlagAndWriteOverNoOtherRun) {
  const Port port(false);
  const std::string file = scratch_.file(
      "named.yaml",
      "topology:\n  peers: [{name: anna, host: 127.0.0.1, port: " + std::to_string(port.number()) +
          "}, {name: ben}, {name: carl}]\n  edges: [[anna, ben], [ben, carl]]\n"
          "trainer: {task: quadratic, steps: 20}\n");
  const auto run = [&] {
    std::vector<std::unique_ptr<Process>> peers;
    for (const char* name : {"carl", "anna", "ben"})
      peers.push_back(start({"peer", file, "--rank", name, "--out", scratch_ / "named"}));
    std::vector<Ended> ends;
    for (auto& process : peers) ends.push_back(process->wait());
    return ends;
  };
  for (const Ended& end : run()) EXPECT_EQ(end.code, 0) << end.err;
  EXPECT_EQ(summary(scratch_ / "named")["peers"].size(), 3u);
  EXPECT_NE(contents(scratch_ / "named/run.yaml").find("name: ben"), std::string::npos);
  for (const Ended& end : run()) {
    EXPECT_NE(end.code, 0);
    EXPECT_NE(end.err.find("is not empty"), std::string::npos) << end.err;
  }
  const Ended unknown = start({"peer", file, "--rank", "bem"})->wait();
  EXPECT_NE(unknown.err.find("did you mean `ben`?"), std::string::npos) << unknown.err;
}

// As containers of one pod: they have a loopback interface in common, but no memory.
TEST_F(Joining, PeersThatShareNoMemoryNeedATransport) {
  const Port port(false);
  const Words sets = {"topology={family: ring, peers: 2}"};
  const auto run = [&](const Words& more) {
    Words words = sets;
    words.insert(words.end(), more.begin(), more.end());
    std::vector<Ended> ends;
    std::vector<std::unique_ptr<Process>> peers;
    for (int rank = 0; rank < 2; ++rank) {
      if (::unshare(CLONE_NEWIPC) != 0) return ends;
      Words all = peer(rank, port.address(), words);
      all[5] = "2";
      all.push_back("--force");
      peers.push_back(start(all));
    }
    for (auto& process : peers) ends.push_back(process->wait());
    return ends;
  };
  const std::vector<Ended> rejected = run({});
  if (rejected.empty()) GTEST_SKIP() << "needs the right to make namespaces (root)";
  EXPECT_NE((rejected[0].err + rejected[1].err).find("set transport.ucx_tls to tcp,self"), std::string::npos)
      << rejected[0].err << rejected[1].err;
  for (const Ended& end : run({"transport.ucx_tls=tcp,self"})) EXPECT_EQ(end.code, 0) << end.err;
}

TEST_F(Joining, AMissingRankIsNamedWhenTheDeadlinePasses) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (const int rank : {0, 1, 3}) peers.push_back(start(peer(rank, port.address())));
  for (auto& process : peers) {
    const Ended end = process->wait();
    EXPECT_EQ(end.code, 6) << end.err;
    // Peers that give up at the same deadline may be missing in each other's lists.
    EXPECT_TRUE(std::regex_search(
        end.err, std::regex("gossamer: not all peers came within .*missing: ranks? ([^;]*2|1-3)")))
        << end.err;
    EXPECT_LT(end.seconds, 20);
  }
  EXPECT_EQ(names_in(scratch_ / "out"), std::vector<std::string>{}) << "no run, no files";
}

TEST_F(Joining, ATakenRankIsRejected) {
  const Port port(false);
  const auto coordinator = start(peer(0, port.address()));
  const auto first = start(peer(1, port.address()));
  ASSERT_TRUE(coordinator->says("rank 1 (host ")) << coordinator->err();
  const Ended second = start(peer(1, port.address()))->wait();
  EXPECT_EQ(second.code, 2) << second.err;
  EXPECT_NE(second.err.find("rank 1"), std::string::npos) << second.err;
  EXPECT_NE(second.err.find("taken"), std::string::npos) << second.err;
}

TEST_F(Joining, AnotherRunConfigIsRejected) {
  const Port port(false);
  const auto coordinator = start(peer(0, port.address()));
  ASSERT_TRUE(coordinator->says("collecting")) << coordinator->err();
  const Ended other = start(peer(1, port.address(), {"trainer.steps=21"}))->wait();
  EXPECT_EQ(other.code, 9) << other.err;
  EXPECT_NE(other.err.find("its trainer.steps is 21, that of the peer at the rendezvous is 20"),
            std::string::npos)
      << other.err;
  // It has come, so it is not missing.
  const Ended end = coordinator->wait();
  EXPECT_NE(end.err.find("1 of 4 peers came; missing: ranks 2 and 3; refused: rank 1 (host "),
            std::string::npos)
      << end.err;
}

// In each run, one peer fails before it knows the others.
TEST_F(Joining, TheOthersHearAtOnceWhyAPeerFails) {
  const std::map<int, std::pair<Words, std::string>> failing = {
      {0,
       {{"trainer={task: logistic, data: {format: idx, images: /nowhere, labels: /nowhere}}"}, "/nowhere"}},
      {2, {{"transport.interface=eht0"}, "no network interface, device or address matches eht0"}},
      {3, {{"trainer.steps=many"}, "trainer.steps"}}};
  for (const auto& [rank, mistake] : failing) {
    const Port port(false);
    std::vector<std::unique_ptr<Process>> peers;
    for (int each = 0; each < 4; ++each)
      peers.push_back(
          start(peer(each, port.address(), each == rank ? mistake.first : Words{"timeouts.join=50 s"})));
    for (int each = 0; each < 4; ++each) {
      const Ended end = peers[each]->wait();
      EXPECT_LT(end.seconds, 20) << end.err;
      EXPECT_NE(end.err.find(mistake.second), std::string::npos) << end.err;
      if (each == rank) continue;
      EXPECT_EQ(end.code, 11) << end.err;
      EXPECT_TRUE(std::regex_search(end.err, std::regex("gossamer: peer " + std::to_string(rank) +
                                                        " \\(host .*\\) failed before it joined: ")))
          << end.err;
    }
  }
}

// Peer 0 needs about 90 open files here.
TEST_F(Joining, ASmallSoftLimitOfOpenFilesIsRaised) {
  rlimit before{};
  ASSERT_EQ(::getrlimit(RLIMIT_NOFILE, &before), 0);
  const rlimit small{60, before.rlim_max};
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &small), 0);
  const Ended end =
      gossamer(run_of(file_, scratch_ / "out", {"topology.peers=16", "timeouts.join=50 s"}), scratch_);
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &before), 0);
  EXPECT_EQ(end.code, 0) << end.err;
}

// Module systems set such variables for every program.
TEST_F(Joining, VariablesThatAreNoKeysEndNoRun) {
  const Ended end = gossamer(run_of(file_, scratch_ / "out"), scratch_,
                             {{"GOSSAMER_HOME", "/opt"},
                              {"GOSSAMER_ROOT", "/opt"},
                              {"GOSSAMER_DIR", "/opt"},
                              {"GOSSAMER_VERSION", "1"}});
  EXPECT_EQ(end.code, 0) << end.err;
  EXPECT_EQ(end.err.find("GOSSAMER_"), std::string::npos) << end.err;
}

// By content: hosts may keep their data where they like.
TEST_F(Joining, PeersWithOtherDataAreRejectedAndThoseWithTheSameAreNot) {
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
      Words words = peer(rank, port.address(),
                         {"trainer={task: logistic, steps: 20, data: {format: idx, images: " + from +
                          "/train.images, labels: " + from + "/train.labels}}"});
      *(std::ranges::find(words, "--peers") + 1) = "2";
      peers.push_back(start(words));
    }
    peers[0]->wait();
    return peers[1]->wait();
  };
  EXPECT_EQ(run(scratch_ / "same").code, 0);
  std::filesystem::remove_all(scratch_ / "out");
  const Ended other = run(scratch_ / "other");
  EXPECT_EQ(other.code, 9);
  EXPECT_NE(other.err.find("it differs from the peer at the rendezvous in its data: "), std::string::npos)
      << other.err;
}

// By a program that says nothing, and by a run with other settings.
TEST_F(Joining, APortInUseIsSaidSo) {
  const Port silent(true), port(false);
  const auto other = start(peer(0, port.address(), {"timeouts.join=50 s"}));
  ASSERT_TRUE(other->says("collecting")) << other->err();
  for (const Port* taken : {&silent, &port}) {
    const Ended end = start(peer(0, taken->address(), {"timeouts.join=50 s", "trainer.steps=21"}))->wait();
    EXPECT_EQ(end.code, 8) << end.err;
    EXPECT_NE(end.err.find("port " + std::to_string(taken->number()) +
                           " of this host is in use by another program"),
              std::string::npos)
        << end.err;
    EXPECT_LT(end.seconds, 20);
  }
}

// As one of four tasks of `srun`.  Those that a person starts go on waiting for the right one.
TEST_F(Joining, AmongPeersOfALauncherOneWithAnotherRunConfigEndsAll) {
  const Port port(false);
  std::vector<std::unique_ptr<Process>> peers;
  for (int rank = 0; rank < 4; ++rank) {
    const std::string steps = rank == 2 ? "trainer.steps=21" : "trainer.steps=20";
    peers.push_back(std::make_unique<Process>(
        Words{"peer", file_, "--set", steps, "--set", "timeouts.join=50 s"}, scratch_,
        Process::Variables{{"GOSSAMER_RENDEZVOUS", port.address()},
                           {"SLURM_PROCID", std::to_string(rank)},
                           {"SLURM_STEP_NUM_TASKS", "4"},
                           {"SLURM_JOB_ID", "7"},
                           {"SLURM_STEP_ID", "0"}}));
  }
  for (auto& process : peers) {
    const Ended end = process->wait();
    EXPECT_EQ(end.code, 9) << end.err;
    EXPECT_NE(end.err.find("rank 2 (host "), std::string::npos) << end.err;
    EXPECT_NE(end.err.find("its trainer.steps is 21, that of the peer at the rendezvous is 20"),
              std::string::npos)
        << end.err;
    EXPECT_LT(end.seconds, 20);
  }
}

// The address is no loopback address, so the peers may be on several hosts.
TEST_F(Joining, OnlyRank0MakesAKeyAndTheOthersWaitForIt) {
  const Port port(false);
  const std::string home = scratch_ / "home", directory = home + "/.config/gossamer";
  const auto begin = [&] {
    return std::make_unique<Process>(
        peer(1, "0.0.0.0:" + std::to_string(port.number()), {"timeouts.join=1 s"}), scratch_,
        Process::Variables{{"HOME", home}, {"XDG_CONFIG_HOME", ""}});
  };
  const Ended without = begin()->wait();
  EXPECT_EQ(without.code, 3) << without.err;
  EXPECT_NE(without.err.find("there is no key at " + directory + "/key: copy it from the host of rank 0"),
            std::string::npos)
      << without.err;
  EXPECT_FALSE(std::filesystem::exists(home));
  const auto late = begin();
  ::usleep(500'000);
  std::filesystem::create_directories(directory);
  const std::string made = scratch_.file("key", std::string(64, 'a'));
  std::filesystem::permissions(made, std::filesystem::perms::owner_read);
  std::filesystem::rename(made, directory + "/key");
  EXPECT_NE(late->wait().err.find("found no run at"), std::string::npos) << late->err();
}

TEST_F(Joining, AsManyPeersAsTheTopologyHasOrNone) {
  const Ended end = gossamer({"peer", file_, "--rank", "0", "--rendezvous", "127.0.0.1:1"}, scratch_,
                             {{"GOSSAMER_PEERS", "3"}});
  EXPECT_EQ(end.code, 2) << end.err;
  EXPECT_NE(end.err.find("the topology has 4 peers, but this process is one of 3"), std::string::npos)
      << end.err;
}

}  // namespace
}  // namespace gossamer::e2e
