#include "runtime/config/launch_info.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <set>
#include <string>

namespace gossamer::launch_info_test {
namespace {

std::string rejection(const LaunchFlags& flags, const Environment& environment) {
  const auto info = detect_launch_info(flags, environment);
  return info ? "no error" : info.error().message;
}

TEST(LaunchInfo, AppliesPrecedence) {
  const Environment slurm = {{"SLURM_PROCID", "3"},
                             {"SLURM_STEP_NUM_TASKS", "8"},
                             {"SLURM_JOB_ID", "1000"},
                             {"SLURM_STEP_ID", "2"},
                             {"SLURM_JOB_NODELIST", "node[01-09],other"},
                             {"SLURM_STEP_NODELIST", "node[07-09],other"}};
  auto info = detect_launch_info({}, slurm);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rank, 3u);
  EXPECT_EQ(info->peers, 8u);
  EXPECT_EQ(info->rendezvous, "node07:21002");
  EXPECT_EQ(info->source, "Slurm");
  EXPECT_EQ(info->launch, "Slurm 1000.2");

  Environment own = slurm;
  own["GOSSAMER_RANK"] = "1";
  own["GOSSAMER_RENDEZVOUS"] = "[::1]:5000";
  info = detect_launch_info({}, own);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rank, 1u);
  EXPECT_EQ(info->peers, 8u);
  EXPECT_EQ(info->rendezvous, "[::1]:5000");

  info = detect_launch_info({.rank = 2, .peers = 4, .rendezvous = "a:1"}, own);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rank, 2u);
  EXPECT_EQ(info->peers, 4u);
  EXPECT_EQ(info->rendezvous, "a:1");
  EXPECT_EQ(info->source, "flags");
  EXPECT_EQ(info->launch, "") << "a peer with an explicit rank has no launch ID";
}

TEST(LaunchInfo, PrefersMpirunInsideSlurm) {
  const auto info = detect_launch_info({}, {{"SLURM_PROCID", "0"},
                                            {"SLURM_STEP_NUM_TASKS", "1"},
                                            {"OMPI_COMM_WORLD_RANK", "2"},
                                            {"OMPI_COMM_WORLD_SIZE", "4"},
                                            {"MASTER_ADDR", "head"},
                                            {"MASTER_PORT", "29500"}});
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rank, 2u);
  EXPECT_EQ(info->peers, 4u);
  EXPECT_EQ(info->rendezvous, "head:29500");
  EXPECT_EQ(info->source, "Open MPI");
}

// Returns "rank/peers from source", or the error. Each element of `layers` overrides the previous ones.
std::string nested(const std::vector<Environment>& layers) {
  Environment environment;
  for (const Environment& layer : layers)
    for (const auto& [name, value] : layer) environment[name] = value;
  environment.insert({{"MASTER_ADDR", "head"}, {"MASTER_PORT", "29500"}});
  const auto info = detect_launch_info({}, environment, {.alone = true});
  if (!info) return info.error().message;
  return std::to_string(info->rank) + "/" + std::to_string(info->peers) + " from " + info->source;
}

const Environment kSrun = {{"SLURM_PROCID", "1"},
                           {"SLURM_STEP_NUM_TASKS", "2"},
                           {"SLURM_JOB_ID", "7"},
                           {"SLURM_STEP_ID", "0"},
                           {"SLURM_STEP_NODELIST", "n[1-2]"}},
                  kMpirun = {{"OMPI_COMM_WORLD_RANK", "1"}, {"OMPI_COMM_WORLD_SIZE", "2"}},
                  kHydra = {{"PMI_RANK", "1"}, {"PMI_SIZE", "2"}};

Environment ranked(const char* rank, const char* size) { return {{"RANK", rank}, {"WORLD_SIZE", size}}; }

