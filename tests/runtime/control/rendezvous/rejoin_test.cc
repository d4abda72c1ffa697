// Tests for restarted peers that rejoin an elastic run.
#include <poll.h>

#include <atomic>

#include "tests/runtime/control/fixture.h"

namespace gossamer::rejoin_test {
namespace {

constexpr PeerId kPeers = 5;

std::string error_of(const Result<Roster>& result) { return result ? "no error" : result.error().message; }

// The next message from a rank, or "nothing".
std::string next_from(Control& control, PeerId rank) {
  const auto until = std::chrono::steady_clock::now() + kTestTimeout;
  while (std::chrono::steady_clock::now() < until) {
    for (const Message& message : control.receive(20ms))
      if (message.from == rank) return message.bytes;
    if (!control.deaths().empty()) return "a death";
  }
  return "nothing";
}

class RejoinByRank : public testing::TestWithParam<PeerId> {};

TEST_P(RejoinByRank, IsReportedAfterDeath) {
  const PeerId victim = GetParam();
  Peers run(kPeers, elastic);
  run.kill(victim);
  const PeerId via = (victim + 2) % kPeers;
  const auto roster = run.restart(victim, via);
  ASSERT_TRUE(roster) << error_of(roster);
  EXPECT_TRUE(roster->started);
  EXPECT_EQ(roster->self, victim);
  for (PeerId rank = 0; rank < kPeers; ++rank) {
    const Roster::Entry& entry = roster->peers[rank];
    EXPECT_TRUE(entry.alive) << rank;
    EXPECT_EQ(entry.incarnation, rank == victim ? 2u : 1u);
    EXPECT_EQ(entry.transport_address,
              (rank == victim ? "another transport of " : "transport of ") + std::to_string(rank));
    if (rank == victim) continue;
    std::vector<Death> deaths;
    std::vector<Roster::Entry> rejoined;
    EXPECT_TRUE(eventually([&] {
      for (Death& death : run[rank].deaths()) deaths.push_back(std::move(death));
      for (Roster::Entry& back : run[rank].rejoined()) rejoined.push_back(std::move(back));
      return !rejoined.empty();
    })) << rank;
    ASSERT_EQ(deaths.size(), 1u);
    EXPECT_EQ(deaths[0].rank, victim);
    EXPECT_EQ(deaths[0].incarnation, 1u);
    ASSERT_EQ(rejoined.size(), 1u);
    EXPECT_EQ(rejoined[0].rank, victim);
    EXPECT_EQ(rejoined[0].incarnation, 2u);
    EXPECT_EQ(rejoined[0].transport_address, "another transport of " + std::to_string(victim));
    EXPECT_EQ(rejoined[0].address + ":" + std::to_string(rejoined[0].control_port), run[victim].address());
    EXPECT_TRUE(rejoined[0].alive);
  }
  EXPECT_TRUE(run[victim].deaths().empty());
  EXPECT_TRUE(run[victim].rejoined().empty()) << "a peer must not report its own rejoin";
  expect_all_connected(run);
  run.leave();
}

INSTANTIATE_TEST_SUITE_P(Ranks, RejoinByRank, testing::Values(0u, 2u, kPeers - 1));

TEST(Rejoin, IncrementsIncarnation) {
  Peers run(4, elastic);
  EventHistory history(run[0]);
  for (int incarnation = 2; incarnation <= 4; ++incarnation) {
    run.kill(2);
    const auto roster = run.restart(2, 3);
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_EQ(roster->peers[2].incarnation, static_cast<Incarnation>(incarnation));
  }
  const std::string all = "-2.1 +2.2 -2.2 +2.3 -2.3 +2.4";
  EXPECT_EQ(history.until(all), all);
  EventHistory late(run[1]);  // a peer that polls late still sees every incarnation
  EXPECT_EQ(late.until(all), all);
  expect_all_connected(run);
}

TEST(Rejoin, HandlesConcurrentRestarts) {
  Peers run(6, elastic);
  for (const auto& [a, b, via] : {std::tuple<PeerId, PeerId, PeerId>{2, 3, 5}, {0, 1, 4}, {0, 5, 2}}) {
    run.kill(a);
    run.kill(b);
    std::thread first([&run, a = a, via = via] {
      const auto roster = run.restart(a, via);
      EXPECT_TRUE(roster) << error_of(roster);
    });
    const auto roster = run.restart(b, via);
    EXPECT_TRUE(roster) << error_of(roster);
    first.join();
  }
  // A peer does not report changes that its roster already contained.
  const std::vector<Incarnation> incarnations = {3, 2, 2, 2, 1, 2};
  for (PeerId rank = 0; rank < 6; ++rank) {
    std::vector<Incarnation> known;
    for (const Roster::Entry& entry : run.rosters[rank].peers) known.push_back(entry.incarnation);
    EXPECT_TRUE(eventually([&] {
      for (const Death& death : run[rank].deaths()) EXPECT_EQ(death.incarnation, known[death.rank]) << rank;
      for (const Roster::Entry& entry : run[rank].rejoined()) {
        EXPECT_GT(entry.incarnation, known[entry.rank]) << rank;
        known[entry.rank] = entry.incarnation;
      }
      return known == incarnations;
    })) << rank;
  }
  expect_all_connected(run);
}

TEST(Rejoin, WorksWithSingleSurvivor) {
  Peers run(3, elastic);
  run.kill(0);
  run.kill(1);
  const auto roster = run.restart(0, 2);
  ASSERT_TRUE(roster) << error_of(roster);
  EXPECT_TRUE(run.rosters[0].peers[2].alive);
  ASSERT_TRUE(run.restart(1, 0));
  EXPECT_EQ(run.rosters[1].peers[0].incarnation, 2u);
  EXPECT_EQ(EventHistory(run[0]).until("+1.2"), "+1.2");
  EXPECT_TRUE(eventually(
      [history = std::make_shared<EventHistory>(run[2])] { return history->current().size() == 19; }));
  expect_all_connected(run);
}

// A plain join of a process that has left would be for its next run.
Result<Roster> rejoin_after_leave(Peers& run, PeerId rank, PeerId via) {
  ControlOptions options = test_options(run.controls.size(), rank, run[via].address());
  elastic(options);
  options.former_run = FormerRun{};
  GOSSAMER_TRY_ASSIGN(run.controls[rank], Control::start(std::move(options), run.log));
  return run[rank].join("another transport");
}

TEST(Rejoin, ReportsNoDeathAfterLeave) {
  Peers run(4, elastic);
  ASSERT_TRUE(run[1].leave(kTestTimeout));
  ASSERT_TRUE(eventually([&] { return run[3].departed() == std::vector<PeerId>{1}; }));
  const auto roster = rejoin_after_leave(run, 1, 3);
  ASSERT_TRUE(roster) << error_of(roster);
  for (const PeerId rank : {0u, 2u, 3u}) {
    EXPECT_EQ(EventHistory(run[rank]).until("+1.2"), "+1.2");
    EXPECT_TRUE(run[rank].departed().empty());
  }
  expect_all_connected(run);
}

// A rejoining peer can resume training after another peer aborted, but not after the run has ended.
TEST(Rejoin, DistinguishesAbortFromEndOfRun) {
  Peers run(4, elastic);
  ASSERT_TRUE(run[1].abort(kTestTimeout));
  ASSERT_TRUE(eventually([&] { return run[0].departed() == std::vector<PeerId>{1}; }));
  EXPECT_FALSE(run[0].run_ended());
  run.kill(2);
  ASSERT_TRUE(run.restart(2, 3));
  EXPECT_EQ(run[2].departed(), std::vector<PeerId>{1});
  EXPECT_FALSE(run[2].run_ended());
  ASSERT_TRUE(run[3].leave(kTestTimeout));
  EXPECT_TRUE(eventually([&] { return run[0].run_ended() && run[2].run_ended(); }));
}

TEST(Rejoin, RosterMarksDepartedPeers) {
  Peers run(5, elastic);
  ASSERT_TRUE(run[4].leave(kTestTimeout));
  run.kill(1);
  run.kill(2);
  ASSERT_TRUE(eventually([&] { return run[0].departed().size() == 1 && run[3].departed().size() == 1; }));
  EventHistory history(run[3]);
  ASSERT_TRUE(eventually([&] { return history.current().size() == 9; })) << history.current();
  const auto roster = run.restart(2, 3);
  ASSERT_TRUE(roster) << error_of(roster);
  for (PeerId rank = 0; rank < 5; ++rank)
    EXPECT_EQ(roster->peers[rank].alive, rank != 1 && rank != 4) << rank;
  EXPECT_EQ(run[2].departed(), std::vector<PeerId>{4});
  EXPECT_TRUE(run[2].deaths().empty());
  const auto sent = run[2].send(1, "note", "hello?");
  ASSERT_FALSE(sent);
  EXPECT_EQ(sent.error().code, Errc::peer_gone);
  EXPECT_EQ(run[2].send(4, "note", "hello?").error().message, "peer 4 left before this peer joined");
}

TEST(Rejoin, WaitsForPreviousIncarnation) {
  Peers run(4, elastic);
  std::unique_ptr<Control> previous = std::move(run.controls[2]);
  std::atomic<bool> back{false};
  std::thread restart([&] {
    const auto roster = run.restart(2, 3);
    back = true;
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_EQ(roster->peers[2].incarnation, 2u);
  });
  run.log.wait_for("is waiting to rejoin");
  EXPECT_FALSE(back);
  EXPECT_TRUE(previous->membership_status());
  previous.reset();
  restart.join();
  expect_all_connected(run);
}

TEST(Rejoin, TimeoutNamesPreviousProcess) {
  Peers run(3, [](ControlOptions& options) {
    options.elastic = true;
    options.join_timeout = 1s;
  });
  const std::unique_ptr<Control> previous = std::move(run.controls[1]);
  const auto roster = run.restart(1, 2);
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::timed_out);
  EXPECT_NE(error_of(roster).find("the previous peer 1 (host "), std::string::npos) << error_of(roster);
  EXPECT_NE(error_of(roster).find(", pid " + std::to_string(::getpid()) + ") has not been declared dead"),
            std::string::npos);
  EXPECT_TRUE(previous->membership_status());
}

TEST(Rejoin, TimeoutSuggestsLivePeer) {
  Peers run(3, [](ControlOptions& options) {
    options.elastic = true;
    options.join_timeout = 500ms;
  });
  const std::string dead = run[1].address();
  run.kill(1);
  const auto roster = run.restart(1, dead);
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::timed_out);
  EXPECT_NE(error_of(roster).find(dead), std::string::npos) << error_of(roster);
  EXPECT_NE(error_of(roster).find("use the address of a live peer"), std::string::npos) << error_of(roster);
}

