// Tests with real processes that are killed or suspended, and then restarted.
#include <algorithm>

#include "base/random.h"
#include "tests/runtime/control/processes.h"

namespace gossamer::incarnations_test {
namespace {

constexpr Duration kHeartbeatTimeout = 2s;  // a shorter one would also evict healthy peers on a busy host

void elastic_with_short_timeout(ControlOptions& options) {
  options.elastic = true;
  options.heartbeat_timeout = kHeartbeatTimeout;
}

// Expects every other peer to report the death of `victim` and then its rejoin.
void expect_rejoin(Processes& processes, PeerId victim, pid_t before, const std::string& cause,
                   Incarnation incarnation) {
  const std::string rank = std::to_string(victim);
  for (const PeerId other : all_but(processes.size(), victim)) {
    const std::string death = processes.line(other);
    EXPECT_EQ(death.rfind("death " + rank + " " + cause + " pid " + std::to_string(before), 0), 0u)
        << other << ": " << death;
    EXPECT_EQ(processes.line(other), "rejoined " + rank + " " + std::to_string(incarnation) + " pid " +
                                         std::to_string(processes.pid(victim)))
        << other;
  }
}

class RestartAfterKill : public testing::TestWithParam<PeerId> {};

TEST_P(RestartAfterKill, ReportsEachIncarnation) {
  const PeerId victim = GetParam();
  Processes processes(5, elastic_with_short_timeout);
  all_start(processes);
  for (Incarnation incarnation = 2; incarnation <= 4; ++incarnation) {
    const pid_t before = processes.pid(victim);
    processes.kill(victim);
    processes.restart(victim, processes.address((victim + incarnation) % 5));
    EXPECT_EQ(processes.started(victim), incarnation);
    expect_rejoin(processes, victim, before, "connection reset", incarnation);
  }
  all_leave(processes, {0, 1, 2, 3, 4});
}

INSTANTIATE_TEST_SUITE_P(Ranks, RestartAfterKill, testing::Values(0u, 3u));

TEST(RestartAfterSuspend, EvictsPreviousProcess) {
  Processes processes(5, elastic_with_short_timeout);
  all_start(processes);
  // Keep the pipe of the previous process, which resumes later.
  const pid_t before = processes.pid(2);
  const int reports = processes.release(2);
  ::kill(before, SIGSTOP);
  processes.restart(2, processes.address(4));
  EXPECT_EQ(processes.started(2), 2u);
  expect_rejoin(processes, 2, before, "heartbeat timeout", 2);
  ::kill(before, SIGCONT);
  std::string output;
  char buffer[1024];
  for (ssize_t got; (got = ::read(reports, buffer, sizeof buffer)) > 0;)
    output.append(buffer, static_cast<std::size_t>(got));
  ::close(reports);
  EXPECT_NE(output.find("evicted peer "), std::string::npos) << output;
  EXPECT_NE(output.find("declared this peer dead: heartbeat timeout"), std::string::npos) << output;
  int status = 0;
  ::waitpid(before, &status, 0);
  EXPECT_EQ(WEXITSTATUS(status), 6);
  all_leave(processes, {0, 1, 2, 3, 4});
}

TEST(RestartAfterSuspend, ToleratesSuspendedLeader) {
  Processes processes(5, elastic_with_short_timeout);
  all_start(processes);
  processes.signal(0, SIGSTOP);
  processes.kill(3);
  processes.restart(3, processes.address(4));  // rank 4 redirects it to the suspended rank 0
  EXPECT_EQ(processes.started(3), 2u);
  const pid_t stopped = processes.pid(0);
  processes.kill(0);
  processes.restart(0, processes.address(1));
  EXPECT_EQ(processes.started(0), 2u);
  EXPECT_NE(processes.pid(0), stopped);
  for (const PeerId rank : {1u, 2u, 4u}) {
    std::vector<std::string> lines;
    for (int i = 0; i < 4; ++i) lines.push_back(processes.line(rank));
    for (const char* expected :
         {"death 0 heartbeat timeout", "death 3 connection reset", "rejoined 3 2 ", "rejoined 0 2 "})
      EXPECT_EQ(std::count_if(lines.begin(), lines.end(),
                              [&](const std::string& line) { return line.rfind(expected, 0) == 0; }),
                1)
          << rank << ", " << expected;
  }
  EXPECT_EQ(processes.line(3).rfind("rejoined 0 2 ", 0), 0u);
  all_leave(processes, {0, 1, 2, 3, 4});
}

// Kills and restarts peers at random, often the leader, two peers at once, or a peer during admission.
TEST(Churn, MembershipConverges) {
  constexpr PeerId kPeers = 16;
  constexpr int kRounds = 50;
  Processes processes(kPeers, [](ControlOptions& options) { options.elastic = true; });
  all_start(processes);
  Random random(20261122, Purpose::test);
  const auto draw = [&](std::uint32_t below) { return static_cast<PeerId>(random() % below); };
  std::vector<Incarnation> incarnations(kPeers, 1);

  for (int round = 0; round < kRounds; ++round) {
    std::vector<PeerId> victims = {draw(3) == 0 ? draw(2) : draw(kPeers)};
    if (draw(4) == 0) victims.push_back((victims[0] + 1 + draw(kPeers - 1)) % kPeers);
    PeerId via = draw(kPeers);
    while (std::count(victims.begin(), victims.end(), via) != 0) via = draw(kPeers);
    for (const PeerId victim : victims) processes.kill(victim);
    for (const PeerId victim : victims) processes.restart(victim, processes.address(via));
    if (draw(4) == 0) {
      std::this_thread::sleep_for(std::chrono::milliseconds(draw(20)));
      processes.kill(victims[0]);
      processes.restart(victims[0], processes.address(via));
    }
    for (const PeerId victim : victims) {
      const Incarnation incarnation = processes.started(victim);
      ASSERT_GT(incarnation, incarnations[victim]) << "rank " << victim << ", " << processes.log_path(victim);
      incarnations[victim] = incarnation;
    }
  }

  std::string expected = "state";
  for (const Incarnation incarnation : incarnations) expected += " " + std::to_string(incarnation);
  for (PeerId rank = 0; rank < kPeers; ++rank) {
    std::string state;
    const bool agrees = eventually(
        [&] {
          processes.signal(rank, SIGUSR1);
          state = processes.line(rank, "state");
          return state == expected || state.empty();
        },
        5s);
    EXPECT_TRUE(agrees && !state.empty()) << rank << "\n  actual:   " << state << "\n  expected: " << expected
                                          << "\n  " << processes.log_path(rank);
  }
  for (PeerId rank = 0; rank < kPeers; ++rank) processes.signal(rank, SIGTERM);
  for (PeerId rank = 0; rank < kPeers; ++rank) EXPECT_EQ(processes.line(rank), "left") << rank;
}

}  // namespace
}  // namespace gossamer::incarnations_test