TEST(LaunchInfo, TorchrunWinsInsideAnyLauncher) {
  const Environment torchrun = {{"TORCHELASTIC_RUN_ID", "none"}},
                    gossamer = {
                        {"GOSSAMER_RANK", "1"}, {"GOSSAMER_PEERS", "2"}, {"GOSSAMER_LOCAL_RANK", "0"}};
  for (const Environment& outer : {kSrun, kMpirun, kHydra, gossamer}) {
    EXPECT_EQ(nested({outer, torchrun, ranked("5", "8")}), "5/8 from torchrun") << outer.begin()->first;
    EXPECT_EQ(nested({outer, torchrun, ranked("0", "2")}), "0/2 from torchrun") << outer.begin()->first;
  }
  EXPECT_EQ(nested({torchrun, gossamer, ranked("1", "2")}), "1/2 from environment") << "gossamer.launch()";
}

TEST(LaunchInfo, SeparateTorchrunJobsDoNotTrainAlone) {
  const Environment standalone = {{"TORCHELASTIC_RUN_ID", "none"}, {"GROUP_WORLD_SIZE", "1"}},
                    spanning = {{"TORCHELASTIC_RUN_ID", "none"}, {"GROUP_WORLD_SIZE", "2"}},
                    peer = {{"GOSSAMER_RANK", "1"}, {"GOSSAMER_PEERS", "2"}, {"GOSSAMER_RENDEZVOUS", "a:1"}},
                    gossamer_run = {{"GOSSAMER_LOCAL_RANK", "0"}};
  for (const Environment& outer : {kSrun, kMpirun, kHydra}) {
    EXPECT_NE(nested({outer, standalone, ranked("0", "2")}).find("separate models"), std::string::npos);
    EXPECT_EQ(nested({outer, standalone, peer, ranked("0", "2")}), "1/2 from environment");
    EXPECT_EQ(nested({outer, spanning, ranked("5", "8")}), "5/8 from torchrun");
  }
  EXPECT_EQ(nested({gossamer_run, peer, standalone, ranked("0", "1")}), "1/2 from environment");
  EXPECT_EQ(nested({gossamer_run, peer, spanning, ranked("5", "8")}), "5/8 from torchrun");
}

TEST(LaunchInfo, VariablesThatRepeatSlurmsKeepItsJob) {
  Environment environment = kSrun;
  environment.merge(ranked("1", "2"));
  environment.insert({{"SLURM_RESTART_COUNT", "1"}, {"MASTER_ADDR", "head"}, {"MASTER_PORT", "29500"}});
  const auto info = detect_launch_info({}, environment);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->source, "Slurm");
  EXPECT_EQ(info->job, "7.0");
  EXPECT_TRUE(info->requeued);
}

TEST(LaunchInfo, RejectsConflictingVariables) {
  for (const Environment& outer : {kSrun, kMpirun, kHydra}) {
    EXPECT_TRUE(nested({outer, ranked("1", "2")}).starts_with("1/2 from "));
    EXPECT_EQ(nested({outer, ranked("5", "8")}), "5/8 from torchrun") << "each task started four workers";
    for (const Environment& stale : {ranked("0", "2"), ranked("0", "1")}) {
      EXPECT_NE(nested({outer, stale}).find(" conflict with "), std::string::npos) << nested({outer, stale});
      EXPECT_EQ(nested({outer,
                        stale,
                        {{"GOSSAMER_RANK", "2"}, {"GOSSAMER_PEERS", "3"}, {"GOSSAMER_RENDEZVOUS", "a:1"}}}),
                "2/3 from environment");
    }
  }
  EXPECT_NE(nested({kMpirun, {{"PMI_RANK", "0"}, {"PMI_SIZE", "4"}}}).find(" conflict with "),
            std::string::npos);
}

TEST(LaunchInfo, RunsAloneInInteractiveSlurmShell) {
  const Environment shell = {{"SLURM_PROCID", "0"}, {"SLURM_PTY_PORT", "40000"}};
  EXPECT_EQ(nested({kSrun, shell}), "0/1 from alone");
  EXPECT_EQ(nested({kSrun, shell, {{"PMI_RANK", "0"}, {"PMI_SIZE", "2"}, {"PMI_JOBID", "7.0"}}}),
            "0/1 from alone");
  EXPECT_EQ(nested({kSrun, shell, kMpirun}), "1/2 from Open MPI");
  EXPECT_EQ(nested({kSrun, shell, {{"SLURM_TASK_PID", std::to_string(::getpgrp())}}}), "0/2 from Slurm");
}

