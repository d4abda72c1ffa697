// Tests for joining, leaving, failure detection and their error messages.
#include "runtime/control/control.h"

#include <fcntl.h>
#include <poll.h>
#include <unistd.h>

#include <set>

#include "tests/runtime/control/fixture.h"

namespace gossamer::control_test {
namespace {

std::string error_of(const Result<Roster>& result) { return result ? "no error" : result.error().message; }

TEST(Join, AllPeersGetSameRoster) {
  Peers run(5);
  for (PeerId rank = 0; rank < 5; ++rank) {
    const Roster& roster = run.rosters[rank];
    EXPECT_EQ(roster.self, rank);
    EXPECT_EQ(roster.round_trip, run.rosters[0].round_trip);
    ASSERT_EQ(roster.peers.size(), 5u);
    for (PeerId other = 0; other < 5; ++other) {
      EXPECT_EQ(roster.peers[other].rank, other);
      EXPECT_EQ(roster.peers[other].transport_address, "transport of " + std::to_string(other));
      EXPECT_EQ(roster.peers[other].address + ":" + std::to_string(roster.peers[other].control_port),
                run[other].address());
      EXPECT_EQ(roster.peers[other].pid, ::getpid());
      EXPECT_FALSE(roster.peers[other].host.empty());
    }
  }
  run.leave();
  EXPECT_EQ(run.log.problems(), 0u);
}

TEST(Join, SupportsSinglePeer) {
  Peers run(1);
  ASSERT_TRUE(run[0].send(0, "note", "to myself"));
  const auto messages = run[0].receive(kTestTimeout);
  ASSERT_EQ(messages.size(), 1u);
  EXPECT_EQ(messages[0].bytes, "to myself");
  run.leave();
}

TEST(Join, FollowsRedirectChain) {
  // Each process knows only its predecessor. The coordinator is not rank 0.
  TestLog log;
  std::vector<std::unique_ptr<Control>> controls;
  for (PeerId i = 0; i < 5; ++i) {
    auto control = Control::start(test_options(5, 4 - i, i == 0 ? "" : controls[i - 1]->address()), log);
    ASSERT_TRUE(control) << control.error().message;
    controls.push_back(std::move(*control));
  }
  in_parallel(5, [&](std::size_t i) {
    const auto roster = controls[i]->join("");
    EXPECT_TRUE(roster) << roster.error().message;
    if (!roster) return;
    EXPECT_EQ(roster->self, 4 - i);
  });
}

TEST(Join, ElectsCoordinatorInRedirectCycle) {
  TestLog log;
  // The ports must be known before the peers listen on them.
  std::vector<std::uint16_t> ports;
  {
    std::vector<std::unique_ptr<Control>> probes;
    for (int i = 0; i < 3; ++i) {
      auto probe = Control::start(test_options(1, 0), log);
      ASSERT_TRUE(probe);
      const std::string address = (*probe)->address();
      ports.push_back(static_cast<std::uint16_t>(std::stoi(address.substr(address.rfind(':') + 1))));
      probes.push_back(std::move(*probe));
    }
  }
  std::vector<std::unique_ptr<Control>> controls;
  for (PeerId i = 0; i < 3; ++i) {
    ControlOptions options = test_options(3, i, "127.0.0.1:" + std::to_string(ports[(i + 1) % 3]));
    options.port = ports[i];
    auto control = Control::start(options, log);
    ASSERT_TRUE(control) << control.error().message;
    controls.push_back(std::move(*control));
  }
  in_parallel(3, [&](std::size_t i) { EXPECT_TRUE(controls[i]->join("")); });
}

TEST(Join, RankZeroBindsSharedAddress) {
  TestLog log;
  std::string address;
  {
    auto probe = Control::start(test_options(1, 0), log);
    ASSERT_TRUE(probe);
    address = (*probe)->address();
  }
  // The others start first, as can happen under a launcher.
  std::vector<Result<Roster>> rosters(3, fail(Errc::internal, "not joined"));
  in_parallel(3, [&](std::size_t i) {
    if (i == 0) log.wait_for("; retrying", 2);
    auto control = Control::start(test_options(3, static_cast<PeerId>(i), address), log);
    ASSERT_TRUE(control) << control.error().message;
    EXPECT_EQ((*control)->address() == address, i == 0);
    rosters[i] = (*control)->join("");
    EXPECT_TRUE(barrier(**control, 0, 3));
    EXPECT_TRUE((*control)->leave(kTestTimeout));
  });
  for (const auto& roster : rosters) EXPECT_TRUE(roster) << error_of(roster);
}

TEST(Join, TimeoutListsMissingRanks) {
  TestLog log;
  std::vector<std::unique_ptr<Control>> controls;
  for (const PeerId rank : {0u, 1u, 3u}) {
    ControlOptions options = test_options(5, rank, controls.empty() ? "" : controls[0]->address());
    // Rank 1 gets the error from the coordinator. Rank 3 times out more than a second earlier, and its own
    // error must list the missing ranks too.
    options.join_timeout = rank == 3 ? 600ms : rank == 1 ? Duration(kTestTimeout) : 2600ms;
    auto control = Control::start(options, log);
    ASSERT_TRUE(control);
    controls.push_back(std::move(*control));
  }
  std::vector<Result<Roster>> results(3, Roster{});
  in_parallel(3, [&](std::size_t i) { results[i] = controls[i]->join(""); });
  for (const auto& result : results) {
    ASSERT_FALSE(result);
    EXPECT_EQ(result.error().code, Errc::timed_out) << result.error().message;
  }
  for (const auto& result : results)
    EXPECT_NE(error_of(result).find("missing: peers 2 and 4"), std::string::npos) << error_of(result);
  EXPECT_NE(error_of(results[1]).find("; disconnected: peer 3 (host "), std::string::npos)
      << error_of(results[1]);
}

TEST(Join, TimeoutNamesUnreachableAddress) {
  TestLog log;
  ControlOptions options = test_options(2, 1, "127.0.0.1:9");
  options.join_timeout = 300ms;
  auto control = Control::start(options, log);
  ASSERT_TRUE(control) << control.error().message;
  const auto roster = (*control)->join("");
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::timed_out);
  EXPECT_NE(error_of(roster).find("127.0.0.1:9"), std::string::npos) << error_of(roster);
}

// An incompatible peer is rejected immediately, and the rendezvous continues.
struct Mismatch {
  const char* label;
  std::function<void(ControlOptions&)> make;
  Errc code;
  const char* expected;
};

class IncompatiblePeer : public testing::TestWithParam<Mismatch> {};

TEST_P(IncompatiblePeer, IsRejectedWithReason) {
  TestLog log;
  std::vector<std::unique_ptr<Control>> controls;
  for (PeerId rank = 0; rank < 2; ++rank) {
    auto control = Control::start(test_options(3, rank, rank == 0 ? "" : controls[0]->address()), log);
    ASSERT_TRUE(control);
    controls.push_back(std::move(*control));
  }
  std::vector<Result<Roster>> rosters(3, fail(Errc::internal, "not joined"));
  std::vector<std::thread> threads;
  for (std::size_t i = 0; i < 2; ++i) threads.emplace_back([&, i] { rosters[i] = controls[i]->join(""); });

  ControlOptions options = test_options(3, 2, controls[1]->address());
  GetParam().make(options);
  log.wait_for("joined from");  // rank 1 must join before its duplicate
  {
    auto incompatible = Control::start(options, log);
    ASSERT_TRUE(incompatible) << incompatible.error().message;
    const auto rejected = (*incompatible)->join("");
    EXPECT_FALSE(rejected);
    EXPECT_EQ(rejected.error().code, GetParam().code) << error_of(rejected);
    EXPECT_NE(error_of(rejected).find(GetParam().expected), std::string::npos) << error_of(rejected);
  }
  EXPECT_GE(log.problems(), 1u);

  auto last = Control::start(test_options(3, 2, controls[0]->address()), log);
  ASSERT_TRUE(last);
  rosters[2] = (*last)->join("");
  for (std::thread& thread : threads) thread.join();
  for (const auto& roster : rosters) EXPECT_TRUE(roster) << error_of(roster);
}

INSTANTIATE_TEST_SUITE_P(
    All, IncompatiblePeer,
    testing::Values(
        Mismatch{"SameRank", [](ControlOptions& o) { o.rank = 1; }, Errc::invalid_argument,
                 "rank 1 is taken by pid"},
        Mismatch{"OtherVersion", [](ControlOptions& o) { o.software_version = "other"; }, Errc::version,
                 "version is 'other' on the joining peer but 'test' on the coordinator"},
        Mismatch{"OtherConfig", [](ControlOptions& o) { o.run_hash = 0x99; }, Errc::version,
                 "mismatch in configuration or model"},
        Mismatch{"OtherSetting",
                 [](ControlOptions& o) {
                   o.run_hash = 0x99;
                   o.config_fields[1].value = "0.2";
                 },
                 Errc::version, "rate is 0.2 on the joining peer but 0.1 on the coordinator; use"},
        Mismatch{"OtherModel",
                 [](ControlOptions& o) {
                   o.run_hash = 0x99;
                   o.config_fields[2].value = "#77";
                 },
                 Errc::version, "mismatch in model between the joining peer and the coordinator; use"},
        Mismatch{"OneSettingMore",
                 [](ControlOptions& o) {
                   o.run_hash = 0x99;
                   o.config_fields.push_back({"momentum", "0.9"});
                 },
                 Errc::version, "momentum is 0.9 on the joining peer but unset on the coordinator"},
        Mismatch{"OneSettingLess",
                 [](ControlOptions& o) {
                   o.run_hash = 0x99;
                   o.config_fields.erase(o.config_fields.begin());
                 },
                 Errc::version, "steps is unset on the joining peer but 20 on the coordinator"},
        Mismatch{"OtherSize", [](ControlOptions& o) { o.peers = 4; }, Errc::version, "number of peers is 4"},
        Mismatch{"RankTooLarge",
                 [](ControlOptions& o) {
                   o.peers = 9;
                   o.rank = 7;
                 },
                 Errc::invalid_argument, "rank 7 does not exist in a run of 3 peers"}),
    [](const auto& info) { return info.param.label; });

TEST(Join, WaitsForCoordinatorToLeavePreviousRun) {
  Peers run(2);
  const std::string address = run[0].address();
  ASSERT_TRUE(run[1].leave(kTestTimeout));
  auto early = Control::start(test_options(2, 1, address), run.log).value();
  in_parallel(2, [&](std::size_t i) {
    if (i == 1) {
      const auto roster = early->join("");
      EXPECT_TRUE(roster) << error_of(roster);
      return;
    }
    std::this_thread::sleep_for(200ms);  // lets the early peer reach the old coordinator
    ASSERT_TRUE(run[0].leave(kTestTimeout));
    run.kill(0);
    const auto roster = run.restart(0, address);
    EXPECT_TRUE(roster) << error_of(roster);
  });
}

TEST(Join, RejectsLatePeer) {
  Peers run(2);
  auto late = Control::start(test_options(2, 1, run[1].address()), run.log);
  ASSERT_TRUE(late);
  const auto roster = (*late)->join("");
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::unsupported);
  EXPECT_NE(error_of(roster).find("has already started"), std::string::npos) << error_of(roster);
  in_parallel(2, [&](std::size_t i) { EXPECT_TRUE(barrier(run[i], 0, 2)); });
}