struct Mismatch {
  const char* label;
  std::function<void(ControlOptions&)> make;
  Errc code;
  const char* expected;
};

class IncompatibleRejoin : public testing::TestWithParam<Mismatch> {};

TEST_P(IncompatibleRejoin, IsRejectedWithReason) {
  Peers run(3, elastic);
  run.kill(2);
  ControlOptions options = test_options(3, 2, run[1].address());
  options.elastic = true;
  GetParam().make(options);
  auto control = Control::start(options, run.log);
  ASSERT_TRUE(control) << control.error().message;
  const auto rejected = (*control)->join("");
  ASSERT_FALSE(rejected);
  EXPECT_EQ(rejected.error().code, GetParam().code) << error_of(rejected);
  EXPECT_NE(error_of(rejected).find(GetParam().expected), std::string::npos) << error_of(rejected);
  EXPECT_TRUE(run.restart(2, 1)) << "the run must be unaffected";
}

INSTANTIATE_TEST_SUITE_P(
    All, IncompatibleRejoin,
    testing::Values(Mismatch{"OtherVersion", [](ControlOptions& o) { o.software_version = "other"; },
                             Errc::version,
                             "version is 'other' on the joining peer but 'test' on the running peers"},
                    Mismatch{"OtherConfig", [](ControlOptions& o) { o.run_hash = 0x99; }, Errc::version,
                             "mismatch in configuration or model"},
                    Mismatch{"NotElastic", [](ControlOptions& o) { o.elastic = false; }, Errc::version,
                             "elastic is false on the joining peer"},
                    Mismatch{"RankTooLarge",
                             [](ControlOptions& o) {
                               o.peers = 9;
                               o.rank = 7;
                             },
                             Errc::invalid_argument, "rank 7 does not exist in a run of 3 peers"}),
    [](const auto& info) { return info.param.label; });