TEST(LaunchInfo, SingleHostUsesLoopback) {
  Environment slurm = {{"SLURM_PROCID", "1"},  {"SLURM_STEP_NUM_TASKS", "2"}, {"SLURM_JOB_ID", "7"},
                       {"SLURM_STEP_ID", "0"}, {"SLURM_STEP_NODELIST", "n1"}, {"SLURM_STEP_NUM_NODES", "1"}};
  auto info = detect_launch_info({}, slurm);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rendezvous, "127.0.0.1:23267");
  slurm["SLURM_STEP_NUM_NODES"] = "2";
  EXPECT_EQ(detect_launch_info({}, slurm)->rendezvous, "n1:23267");

  const Environment mpirun = {{"OMPI_COMM_WORLD_RANK", "1"},
                              {"OMPI_COMM_WORLD_SIZE", "4"},
                              {"OMPI_COMM_WORLD_LOCAL_SIZE", "4"},
                              {"PMIX_NAMESPACE", "1234"}};
  info = detect_launch_info({}, mpirun);
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rendezvous.substr(0, 11), "127.0.0.1:2");
}

TEST(LaunchInfo, SlurmStepsGetDistinctPorts) {
  Environment slurm = {{"SLURM_PROCID", "0"}, {"SLURM_STEP_NUM_TASKS", "2"}, {"SLURM_STEP_NODELIST", "n1"}};
  std::set<std::string> addresses;
  for (int job = 4000; job < 4020; ++job)
    for (int step = 0; step < 50; ++step) {
      slurm["SLURM_JOB_ID"] = std::to_string(job);
      slurm["SLURM_STEP_ID"] = std::to_string(step);
      const auto info = detect_launch_info({}, slurm);
      ASSERT_TRUE(info) << info.error().message;
      addresses.insert(info->rendezvous);
      EXPECT_EQ(info->job, std::to_string(job) + "." + std::to_string(step));
    }
  EXPECT_EQ(addresses.size(), 1000u);
}

TEST(LaunchInfo, IgnoresSlurmBatchScript) {
  EXPECT_NE(rejection({}, {{"SLURM_PROCID", "0"}, {"SLURM_NTASKS", "8"}, {"SLURM_JOB_ID", "1"}})
                .find("inside a batch script"),
            std::string::npos);
}

TEST(LaunchInfo, DetectsLauncherStore) {
  const auto store = [](const Environment& environment) {
    const auto info = detect_launch_info({}, environment);
    EXPECT_TRUE(info) << info.error().message;
    EXPECT_EQ(info->rendezvous, "");
    return info->store;
  };
  const LauncherStore mpirun = store({{"OMPI_COMM_WORLD_RANK", "1"},
                                      {"OMPI_COMM_WORLD_SIZE", "4"},
                                      {"OMPI_COMM_WORLD_LOCAL_SIZE", "2"},
                                      {"PMIX_NAMESPACE", "1234"}});
  EXPECT_EQ(mpirun.kind, LauncherStore::Kind::pmix);
  const LauncherStore hydra = store({{"PMI_RANK", "1"}, {"PMI_SIZE", "4"}, {"PMI_FD", "6"}});
  EXPECT_EQ(hydra.kind, LauncherStore::Kind::pmi);
  EXPECT_EQ(hydra.address, "6");
  Environment torchrun = {{"RANK", "1"},
                          {"WORLD_SIZE", "4"},
                          {"MASTER_ADDR", "head"},
                          {"MASTER_PORT", "29500"},
                          {"TORCHELASTIC_USE_AGENT_STORE", "True"}};
  EXPECT_EQ(store(torchrun).kind, LauncherStore::Kind::torchrun);
  EXPECT_EQ(store(torchrun).address, "head:29500");
  // Anyone can write to that store, so a user can choose not to trust it.
  Environment explicit_address = torchrun;
  explicit_address["GOSSAMER_RENDEZVOUS"] = "head:29400";
  EXPECT_EQ(detect_launch_info({}, explicit_address)->rendezvous, "head:29400");
  // Without an agent store, as under Kubeflow, MASTER_PORT is free for the rendezvous.
  torchrun.erase("TORCHELASTIC_USE_AGENT_STORE");
  EXPECT_EQ(detect_launch_info({}, torchrun)->rendezvous, "head:29500");
  // srun --mpi=pmi2 uses a different protocol.
  const auto srun = detect_launch_info({}, {{"PMI_RANK", "1"},
                                            {"PMI_SIZE", "4"},
                                            {"PMI_FD", "6"},
                                            {"PMI_JOBID", "8.0"},
                                            {"SLURM_PROCID", "1"},
                                            {"SLURM_STEP_NUM_TASKS", "4"},
                                            {"SLURM_JOB_ID", "8"},
                                            {"SLURM_STEP_ID", "0"},
                                            {"SLURM_STEP_NODELIST", "n[1-2]"}});
  ASSERT_TRUE(srun) << srun.error().message;
  EXPECT_EQ(srun->rendezvous.substr(0, 4), "n1:2");
}