TEST(Start, ReportsPortInUse) {
  TestLog log;
  auto first = Control::start(test_options(1, 0), log);
  ASSERT_TRUE(first);
  const std::string address = (*first)->address();
  const std::string port = address.substr(address.rfind(':') + 1);
  ControlOptions options = test_options(1, 0);
  options.port = static_cast<std::uint16_t>(std::stoi(port));
  const auto second = Control::start(options, log);
  ASSERT_FALSE(second);
  EXPECT_EQ(second.error().code, Errc::address_in_use);
  EXPECT_NE(second.error().message.find("port " + port), std::string::npos) << second.error().message;
  EXPECT_NE(second.error().message.find("0 selects a free port"), std::string::npos);
}

TEST(Start, RejectsInvalidOptions) {
  TestLog log;
  const std::vector<std::function<void(ControlOptions&)>> mutations = {
      [](ControlOptions& o) { o.peers = 0; },
      [](ControlOptions& o) { o.rank = 3; },
      [](ControlOptions& o) { o.heartbeat_interval = Duration::zero(); },
      [](ControlOptions& o) { o.heartbeat_timeout = o.heartbeat_interval; },
      [](ControlOptions& o) { o.rendezvous = "nowhere"; },
      [](ControlOptions& o) { o.host = "192.0.2.7"; },
      [](ControlOptions& o) { o.host = "no-such-interface0"; },
  };
  for (std::size_t i = 0; i < mutations.size(); ++i) {
    ControlOptions options = test_options(3, 0);
    mutations[i](options);
    const auto control = Control::start(options, log);
    ASSERT_FALSE(control) << i;
    EXPECT_EQ(control.error().code, Errc::invalid_argument) << control.error().message;
  }
}

