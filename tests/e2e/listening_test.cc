// Checks that a single-host run is not reachable from other machines.
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <optional>
#include <set>
#include <sstream>

#include "tests/e2e/command.h"

namespace gossamer::e2e::listening_test {
namespace {

namespace fs = std::filesystem;

// Counts the System V shared memory segments that the run's processes created.
std::size_t segments(const std::string& out) {
  const std::vector<pid_t> peers = processes_with(out);
  std::size_t made = 0;
  std::ifstream lines("/proc/sysvipc/shm");
  for (std::string line; std::getline(lines, line);) {
    std::istringstream fields(line);
    std::string key, id, permissions, size;
    pid_t creator = 0;
    fields >> key >> id >> permissions >> size >> creator;
    made += std::count(peers.begin(), peers.end(), creator);
  }
  return made;
}

class Listening : public testing::TestWithParam<const char*> {
 protected:
  // Starts eight peers and waits until they are training.
  void start() {
    run_.emplace(digits("choco-sgd", out_,
                        {"trainer.steps=10000000", "report.interval_steps=1",
                         "report.evaluate_every_epochs=0", "transport=" + std::string(GetParam())}),
                 scratch_);
    ASSERT_TRUE(eventually(kTimeout,
                           [&] {
                             std::error_code error;
                             return fs::file_size(out_ + "/peer-7.jsonl", error) > 0 && !error;
                           }))
        << run_->err() << thread_dump(out_);
  }
  void stop() {
    run_->send(SIGINT);
    EXPECT_EQ(run_->wait().code, 130);
  }

  const Scratch scratch_;
  const std::string out_ = scratch_ / "out";
  std::optional<Process> run_;
};

TEST_P(Listening, LocalRunUsesOnlyLoopback) {
  start();
  const std::set<std::string> addresses = listening(out_);
  EXPECT_FALSE(addresses.empty()) << "expected at least the control plane's sockets";
  const std::set<std::string> loopback = {"0100007F", "00000000000000000000000001000000",
                                          "0000000000000000FFFF00000100007F"};
  for (const std::string& address : addresses)
    EXPECT_TRUE(loopback.contains(address.substr(0, address.find(':')))) << address;
  EXPECT_EQ(segments(out_), 0u) << "such segments would be group-writable";
  if (GetParam() == std::string("{backend: auto}") || GetParam() == std::string("{backend: ucx}")) {
    EXPECT_EQ(addresses.size(), 9u) << "expected one control socket per peer, plus the dashboard";
  }
  stop();
}

std::vector<const char*> transports() {
  std::vector<const char*> all = {"{backend: auto}", "{backend: ucx}", "{backend: ucx, interface: lo}",
                                  "{backend: ucx, ucx_tls: tcp}", "{backend: tcp}"};
#ifdef GOSSAMER_HAVE_LIBFABRIC
  all.push_back("{backend: libfabric}");
#endif
  return all;
}
INSTANTIATE_TEST_SUITE_P(Transports, Listening, testing::ValuesIn(transports()));

// `ps` and `pgrep` read the name from /proc/PID/comm.
TEST(Processes, PeerIsNamedGossamer) {
  const Scratch scratch;
  Process run(digits("d-psgd", scratch / "out", {"trainer.steps=10000000"}), scratch);
  pid_t peer = 0;
  ASSERT_TRUE(eventually(kTimeout, [&] { return (peer = peer_process(scratch / "out", 3)) > 0; }));
  EXPECT_TRUE(eventually(kTimeout, [&] {
    return contents("/proc/" + std::to_string(peer) + "/comm") == "gossamer\n";
  })) << contents("/proc/" + std::to_string(peer) + "/comm");
  EXPECT_TRUE(contents("/proc/" + std::to_string(peer) + "/cmdline").starts_with("gossamer"));
}

}  // namespace
}  // namespace gossamer::e2e::listening_test
