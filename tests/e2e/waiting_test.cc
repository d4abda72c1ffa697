// Checks that peers sleep instead of spinning while they wait for a straggler.
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <fstream>
#include <sstream>

#include "tests/e2e/command.h"

namespace gossamer::e2e::waiting_test {
namespace {

// Returns the CPU time that a process has used, in seconds.
double cpu_seconds(pid_t pid) {
  std::ifstream file("/proc/" + std::to_string(pid) + "/stat");
  std::string text((std::istreambuf_iterator<char>(file)), {});
  std::istringstream rest(text.substr(text.rfind(')') + 2));
  std::string skipped;
  double user = 0, system = 0;
  for (int i = 0; i < 11; ++i) rest >> skipped;
  rest >> user >> system;
  return (user + system) / static_cast<double>(::sysconf(_SC_CLK_TCK));
}

struct Variant {
  const char* label;
  Args sets;
};

void PrintTo(const Variant& variant, std::ostream* out) { *out << variant.label; }

class Waiting : public testing::TestWithParam<Variant> {};

TEST_P(Waiting, UsesUnderTenPercentCpu) {
  const Scratch scratch;
  const std::string out = scratch / "out";
  // Seven peers wait 90% of the time.
  Args sets = {"trainer.min_step_time=50 ms", "trainer.straggler={peer: 3, factor: 10}",
               "trainer.steps=100000", "report.interval_steps=1", "report.evaluate_every_epochs=0"};
  sets.insert(sets.end(), GetParam().sets.begin(), GetParam().sets.end());
  Process run(digits("d-psgd", out, sets), scratch);
  const auto straggler_steps = [&] {
    std::ifstream rows(out + "/peer-3.jsonl");
    return std::count(std::istreambuf_iterator<char>(rows), {}, '\n');
  };
  ASSERT_TRUE(eventually(kTimeout, [&] { return straggler_steps() > 0; })) << run.err() << thread_dump(out);
  std::vector<pid_t> peers;
  for (std::size_t rank = 0; rank < 8; ++rank) peers.push_back(peer_process(out, rank));
  std::vector<double> used;
  for (const pid_t pid : peers) used.push_back(-cpu_seconds(pid));
  const auto started = std::chrono::steady_clock::now();
  const auto last_step = straggler_steps() + 4;
  ASSERT_TRUE(eventually(kTimeout, [&] { return straggler_steps() >= last_step; })) << run.err();
  for (std::size_t rank = 0; rank < 8; ++rank) used[rank] += cpu_seconds(peers[rank]);
  const double seconds = std::chrono::duration<double>(std::chrono::steady_clock::now() - started).count();
  double peak = 0;
  for (std::size_t rank = 0; rank < 8; ++rank) {
    EXPECT_LT(used[rank] / seconds, 0.1) << "peer " << rank << " over " << GetParam().label;
    peak = std::max(peak, used[rank] / seconds);
  }
  RecordProperty("share_of_a_core_at_most", std::to_string(peak));
  std::cout << "a waiting peer used at most " << 100 * peak << " % of a core\n";
  run.send(SIGINT);
  EXPECT_EQ(run.wait().code, 130);
}

INSTANTIATE_TEST_SUITE_P(, Waiting,
                         testing::Values(Variant{"shared_memory", {}},
                                         Variant{"tcp", {"transport.ucx_tls=tcp,self"}},
                                         Variant{"delayed", {"overlap=delayed"}},
                                         Variant{"stale", {"synchronization={mode: stale, stale: 2}"}}),
                         [](const auto& info) { return info.param.label; });

const Args kStraggler = {"trainer.min_step_time=10 ms", "trainer.straggler={peer: 3, factor: 10}",
                         "trainer.steps=20"};

// A busy machine makes any peer compute longer, and wait less in return, so these are only lower bounds.
TEST(Straggler, DelaysItsNeighbours) {
  const Scratch scratch;
  Args sets = kStraggler;
  sets.push_back("transport={backend: tcp}");
  const ProcessResult run = gossamer(digits("d-psgd", scratch / "out", sets), scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  const Json all = summary(scratch / "out");
  for (std::size_t peer = 0; peer < 8; ++peer) {
    const Json& one = all["peers"][peer];
    EXPECT_GE(one["compute_s"].get<double>(), peer == 3 ? 2.0 : 0.2);
    if (peer == 2 || peer == 4) {
      EXPECT_GT(one["wait_s"].get<double>(), 0);
      EXPECT_GE(one["wall_s"].get<double>(), 1.8);  // the straggler may have begun earlier
    }
  }
}

// The summary must show the straggler's slowdown and its neighbours' waiting time.
TEST(Straggler, CausesWaitsInVirtualTime) {
  const Scratch scratch;
  Args args = {"simulate", source_root() + "/examples/digits/d-psgd.yaml", "--out", scratch / "out"};
  for (const std::string& set : kStraggler) args.insert(args.end(), {"--set", set});
  const ProcessResult run = gossamer(args, scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  const Json all = summary(scratch / "out");
  for (std::size_t peer = 0; peer < 8; ++peer) {
    const Json& one = all["peers"][peer];
    if (peer == 3) {
      EXPECT_GE(one["compute_s"].get<double>(), 2.0);
    } else {
      EXPECT_GE(one["compute_s"].get<double>(), 0.2);
      EXPECT_LT(one["compute_s"].get<double>(), 1.5);
    }
    if (peer == 2 || peer == 4) {
      EXPECT_GE(one["wait_s"].get<double>(), 1.0);
    }
  }
}

}  // namespace
}  // namespace gossamer::e2e::waiting_test