TEST(LaunchInfo, RejectsMissingOrInvalidValues) {
  EXPECT_NE(rejection({}, {}).find("use --rank, set GOSSAMER_RANK"), std::string::npos);
  EXPECT_NE(rejection({.rank = 0}, {}).find("use --peers or set GOSSAMER_PEERS"), std::string::npos);
  EXPECT_NE(rejection({.rank = 0, .peers = 2}, {}).find("set GOSSAMER_RENDEZVOUS to host:port"),
            std::string::npos);
  EXPECT_EQ(rejection({.rank = 0, .peers = 1}, {}), "no error") << "a single peer needs no rendezvous";
  EXPECT_EQ(rejection({.rank = 4, .peers = 4, .rendezvous = "a:1"}, {}),
            "rank 4 is out of range for 4 peers; expected 0 to 3");
  EXPECT_EQ(rejection({}, {{"GOSSAMER_RANK", "x"}}),
            "environment variable GOSSAMER_RANK: `x` is not a non-negative integer, and the topology names "
            "no peers");
  for (const char* bad : {"host", "host:", ":5", "host:0", "host:65536", "host:5x", "::1:5000"})
    EXPECT_NE(rejection({.rank = 0, .peers = 2, .rendezvous = bad}, {}).find("invalid rendezvous address"),
              std::string::npos)
        << bad;
  for (const char* good : {"host:1", "10.0.0.1:65535", "[fe80::1]:5"})
    EXPECT_EQ(rejection({.rank = 0, .peers = 2, .rendezvous = good}, {}), "no error") << good;
}

TEST(LaunchInfo, LocalRankComesFromInnermostLauncher) {
  Environment variables = {{"SLURM_PROCID", "5"},
                           {"SLURM_STEP_NUM_TASKS", "8"},
                           {"SLURM_LOCALID", "1"},
                           {"GOSSAMER_RENDEZVOUS", "a:1"}};
  EXPECT_EQ(local_rank(variables), 1u);
  variables.insert({"LOCAL_RANK", "2"});
  EXPECT_EQ(local_rank(variables), 1u) << "inherited from the batch script";
  variables.insert({{"RANK", "6"}, {"WORLD_SIZE", "8"}});
  EXPECT_EQ(local_rank(variables), 2u);
  variables.insert({{"GOSSAMER_RANK", "7"}, {"GOSSAMER_LOCAL_RANK", "3"}});
  EXPECT_EQ(local_rank(variables), 3u);
  EXPECT_EQ(local_rank({}), std::nullopt);
}