// A finished run tolerates only a timeout here. A full pipe on stderr stalls the thread in its next log call.
TEST(Leave, TimesOutIfControlThreadIsStalled) {
  Peers run(1);
  int ends[2];
  ASSERT_EQ(::pipe2(ends, O_NONBLOCK), 0);
  std::string bytes(4096, ' ');
  while (::write(ends[1], bytes.data(), bytes.size()) > 0) continue;
  ::fcntl(ends[1], F_SETFL, 0);
  const int original = ::dup(STDERR_FILENO);
  ::dup2(ends[1], STDERR_FILENO);
  const Result<> left = run[0].leave(0s);
  ::dup2(original, STDERR_FILENO);
  while (::read(ends[0], bytes.data(), bytes.size()) > 0) continue;
  run.controls.clear();
  for (const int descriptor : {ends[0], ends[1], original}) ::close(descriptor);
  ASSERT_FALSE(left);
  EXPECT_EQ(left.error().code, Errc::timed_out) << left.error().message;
}

TEST(Leave, IsReportedAsDeparture) {
  Peers run(8);
  ASSERT_TRUE(run[3].leave(kTestTimeout));
  ASSERT_TRUE(run[0].leave(kTestTimeout));  // the coordinator can leave like any other peer
  for (const PeerId rank : {1u, 2u, 4u, 5u, 6u, 7u}) {
    EXPECT_TRUE(eventually([&] { return run[rank].departed().size() == 2; })) << rank;
    EXPECT_TRUE(run[rank].deaths().empty());
    const auto sent = run[rank].send(3, "note", "are you there?");
    ASSERT_FALSE(sent);
    EXPECT_EQ(sent.error().code, Errc::peer_gone);
    EXPECT_NE(sent.error().message.find("has left"), std::string::npos);
  }
  EXPECT_EQ(run.log.problems(), 0u);
}

