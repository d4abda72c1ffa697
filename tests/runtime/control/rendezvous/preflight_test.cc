#include "runtime/control/rendezvous/preflight.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <thread>

#include "runtime/control/rendezvous/rendezvous_state.h"
#include "tests/runtime/control/fixture.h"
#include "tests/runtime/control/raw_client.h"

namespace gossamer::preflight_test {
namespace {

namespace wire = control::wire;

TEST(Preflight, DetectsClosedPorts) {
  std::vector<Destination> all;
  std::vector<ProbeListener> listeners;
  for (int i = 0; i < 100; ++i) {  // more than one batch
    auto probe_listener = ProbeListener::open(i % 2 == 0 ? "" : "127.0.0.1");
    ASSERT_TRUE(probe_listener) << probe_listener.error().message;
    all.push_back({"peer " + std::to_string(i), "127.0.0.1", probe_listener->port()});
    listeners.push_back(std::move(*probe_listener));
  }
  EXPECT_EQ(unreachable(all, ""), std::vector<std::string>());
  EXPECT_EQ(unreachable(all, "127.0.0.1"), std::vector<std::string>());
  listeners[3] = {};
  listeners[5] = {};
  EXPECT_THAT(unreachable(all, "", 200ms),
              testing::ElementsAre(
                  testing::StartsWith("cannot reach peer 3 at 127.0.0.1: Connection refused; open the"),
                  "cannot reach peer 5 at 127.0.0.1: Connection refused"));
  EXPECT_THAT(unreachable({{"an absent peer", "", 1}}, ""),
              testing::ElementsAre(testing::StartsWith("cannot reach an absent peer at : Invalid argument")));
}

TEST(Preflight, RetriesUntilPortOpens) {
  const std::uint16_t port = ProbeListener::open("").value().port();
  std::vector<std::string> problems = {"not tried"};
  std::thread early([&] { problems = unreachable({{"n2", "127.0.0.1", port}}, ""); });
  std::this_thread::sleep_for(200ms);  // makes a refused attempt likely; either order must succeed
  const auto probe_listener = ProbeListener::open("", port);
  early.join();
  ASSERT_TRUE(probe_listener) << probe_listener.error().message;
  EXPECT_EQ(problems, std::vector<std::string>());
}

TEST(Preflight, RejectsNonLocalAddress) {
  const auto probe_listener = ProbeListener::open("192.0.2.7");
  ASSERT_FALSE(probe_listener);
  EXPECT_EQ(probe_listener.error().message, "cannot listen on 192.0.2.7: Cannot assign requested address");
}

// Runs `check` in a child process, because a lowered hard limit cannot be raised again.
std::string with_limit(int resource, rlim_t soft, rlim_t hard, const std::function<std::string()>& check) {
  int ends[2];
  EXPECT_EQ(::pipe(ends), 0);
  const pid_t child = ::fork();
  if (child == 0) {
    const rlimit limit{soft, hard};
    ::setrlimit(resource, &limit);
    const std::string output = check();
    _exit(::write(ends[1], output.data(), output.size()) < 0 ? 1 : 0);
  }
  ::close(ends[1]);
  std::string output(1000, '\0');
  const ssize_t size = ::read(ends[0], output.data(), output.size());
  output.resize(size < 0 ? 0 : static_cast<std::size_t>(size));
  ::close(ends[0]);
  ::waitpid(child, nullptr, 0);
  return output;
}

TEST(Preflight, RaisesOrReportsResourceLimits) {
  EXPECT_EQ(with_limit(RLIMIT_NOFILE, 100, 500, [] { return check_open_files(145); }), "");
  EXPECT_EQ(with_limit(RLIMIT_NOFILE, 100, 500,
                       [] {
                         rlimit limit{};
                         (void)check_open_files(145).size();
                         ::getrlimit(RLIMIT_NOFILE, &limit);
                         return std::to_string(limit.rlim_cur);
                       }),
            "500");
  EXPECT_EQ(with_limit(RLIMIT_NOFILE, 100, 500, [] { return check_open_files(300); }),
            "this process may open 500 files, but a run of 300 peers needs 964: raise the hard limit "
            "(`ulimit -Hn`, or nofile in /etc/security/limits.conf)");
  EXPECT_EQ(with_limit(RLIMIT_MEMLOCK, 0, 4 << 20, [] { return check_locked_memory(4 << 20); }), "");
  EXPECT_EQ(with_limit(RLIMIT_MEMLOCK, 0, 1 << 20, [] { return check_locked_memory(4 << 20); })
                .find("this process may lock 1 MiB of memory, but RDMA needs about 5 MiB for this model: "),
            0u);
}

TEST(Preflight, ToleratesSmallClockSkew) {
  EXPECT_EQ(check_clock_skew("n3", 4s), "");
  EXPECT_EQ(check_clock_skew("n3", -4s), "");
  EXPECT_EQ(check_clock_skew("n3", 3600s).find("the clock of n3 is 3600 s ahead of that of "), 0u);
  EXPECT_EQ(check_clock_skew("n3", -90s).find("the clock of n3 is 90 s behind that of "), 0u);
}

TEST(Preflight, LogsClockSkewOncePerHost) {
  Log log = Log::silent();
  auto coordinator = Control::start(test_options(9, 0), log);
  ASSERT_TRUE(coordinator);
  std::thread joining([&] { (void)(*coordinator)->join("").has_value(); });
  const auto problems_after = [&](PeerId rank, const std::string& host, Duration ahead) {
    wire::Frame frame;
    wire::Join& join = *frame.mutable_join();
    const ControlOptions options = test_options(9, rank);
    join.set_protocol(control::kProtocolVersion);
    join.set_software_version(options.software_version);
    join.set_run_hash(options.run_hash);
    join.set_peers(9);
    join.set_rank(rank);
    join.set_control_port(1);
    join.set_instance(rank);
    join.set_host(host);
    join.set_time_ns(Duration(std::chrono::system_clock::now().time_since_epoch() + ahead).count());
    control::RawClient peer((*coordinator)->address());
    peer.send(frame);
    EXPECT_TRUE(peer.read_frame().has_waiting());
    return log.problems();
  };
  EXPECT_EQ(problems_after(1, "n1", 0s), 0u);
  EXPECT_EQ(problems_after(2, "n2", 3600s), 1u);
  EXPECT_EQ(problems_after(3, "n2", 3600s), 1u);
  EXPECT_EQ(problems_after(4, "n3", -60s), 2u);
  (void)(*coordinator)->leave(0s).has_value();
  joining.join();
}

}  // namespace
}  // namespace gossamer::preflight_test