TEST(LaunchInfo, DetectsLocalWorldSize) {
  const auto local = [](const Environment& environment, const char* rendezvous = "a:1",
                        std::vector<PeerSpec> members = {}) {
    const LaunchInfo info = detect_launch_info({.rank = 3, .peers = 5, .rendezvous = rendezvous}, environment,
                                               {.members = members})
                                .value();
    return std::to_string(info.local_rank) + "/" + std::to_string(info.local_world_size) +
           (info.local_rank_known ? "" : "?");
  };
  EXPECT_EQ(local({{"GOSSAMER_LOCAL_RANK", "1"}, {"GOSSAMER_LOCAL_WORLD_SIZE", "3"}}), "1/3");
  EXPECT_EQ(local({{"LOCAL_RANK", "1"}, {"LOCAL_WORLD_SIZE", "3"}}), "1/3");
  EXPECT_EQ(local({{"OMPI_COMM_WORLD_LOCAL_RANK", "1"}, {"OMPI_COMM_WORLD_LOCAL_SIZE", "3"}}), "1/3");
  EXPECT_EQ(local({{"MPI_LOCALRANKID", "1"}, {"MPI_LOCALNRANKS", "3"}}), "1/3");
  for (const auto& [node, expected] : {std::pair("0", "0/2"), std::pair("1", "0/2"), std::pair("2", "0/1")})
    EXPECT_EQ(local({{"SLURM_STEP_NUM_TASKS", "5"},
                     {"SLURM_STEP_TASKS_PER_NODE", "2(x2),1"},
                     {"SLURM_NODEID", node},
                     {"SLURM_LOCALID", "0"}}),
              expected);
  EXPECT_EQ(local({{"SLURM_LOCALID", "0"}}, "127.0.0.1:1"), "3/5") << "started manually from a batch script";
  EXPECT_EQ(local({}, "a:1", {{"p", "a"}, {"q", "b"}, {"r", "a"}, {"s", "b"}, {"t", "b"}}), "1/3");
  EXPECT_EQ(local({}), "0/1?");
}

const std::vector<PeerSpec> kMembers = {{"a", "n2", 7001}, {"b", "n1"}, {"c", "me@n2"}, {"d", "n1"}};

// Returns "rank at rendezvous", or the error.
std::string placed(const Environment& environment, const LaunchDefaults& defaults = {.members = kMembers}) {
  const auto info = detect_launch_info({}, environment, defaults);
  return info ? std::to_string(info->rank) + " at " + info->rendezvous : info.error().message;
}

// The environment of a task of `srun --ntasks-per-node=N` on n1 and n2.
Environment slurm_task(int task, int per_node = 2) {
  return {{"SLURM_PROCID", std::to_string(task)},
          {"SLURM_STEP_NUM_TASKS", std::to_string(2 * per_node)},
          {"SLURM_JOB_ID", "7"},
          {"SLURM_STEP_ID", "0"},
          {"SLURM_STEP_NODELIST", "n[1-2]"},
          {"SLURM_STEP_TASKS_PER_NODE", std::to_string(per_node) + "(x2)"},
          {"SLURM_NODEID", std::to_string(task / per_node)},
          {"SLURM_LOCALID", std::to_string(task % per_node)},
          {"SLURMD_NODENAME", "n" + std::to_string(1 + task / per_node)}};
}

TEST(Placement, LauncherTasksFindTheirEntryByHost) {
  for (const auto& [task, rank] :
       {std::pair(0, "1"), std::pair(1, "3"), std::pair(2, "0"), std::pair(3, "2")})
    EXPECT_EQ(placed(slurm_task(task)), rank + std::string(" at n2:7001"));
  EXPECT_EQ(placed(slurm_task(3, 4), {.members = kMembers, .processes_per_peer = 2}), "7 at n2:7001");
  EXPECT_EQ(placed({{"OMPI_COMM_WORLD_RANK", "0"},
                    {"OMPI_COMM_WORLD_SIZE", "4"},
                    {"OMPI_COMM_WORLD_LOCAL_RANK", "1"},
                    {"OMPI_COMM_WORLD_LOCAL_SIZE", "2"},
                    {"PMIX_NAMESPACE", "1234"},
                    {"GOSSAMER_HOST", "n2.example.org"}}),
            "2 at n2:7001");
}

TEST(Placement, RejectsConflictingLauncher) {
  EXPECT_EQ(
      placed(slurm_task(0, 3)),
      "the topology has 4 nodes, but the run has 6 peers (from Slurm); start 4, or change the topology");
  Environment task = slurm_task(0);
  task["SLURM_STEP_TASKS_PER_NODE"] = "3,1";
  EXPECT_NE(placed(task).find("where the topology places 2; use `srun --distribution=arbitrary "
                              "--nodelist=n2,n1,n2,n1`"),
            std::string::npos)
      << placed(task);
  task = slurm_task(0);
  task["SLURM_STEP_NODELIST"] = "n[1,3]";
  EXPECT_NE(placed(task).find("does not match the hosts"), std::string::npos) << "also on the correct host";
}