// Rank 1 has finished and begins another run, for which rank 0 is not ready yet.
TEST(Rejoin, NextRunWaitsForTheEndOfThePreviousOne) {
  Peers run(2, elastic);
  ASSERT_TRUE(run[1].leave(kTestTimeout));
  ASSERT_TRUE(eventually([&] { return run[0].run_ended(); }));
  for (const bool same_settings : {false, true}) {
    ControlOptions options = test_options(2, 1, run[0].address());
    elastic(options);
    if (!same_settings) options.run_hash = 0x99;
    options.join_timeout = 300ms;
    const auto roster = Control::start(options, run.log).value()->join("");
    ASSERT_FALSE(roster) << "same settings: " << same_settings;
    EXPECT_EQ(roster.error().code, Errc::timed_out) << error_of(roster);
  }
}

// Rank 0 coordinates the next run at the same address, while rank 1 still leads the previous one.
TEST(Rejoin, NextRunIsNotInvitedToThePreviousOne) {
  Peers run(2, elastic);
  const std::string address = run[0].address();
  ASSERT_TRUE(run[0].leave(kTestTimeout));
  run.kill(0);
  ControlOptions options = test_options(2, 0, address);
  elastic(options);
  const auto first = Control::start(options, run.log).value();
  in_parallel(2, [&](std::size_t rank) {
    if (rank == 1) {
      std::this_thread::sleep_for(4 * options.heartbeat_interval);  // an announcement is due in each interval
      ASSERT_TRUE(run[1].leave(kTestTimeout));
    }
    const auto roster = rank == 0 ? first->join("") : run.restart(1, address);
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_FALSE(roster->started);
  });
}