TEST(Leave, ConcurrentLeavesReportNoDeaths) {
  Peers run(16);
  run.leave();
  EXPECT_EQ(run.log.problems(), 0u);
  for (std::size_t i = 0; i < 16; ++i) EXPECT_TRUE(run[i].deaths().empty());
}

TEST(Leave, DeliversPendingMessages) {
  Peers run(2);
  ASSERT_TRUE(run[1].send(0, "model", std::string(20 << 20, 'x')));
  ASSERT_TRUE(run[1].leave(kTestTimeout));
  const auto messages = run[0].receive(Duration::zero());
  ASSERT_EQ(messages.size(), 1u);
  EXPECT_EQ(messages[0].bytes.size(), std::size_t{20} << 20);
}

TEST(Deaths, AreReportedOncePerSurvivor) {
  Peers run(7);
  run.controls[0].reset();  // simulates a crash of the coordinator
  for (std::size_t rank = 1; rank < 7; ++rank) {
    std::vector<Death> deaths;
    EXPECT_TRUE(eventually([&] {
      for (Death& death : run[rank].deaths()) deaths.push_back(std::move(death));
      return !deaths.empty();
    })) << rank;
    ASSERT_EQ(deaths.size(), 1u);
    EXPECT_EQ(deaths[0].rank, 0u);
    EXPECT_EQ(deaths[0].host, run.rosters[rank].peers[0].host);
    EXPECT_TRUE(run[rank].departed().empty());
    const auto sent = run[rank].send(0, "note", "hello?");
    EXPECT_EQ(sent.error().code, Errc::peer_gone);
  }
  in_parallel(6, [&](std::size_t i) { EXPECT_TRUE(barrier(run[i + 1], 1, 7)); });
  // The barrier opened new connections, which resend the death. It must not be reported twice.
  for (std::size_t rank = 1; rank < 7; ++rank) EXPECT_TRUE(run[rank].deaths().empty());
}

TEST(Deaths, DetectsConcurrentAdjacentFailures) {
  Peers run(10);
  for (const std::size_t rank : {3u, 4u, 5u, 6u}) run.controls[rank].reset();
  for (const std::size_t rank : {0u, 1u, 2u, 7u, 8u, 9u}) {
    std::set<PeerId> dead;
    EXPECT_TRUE(eventually([&] {
      for (const Death& death : run[rank].deaths()) EXPECT_TRUE(dead.insert(death.rank).second);
      return dead.size() == 4;
    })) << rank;
    EXPECT_EQ(dead, (std::set<PeerId>{3, 4, 5, 6}));
  }
}

