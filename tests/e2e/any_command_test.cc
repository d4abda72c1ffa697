// Tests `gossamer run -- COMMAND`, which launches user programs.
#include <gtest/gtest.h>
#include <unistd.h>

#include <csignal>
#include <filesystem>

#include "tests/e2e/command.h"

namespace gossamer::e2e::any_command_test {
namespace {

const char* const kPython = "/usr/bin/python3";

TEST(AnyCommand, ExportsRankAndSettings) {
  const Scratch scratch;
  const std::string file =
      scratch.file("run.yaml", "algorithm: d-psgd\ntopology: {family: ring, peers: 3}\n");
  const Args args = {"run",     file,
                     "--out",   scratch / "out",
                     "--force", "--verbose",
                     "--set",   "compression.codec=top-k",
                     "--set",   "seed=4",
                     "--",      "sh",
                     "-c",      "env > $1/$GOSSAMER_RANK",
                     "--quiet", scratch.directory()};
  const ProcessResult result =
      gossamer(args, scratch, {{"GOSSAMER_SEED", "3"}, {"GOSSAMER_OVERLAP", "delayed"}});
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_FALSE(std::filesystem::exists(scratch / "out")) << "the launcher must leave this to the peers";
  std::string rendezvous;
  for (const char* rank : {"0", "1", "2"}) {
    const std::string all = "\n" + contents(scratch / rank);
    for (const std::string& line :
         {"GOSSAMER_RANK=" + std::string(rank), std::string("GOSSAMER_PEERS=3"), "GOSSAMER_RUN=" + file,
          "GOSSAMER_OUT=" + scratch / "out", std::string("GOSSAMER_FORCE=1"),
          std::string("GOSSAMER_LOG=debug"), std::string("GOSSAMER_COMPRESSION_CODEC=top-k"),
          std::string("GOSSAMER_SEED=4"), std::string("GOSSAMER_OVERLAP=delayed"),
          std::string("PYTHONUNBUFFERED=1")})
      EXPECT_NE(all.find("\n" + line + "\n"), std::string::npos) << line << " is not in" << all;
    const std::size_t begin = all.find("\nGOSSAMER_RENDEZVOUS=127.0.0.1:");
    ASSERT_NE(begin, std::string::npos) << all;
    const std::string where = all.substr(begin, all.find('\n', begin + 1) - begin);
    EXPECT_EQ(rendezvous.empty() ? where : rendezvous, where);
    rendezvous = where;
  }
}

TEST(AnyCommand, RepeatedHostsGetDistinctLocalRanks) {
  for (const char* hostfile : {"localhost\nlocalhost\nlocalhost\n", "localhost:2\n127.0.0.1:1\n"}) {
    const Scratch scratch;
    const ProcessResult result =
        gossamer({"run", "--hosts", scratch.file("nodes", hostfile), "--peers", "3", "--", "sh", "-c",
                  "echo $GOSSAMER_LOCAL_RANK $LOCAL_RANK $LOCAL_WORLD_SIZE > $0/$RANK", scratch.directory()},
                 scratch);
    ASSERT_EQ(result.code, 0) << result.err;
    EXPECT_EQ(contents(scratch / "0") + contents(scratch / "1") + contents(scratch / "2"),
              "0 0 3\n1 1 3\n2 2 3\n");
  }
}

TEST(AnyCommand, ExportsFlagsAsVariables) {
  const Scratch scratch;
  const ProcessResult result =
      gossamer({"run", "--peers", "1", "--set", "synchronization=sync", "--set", "outer.lr=0.5", "--", "sh",
                "-c", "echo $GOSSAMER_SYNCHRONIZATION_MODE $GOSSAMER_OUTER_LR"},
               scratch, {{"GOSSAMER_OUTER_LR", "2"}});
  EXPECT_EQ(result.out, "sync 0.5\n") << result.err;
}

TEST(AnyCommand, ReportsRootCauseException) {
  const Scratch scratch;
  const std::string script = scratch.file("train.py", R"(
import atexit, os, sys, time
if os.environ['GOSSAMER_RANK'] == '1':
    atexit.register(time.sleep, 0.5)  # lets the other peers exit first
    open(sys.argv[1], 'w').close()
    raise ValueError('no such batch')
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
print('gossamer: peer 1 is gone', file=sys.stderr)
sys.exit(5)
)");
  const ProcessResult result =
      gossamer({"run", "--peers", "3", "--", kPython, script, scratch / "failed"}, scratch);
  EXPECT_EQ(result.code, 1);
  EXPECT_TRUE(
      result.err.ends_with("gossamer: peer 1 exited with code 1; last output: ValueError: no such batch\n"))
      << result.err;
}

TEST(AnyCommand, CtrlCStopsPeersAndWorkers) {
  const Scratch scratch;
  // Like DataLoader workers, these workers ignore Ctrl-C.
  const std::string script = scratch.file("train.py", R"(
import multiprocessing, os, signal, sys, time
def work(path):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    open(path, 'w').close()
    time.sleep(600)
for worker in '0', '1':
    path = os.path.join(sys.argv[1], os.environ['GOSSAMER_RANK'] + worker)
    multiprocessing.get_context('fork').Process(target=work, args=(path,), daemon=True).start()
try:
    time.sleep(600)
except KeyboardInterrupt:
    print('saved', file=sys.stderr)
)");
  Process run({"run", "--peers", "2", "--", kPython, script, scratch.directory()}, scratch);
  for (const char* worker : {"00", "01", "10", "11"})
    ASSERT_TRUE(eventually(kTimeout, [&] { return std::filesystem::exists(scratch / worker); })) << run.err();
  EXPECT_EQ(processes_with(script).size(), 7u) << "the launcher, two peers with two workers each";
  run.send(SIGINT);
  const ProcessResult result = run.wait();
  EXPECT_EQ(result.code, 143) << result.err;
  for (const char* line : {"[peer 0] saved\n", "[peer 1] saved\n"})
    EXPECT_NE(result.err.find(line), std::string::npos) << result.err;
  EXPECT_TRUE(result.err.ends_with("gossamer: stopped by a signal\n")) << result.err;
  EXPECT_TRUE(all_exited(script));
}

TEST(AnyCommand, RespectsNohup) {
  const Scratch scratch;
  ::signal(SIGHUP, SIG_IGN);  // like nohup(1)
  const ProcessResult result = gossamer(
      {"run", "--peers", "1", "--", "sh", "-c", "kill -HUP $$ $PPID; sleep 0.5; echo still here"}, scratch);
  ::signal(SIGHUP, SIG_DFL);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_EQ(result.out, "still here\n") << result.err;
}

TEST(AnyCommand, KillsPeerAfterStopTimeout) {
  const Scratch scratch;
  Process run({"run", "--peers", "1", "--set", "timeouts.stop=1s", "--", "sh", "-c",
               "trap '' INT TERM; echo ready >&2; while :; do sleep 0.1; done"},
              scratch);
  ASSERT_TRUE(run.wait_for_stderr("ready"));
  run.send(SIGTERM);
  const ProcessResult result = run.wait();
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find("did not stop within 1 s and were killed"), std::string::npos) << result.err;
}

TEST(AnyCommand, ElasticRunRestartsPeer) {
  const Scratch scratch;
  const ProcessResult result =
      gossamer({"run", "--peers", "2", "--set", "membership.mode=elastic", "--set", "membership.restarts=1",
                "--set", "membership.restart_after=10 ms", "--", "sh", "-c",
                "if [ $GOSSAMER_RANK = 0 ]; then until [ -e $0/again ]; do sleep 0.02; done\n"
                "elif [ -e $0/once ]; then touch $0/again; else touch $0/once; kill -9 $$; fi",
                scratch.directory()},
               scratch);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_NE(result.err.find("peer 1 was killed by signal 9 (Killed); restarting it"), std::string::npos)
      << result.err;
}

TEST(AnyCommand, ReportsOomKill) {
  const Scratch scratch;
  const std::string directory = "/sys/fs/cgroup/memory/gossamer-" + std::to_string(::getpid());
  std::error_code error;
  if (!std::filesystem::create_directory(directory, error))
    GTEST_SKIP() << "needs permission to create a memory cgroup (v1): " << directory << ": "
                 << error.message();
  const ProcessResult result = gossamer(
      {"run", "--peers", "1", "--", "sh", "-c",
       "echo 20M > $0/memory.limit_in_bytes; echo $$ > $0/cgroup.procs; exec tail /dev/zero", directory},
      scratch);
  std::filesystem::remove(directory, error);
  EXPECT_EQ(result.code, 5) << result.err;
  EXPECT_NE(result.err.find(
                "peer 0 was killed by signal 9 (Killed); possibly out of memory: the OOM killer has killed "),
            std::string::npos)
      << result.err;
}

}  // namespace
}  // namespace gossamer::e2e::any_command_test
