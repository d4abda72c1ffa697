// Tests that a restarted peer finds the leader, even if the leader dies or leaves meanwhile.
#include "base/reserved_port.h"
#include "tests/runtime/control/fixture.h"

namespace gossamer::admission_test {
namespace {

std::string error_of(const Result<Roster>& result) { return result ? "no error" : result.error().message; }

TEST(Admission, FailsOverWhenLeaderDies) {
  Peers run(5, elastic);
  std::unique_ptr<Control> previous = std::move(run.controls[3]);
  std::thread restart([&] {
    const auto roster = run.restart(3, 4);
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_FALSE(roster->peers[0].alive);
  });
  run.log.wait_for("is waiting to rejoin");  // logged by rank 0, the leader
  run.kill(0);
  run.log.wait_for("is waiting to rejoin", 2);
  previous.reset();
  restart.join();
  EXPECT_EQ(run.rosters[3].peers[3].incarnation, 2u);
}

TEST(Admission, LeaveInterruptsJoin) {
  TestLog log;
  auto control = Control::start(test_options(2, 0), log);  // rank 1 never starts
  ASSERT_TRUE(control) << control.error().message;
  std::thread leaver([&] {
    log.wait_for("rendezvous for 2 peers");
    EXPECT_TRUE((*control)->leave(1s));
  });
  const auto roster = (*control)->join("transport");
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::interrupted);
  leaver.join();
}

TEST(Admission, UsesFallbackAddresses) {
  Peers run(4, elastic);
  std::unique_ptr<Control> previous = std::move(run.controls[3]);
  const std::string rendezvous = run[0].address();
  std::thread restart([&] {
    const auto roster = run.restart(3, rendezvous);
    EXPECT_TRUE(roster) << error_of(roster);
  });
  run.log.wait_for("is waiting to rejoin");
  run.kill(0);
  previous.reset();
  restart.join();
}

TEST(Admission, RedirectsWhenLowerRankRejoins) {
  Peers run(4, elastic);
  run.kill(0);
  std::unique_ptr<Control> previous = std::move(run.controls[3]);
  std::thread restart([&] {
    const auto roster = run.restart(3, 2);
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_EQ(roster->peers[0].incarnation, 2u);
  });
  run.log.wait_for("is waiting to rejoin");  // logged by rank 1, the current leader
  ASSERT_TRUE(run.restart(0, 2));
  run.log.wait_for("is waiting to rejoin", 2);
  previous.reset();
  restart.join();
}

TEST(Admission, RedirectsWhenLeaderAborts) {
  Peers run(4, elastic);
  std::unique_ptr<Control> previous = std::move(run.controls[3]);
  std::thread restart([&] {
    const auto roster = run.restart(3, 2);
    EXPECT_TRUE(roster) << error_of(roster);
  });
  run.log.wait_for("is waiting to rejoin");
  ASSERT_TRUE(run[0].abort(kTestTimeout));
  previous.reset();
  restart.join();
}

TEST(Admission, TellsWaitingPeerThatRunHasFinished) {
  Peers run(4, elastic);
  const std::unique_ptr<Control> previous = std::move(run.controls[3]);
  std::thread restart([&] {
    const auto roster = run.restart(3, 2);
    ASSERT_FALSE(roster);
    EXPECT_EQ(roster.error().code, Errc::finished) << error_of(roster);
  });
  run.log.wait_for("is waiting to rejoin");
  ASSERT_TRUE(run[0].leave(kTestTimeout));
  restart.join();
}

// A launcher gives all peers the address of rank 0, which then dies.
TEST(SharedAddress, RestartedCoordinatorRejoins) {
  TestLog log;
  std::string address;
  {
    auto probe = Control::start(test_options(1, 0), log);
    ASSERT_TRUE(probe);
    address = (*probe)->address();
  }
  Peers run(4, [&](ControlOptions& options) {
    options.elastic = true;
    options.rendezvous = address;
  });
  ASSERT_EQ(run[0].address(), address);
  run.kill(0);
  auto roster = run.restart(0, address);
  ASSERT_TRUE(roster) << error_of(roster);
  EXPECT_EQ(roster->peers[0].incarnation, 2u);
  // Rank 3 restarts while nothing listens at the address, and is still retrying when rank 0 restarts.
  run.kill(0);
  run.kill(3);
  const std::size_t retries = run.log.count("; retrying");
  std::thread other([&] {
    const auto back = run.restart(3, address);
    EXPECT_TRUE(back) << error_of(back);
  });
  run.log.wait_for("; retrying", retries + 1);
  roster = run.restart(0, address);
  EXPECT_TRUE(roster) << error_of(roster);
  other.join();
  EXPECT_EQ(run.rosters[0].peers[0].incarnation, 3u);
  EXPECT_EQ(run.rosters[3].peers[3].incarnation, 2u);
  expect_all_connected(run);
}

TEST(SharedAddress, UnrelatedRunIgnoresRunAnnouncements) {
  Peers run(3, elastic);
  const std::string address = run[0].address();
  const auto port = static_cast<std::uint16_t>(std::stoi(address.substr(address.rfind(':') + 1)));
  run.kill(0);
  std::vector<std::unique_ptr<Control>> others;
  for (PeerId rank = 0; rank < 2; ++rank) {
    ControlOptions options = test_options(2, rank, rank == 0 ? "" : address);
    options.port = rank == 0 ? port : 0;
    options.elastic = true;
    options.run_hash = 0x77;
    auto control = Control::start(options, run.log);
    ASSERT_TRUE(control) << control.error().message;
    others.push_back(std::move(*control));
  }
  in_parallel(2, [&](std::size_t i) {
    if (i == 1) run.log.wait_for("ignoring an announcement");
    const auto roster = others[i]->join("");
    ASSERT_TRUE(roster) << error_of(roster);
    EXPECT_FALSE(roster->started);
  });
}

// Starts `ranks` of five peers at once. The first three have the addresses that all are given.
std::vector<Result<Roster>> start_without_rank_0(const std::vector<PeerId>& ranks, Duration timeout) {
  TestLog log;
  std::vector<ReservedPort> ports;
  std::vector<std::string> addresses;
  for (int i = 0; i < 3; ++i)
    addresses.push_back(fmt::format("127.0.0.1:{}", ports.emplace_back(reserve_port().value()).number));
  std::vector<std::unique_ptr<Control>> controls;
  for (const PeerId rank : ranks) {
    ControlOptions options = test_options(5, rank, addresses[0]);
    options.elastic = true;
    options.fallback_addresses = {addresses[1], addresses[2]};
    options.shared_port = rank < 3 ? ports[rank].number : ports.emplace_back(reserve_port().value()).number;
    options.min_peers = 1;
    options.min_peers_without_rank_0 = 3;
    options.last_call = 0s;
    options.stand_in_after = 0s;
    options.join_timeout = timeout;
    controls.push_back(Control::start(options, log).value());
  }
  std::vector<Result<Roster>> rosters(ranks.size(), Roster());
  in_parallel(ranks.size(), [&](std::size_t i) { rosters[i] = controls[i]->join(""); });
  return rosters;
}

TEST(StandIn, SurvivorsFormOneRun) {
  for (const std::vector<PeerId>& ranks : {std::vector<PeerId>{1, 2, 3}, {2, 3, 4}, {1, 2, 3, 4}}) {
    const auto rosters = start_without_rank_0(ranks, kTestTimeout);
    for (const Result<Roster>& roster : rosters) {
      ASSERT_TRUE(roster) << roster.error().message;
      EXPECT_EQ(roster->id, rosters.front()->id);
      EXPECT_FALSE(roster->peers[0].alive);
    }
  }
}

TEST(StandIn, TooFewSurvivorsAreToldHowToContinue) {
  for (const Result<Roster>& roster : start_without_rank_0({1, 2}, 500ms)) {
    ASSERT_FALSE(roster);
    EXPECT_NE(roster.error().message.find("membership.force_restart"), std::string::npos)
        << roster.error().message;
  }
}

TEST(Admission, AdmitsOneProcessPerRank) {
  Peers run(4, [](ControlOptions& options) {
    options.elastic = true;
    options.join_timeout = 3s;
  });
  run.kill(3);
  std::vector<std::unique_ptr<Control>> controls(2);
  std::vector<Result<Roster>> rosters(2, fail(Errc::internal, "not joined"));
  in_parallel(2, [&](std::size_t i) {
    ControlOptions options = test_options(4, 3, run[i + 1].address());
    options.elastic = true;
    options.join_timeout = 3s;
    auto control = Control::start(options, run.log);
    ASSERT_TRUE(control);
    rosters[i] = (*control)->join("");
    if (rosters[i]) controls[i] = std::move(*control);
  });
  ASSERT_NE(rosters[0].has_value(), rosters[1].has_value())
      << error_of(rosters[0]) << ", " << error_of(rosters[1]);
  const auto& late = rosters[rosters[0] ? 1 : 0];
  EXPECT_EQ(late.error().code, Errc::timed_out);
  EXPECT_NE(error_of(late).find("the previous peer 3"), std::string::npos) << error_of(late);
}

TEST(Admission, ReportsDeathRightAfterRejoin) {
  Peers run(4, elastic);
  EventHistory history(run[0]);
  std::string all = "-2.1";
  run.kill(2);
  for (Incarnation incarnation = 2; incarnation < 8; ++incarnation) {
    ASSERT_TRUE(run.restart(2, 3));
    run.kill(2);
    all += " +2." + std::to_string(incarnation) + " -2." + std::to_string(incarnation);
  }
  EXPECT_EQ(history.until(all), all) << "the leader must see every incarnation";
  ASSERT_TRUE(run.restart(2, 1));
  expect_all_connected(run);
}

}  // namespace
}  // namespace gossamer::admission_test