// 32 peers have 11 neighbours each in the overlay, and 31 in a complete graph.
constexpr PeerId kManyPeers = 32;
constexpr std::size_t kMaxConnections = kManyPeers * 11;

std::size_t connections_opened(const Peers& run) { return run.log.count("connecting to rank"); }

TEST(Overlay, ExitOpensNoFurtherConnections) {
  for (const bool is_elastic : {false, true}) {
    Peers run(kManyPeers, [&](ControlOptions& options) { options.elastic = is_elastic; });
    run.leave();
    EXPECT_LE(connections_opened(run), kMaxConnections);
    for (PeerId rank = 0; rank < kManyPeers; ++rank) EXPECT_TRUE(run[rank].deaths().empty());
  }
}

// As in a fixed run, every peer aborts as soon as it has the reason.
TEST(Overlay, BroadcastPrecedesAbortOnEveryPeer) {
  Peers run(kManyPeers);
  in_parallel(kManyPeers, [&](std::size_t i) {
    if (i == 13) {
      EXPECT_TRUE(run[i].send(kAllPeers, "failed", "diverged"));
    } else {
      EXPECT_TRUE(eventually([&] { return run[i].has_events(); }));
      const auto messages = run[i].receive("failed", 0s);
      ASSERT_EQ(messages.size(), 1u) << i;
      EXPECT_EQ(messages[0].from, 13u);
      EXPECT_EQ(messages[0].bytes, "diverged");
    }
    EXPECT_TRUE(run[i].abort(kTestTimeout));
    EXPECT_TRUE(run[i].deaths().empty()) << i;
  });
  EXPECT_LE(connections_opened(run), kMaxConnections);
}

TEST(Overlay, BroadcastsOfAllPeersSurviveCrashes) {
  Peers run(kManyPeers, elastic);
  const auto crashes = [](std::size_t rank) { return rank % 16 < 4; };  // cuts the ring twice
  in_parallel(kManyPeers, [&](std::size_t i) {
    if (crashes(i)) return run.kill(static_cast<PeerId>(i));
    EXPECT_TRUE(run[i].send(kAllPeers, "note", std::to_string(i)));
    std::set<PeerId> senders;
    EXPECT_TRUE(eventually([&] {
      for (const Message& message : run[i].receive("note", 0s)) {
        EXPECT_EQ(message.bytes, std::to_string(message.from));
        EXPECT_TRUE(senders.insert(message.from).second);
      }
      return senders.size() == 23;
    })) << i;
  });
  EXPECT_LE(connections_opened(run), kMaxConnections);
  EXPECT_EQ(run[4].send(kAllPeers, "note", std::string(kBroadcastLimit + 1, 'x')).error().code,
            Errc::invalid_argument);

  // A new incarnation receives no earlier broadcasts, and its own start at number 1 again.
  run.kill(5);
  ASSERT_TRUE(run.restart(5, 4));
  ASSERT_TRUE(run[5].send(kAllPeers, "note", "again"));
  EXPECT_TRUE(eventually([&] {
    run[30].deaths();
    run[30].rejoined();
    return !run[30].receive("note", 0s).empty();
  }));
  EXPECT_TRUE(run[5].receive("note", 0s).empty());
}

TEST(Wake, DescriptorTracksPendingEvents) {
  Peers run(3);
  pollfd waiting{run[0].wake_fd(), POLLIN, 0};
  EXPECT_EQ(::poll(&waiting, 1, 0), 0);
  ASSERT_TRUE(run[1].send(0, "note", "1"));
  ASSERT_EQ(::poll(&waiting, 1, 20000), 1);
  EXPECT_EQ(run[0].receive(Duration::zero()).size(), 1u);
  EXPECT_EQ(::poll(&waiting, 1, 0), 0);
  run.controls[2].reset();
  ASSERT_EQ(::poll(&waiting, 1, 20000), 1);
  EXPECT_EQ(run[0].deaths().size(), 1u);
  EXPECT_EQ(::poll(&waiting, 1, 0), 0);
}

}  // namespace
}  // namespace gossamer::control_test