TEST(Placement, PeerNeedsOnlyItsName) {
  EXPECT_EQ(placed({{"GOSSAMER_RANK", "c"}}), "2 at n2:7001");
  EXPECT_EQ(placed({{"GOSSAMER_RANK", " c\u00A0"}}), "2 at n2:7001");
  EXPECT_EQ(placed({{"GOSSAMER_RANK", "b"}}, {.members = {{"a", "fd00::1"}, {"b"}}}), "1 at [fd00::1]:29700");
  EXPECT_NE(placed({}, {.alone = true, .members = kMembers}).find("GOSSAMER_RANK='a'"), std::string::npos);
  EXPECT_NE(placed({{"GOSSAMER_RANK", "b"}}, {.members = {{"a", "localhost"}, {"b", "n2"}}})
                .find("cannot find peer a"),
            std::string::npos);
}

TEST(LaunchInfo, FallsBackToSinglePeer) {
  const auto info = detect_launch_info({}, {{"SLURM_NTASKS", "4"}, {"MASTER_ADDR", "head"}}, {.alone = true});
  ASSERT_TRUE(info) << info.error().message;
  EXPECT_EQ(info->rank, 0u);
  EXPECT_EQ(info->peers, 1u);
  EXPECT_EQ(info->source, "alone");
  for (const Environment& half :
       {Environment{{"GOSSAMER_PEERS", "4"}}, Environment{{"GOSSAMER_RENDEZVOUS", "a:1"}}})
    EXPECT_FALSE(detect_launch_info({}, half, {.alone = true})) << half.begin()->first;
}

TEST(LaunchInfo, ExpandsSlurmHostList) {
  using Names = std::vector<std::string>;
  EXPECT_EQ(expand_hosts("node1,node2"), Names({"node1", "node2"}));
  EXPECT_EQ(expand_hosts("node[08-10,12],login1"), Names({"node08", "node09", "node10", "node12", "login1"}));
  EXPECT_EQ(expand_hosts("r[2,4]n[0-1]-ib"), Names({"r2n0-ib", "r2n1-ib", "r4n0-ib", "r4n1-ib"}));
  EXPECT_EQ(expand_hosts("[fe80::1]:4,n[3-1],node[1"), Names({"[fe80::1]:4", "n[3-1]", "node[1"}));
  EXPECT_EQ(expand_hosts(""), Names());
}

TEST(Environment, HidesConfigVariablesFromChildren) {
  const auto child = child_environment(
      {{"GOSSAMER_TRAINER_EPOCHS", "3"}, {"GOSSAMER_RANK", "1"}, {"GOSSAMER_LOG", "debug"}, {"PATH", "/bin"}},
      8, 4);
  const auto has = [&](const char* text) {
    return std::find(child.begin(), child.end(), text) != child.end();
  };
  EXPECT_TRUE(has("PATH=/bin"));
  EXPECT_TRUE(has("GOSSAMER_LOG=debug"));
  EXPECT_TRUE(has("OPENBLAS_NUM_THREADS=2"));
  EXPECT_EQ(child.size(), 4u);
  const auto preset = child_environment({{"OPENBLAS_NUM_THREADS", "7"}}, 8, 100);
  EXPECT_NE(std::find(preset.begin(), preset.end(), "OPENBLAS_NUM_THREADS=7"), preset.end());
  EXPECT_NE(std::find(preset.begin(), preset.end(), "OMP_NUM_THREADS=1"), preset.end());
}

TEST(RendezvousList, IsSplitAndValidated) {
  const auto info = detect_launch_info({.rank = 1, .peers = 4, .rendezvous = "a:1, [::1]:2,c:3"}, {});
  ASSERT_TRUE(info);
  EXPECT_EQ(info->rendezvous, "a:1");
  EXPECT_EQ(info->fallback_addresses, (std::vector<std::string>{"[::1]:2", "c:3"}));
  EXPECT_FALSE(detect_launch_info({.rank = 1, .peers = 4, .rendezvous = "a:1,b"}, {}));
}

}  // namespace
}  // namespace gossamer::launch_info_test