TEST(Rejoin, RequiresElasticRun) {
  Peers run(3);
  run.kill(1);
  const auto roster = run.restart(1, 2);
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::unsupported);
  EXPECT_NE(error_of(roster).find("has already started"), std::string::npos) << error_of(roster);
  EXPECT_NE(error_of(roster).find("is not elastic"), std::string::npos) << error_of(roster);
}

TEST(Rejoin, MessagesDoNotCrossIncarnations) {
  Peers run(3, elastic);
  // When the first incarnation dies, one message from it is unread and others are queued for it.
  ASSERT_TRUE(run[2].send(0, "note", "from the first incarnation"));
  ASSERT_TRUE(eventually([&] {
    pollfd waiting{run[0].wake_fd(), POLLIN, 0};
    return ::poll(&waiting, 1, 10) == 1;
  }));
  run.kill(2);
  for (int i = 0; i < 50; ++i) {
    if (!run[0].send(2, "note", "to the first incarnation")) break;
    std::this_thread::sleep_for(1ms);
  }
  ASSERT_TRUE(run.restart(2, 1));
  ASSERT_TRUE(run[2].send(0, "note", "from the second incarnation"));
  // Rank 0 has consumed neither the death nor the rejoin, so it still addresses incarnation 1.
  EXPECT_EQ(run[0].send(2, "note", "to nobody").error().code, Errc::peer_gone);
  EventHistory history(run[0]);
  EXPECT_EQ(history.until("-2.1 +2.2"), "-2.1 +2.2");
  ASSERT_TRUE(run[0].send(2, "note", "to the second incarnation"));
  EXPECT_EQ(next_from(run[0], 2), "from the second incarnation");
  EXPECT_EQ(next_from(run[2], 0), "to the second incarnation");
}

TEST(Rejoin, WithholdsNewMessagesUntilReported) {
  Peers run(3, elastic);
  ASSERT_TRUE(run[2].send(0, "note", "from the first incarnation"));
  ASSERT_TRUE(run[2].leave(kTestTimeout));  // guarantees delivery
  ASSERT_TRUE(rejoin_after_leave(run, 2, 1));
  ASSERT_TRUE(run[2].send(0, "note", "from the second incarnation"));
  ASSERT_TRUE(run[2].leave(kTestTimeout));
  const auto messages = run[0].receive(Duration::zero());
  ASSERT_EQ(messages.size(), 1u);
  EXPECT_EQ(messages[0].bytes, "from the first incarnation");
  EXPECT_EQ(run[0].rejoined().size(), 1u);
  EXPECT_EQ(next_from(run[0], 2), "from the second incarnation");
}

TEST(Rejoin, DiscardsPartialMessages) {
  // The first incarnation dies with a message in flight in each direction.
  Peers run(2, elastic);
  const std::string large(std::size_t{64} << 20, 'x');
  ASSERT_TRUE(run[0].send(1, "bulk", std::string(large)));
  ASSERT_TRUE(run[1].send(0, "bulk", std::string(large)));
  run.kill(1);
  ASSERT_TRUE(run.restart(1, 0));
  ASSERT_TRUE(run[1].send(0, "note", "short"));
  EXPECT_EQ(EventHistory(run[0]).until("-1.1 +1.2"), "-1.1 +1.2");
  ASSERT_TRUE(run[0].send(1, "note", "as short")) << "the send window must be empty again";
  EXPECT_EQ(next_from(run[0], 1), "short");
  EXPECT_EQ(next_from(run[1], 0), "as short");
  run.leave();
}

TEST(Rejoin, WakesWaitingThreads) {
  Peers run(3, elastic);
  run.kill(2);
  pollfd waiting{run[0].wake_fd(), POLLIN, 0};
  ASSERT_EQ(::poll(&waiting, 1, 20000), 1);
  ASSERT_EQ(run[0].deaths().size(), 1u);
  EXPECT_EQ(::poll(&waiting, 1, 0), 0);
  std::thread receiver([&] { EXPECT_TRUE(run[0].receive("note", kNever).empty()); });
  ASSERT_TRUE(run.restart(2, 1));
  receiver.join();
  ASSERT_EQ(::poll(&waiting, 1, 20000), 1);
  EXPECT_EQ(run[0].rejoined().size(), 1u);
  EXPECT_EQ(::poll(&waiting, 1, 0), 0);
}

ControlOptions elastic_options(std::size_t peers, PeerId rank, std::string rendezvous = {}) {
  ControlOptions options = test_options(peers, rank, std::move(rendezvous));
  options.elastic = true;
  return options;
}

TEST(Rejoin, FillsRankThatWasAbsentAtStart) {
  Peers run(2, [](ControlOptions& options) {
    options.elastic = true;
    options.peers = 3;
    options.min_peers = 2;
    options.last_call = 0s;
  });
  EXPECT_FALSE(run.rosters[1].started);
  EXPECT_FALSE(run.rosters[1].peers[2].alive);
  run.controls.resize(3);
  run.rosters.resize(3);
  const auto roster = run.restart(2, 1);
  ASSERT_TRUE(roster) << error_of(roster);
  EXPECT_EQ(EventHistory(run[0]).until("+2.2"), "+2.2");
  expect_all_connected(run);
}

TEST(Rejoin, TriesFallbackAddresses) {
  Peers run(4, elastic);
  ControlOptions options = elastic_options(4, 3, run[0].address());
  options.fallback_addresses = {run[3].address(), run[2].address()};
  run.kill(0);
  run.kill(3);
  const auto control = Control::start(options, run.log).value();
  const auto roster = control->join("");
  ASSERT_TRUE(roster) << error_of(roster);
  EXPECT_TRUE(roster->started);
  EXPECT_EQ(control->address(), options.fallback_addresses[0]);
}

TEST(Rejoin, FormerMemberDoesNotStartNewRun) {
  Peers run(2, elastic);
  ControlOptions options = elastic_options(2, 0, run[0].address());
  options.min_peers = 1;
  options.last_call = 0s;
  options.former_run = FormerRun{.addresses = {run[1].address()}};
  run.kill(0);
  run.kill(1);
  EXPECT_EQ(error_of(Control::start(options, run.log).value()->join("")),
            "no other member is still training");
}

TEST(Rejoin, IgnoresOtherRunAtFormerAddress) {
  Peers other(3);
  ControlOptions options = elastic_options(2, 1, other[0].address());
  options.former_run = FormerRun{.addresses = {other[0].address()}};
  EXPECT_EQ(error_of(Control::start(options, other.log).value()->join("")),
            "no other member is still training");
}

TEST(Rejoin, WaitsForUnreachableMember) {
  Peers run(2, elastic);
  ControlOptions options = elastic_options(2, 1, run[0].address());
  options.former_run =
      FormerRun{.addresses = {"224.0.0.1:1"}};  // TCP rejects multicast addresses as unreachable
  options.join_timeout = 200ms;
  run.kill(0);
  const auto roster = Control::start(options, run.log).value()->join("");
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::timed_out) << error_of(roster);
}

}  // namespace
}  // namespace gossamer::rejoin_test
