// Tests with hand-crafted frames: duplicate incarnations, and reordered or invalid membership changes.
#include <boost/asio/io_context.hpp>
#include <future>

#include "runtime/control/rendezvous/rendezvous_state.h"
#include "tests/runtime/control/fixture.h"
#include "tests/runtime/control/raw_client.h"

namespace gossamer::forged_frames_test {
namespace {

using namespace control;

// Rejoins as a vacant rank and then sends whatever frames the test specifies.
class FakePeer {
 public:
  FakePeer(const std::string& address, PeerId rank, std::size_t peers, std::uint64_t machine = 0)
      : link(address) {
    // Other peers can connect to this port but get no reply.
    sockaddr_in at{};
    at.sin_family = AF_INET;
    at.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    socklen_t size = sizeof at;
    if (::bind(port_, reinterpret_cast<const sockaddr*>(&at), size) != 0 || ::listen(port_, 16) != 0 ||
        ::getsockname(port_, reinterpret_cast<sockaddr*>(&at), &size) != 0)
      throw std::runtime_error("cannot listen");
    const ControlOptions options = test_options(peers, rank);
    wire::Frame frame;
    wire::Join& join = *frame.mutable_join();
    join.set_protocol(kProtocolVersion);
    join.set_software_version(options.software_version);
    join.set_run_hash(options.run_hash);
    join.set_peers(static_cast<std::uint32_t>(peers));
    join.set_rank(rank);
    join.set_pid(1);
    join.set_host("fake");
    join.set_control_port(ntohs(at.sin_port));
    join.set_instance(kInstance + machine);
    join.mutable_place()->set_machine(machine);
    join.set_port_state(wire::Join::OPEN);
    join.set_elastic(true);
    link.send(frame);
    do {
      frame = link.read_frame();
    } while (frame.has_waiting());
    EXPECT_TRUE(frame.has_roster());
    roster = frame.roster();
  }

  FakePeer(const FakePeer&) = delete;
  ~FakePeer() { ::close(port_); }

  // Builds a Hello from the given incarnation to rank `to`.
  wire::Frame hello(PeerId from, Incarnation incarnation, PeerId to) const {
    wire::Frame frame;
    wire::Hello& hello = *frame.mutable_hello();
    hello.set_protocol(kProtocolVersion);
    hello.set_run(roster.run());
    hello.set_rank(from);
    hello.set_incarnation(incarnation);
    hello.set_to_instance(roster.members(static_cast<int>(to)).instance());
    hello.set_to_incarnation(roster.members(static_cast<int>(to)).incarnation());
    return frame;
  }

  // Waits until the leader has processed all frames sent so far.
  void sync() {
    wire::Frame frame;
    frame.mutable_ping()->set_count(1);
    link.send(frame);
    do {
      frame = link.read_frame();
    } while (frame.has_changes());
    EXPECT_TRUE(frame.has_pong());
  }

  static constexpr std::uint64_t kInstance = 77;
  RawClient link;
  wire::Roster roster;

 private:
  const int port_ = ::socket(AF_INET, SOCK_STREAM, 0);
};

// The fake peers send heartbeats, but answer nothing.
TEST(OneWayLinks, PeerBlamesOneSilentMachineButNotSeveral) {
  for (const PeerId peers : {2, 3}) {
    ControlOptions options = test_options(peers, 0);
    options.elastic = true;
    options.heartbeat_timeout = 2s;
    Log log = Log::silent();
    const auto real = Control::start(options, log).value();
    std::vector<std::optional<FakePeer>> fakes(peers);
    in_parallel(peers, [&](std::size_t i) {
      if (i > 0)
        return static_cast<void>(fakes[i].emplace(real->address(), static_cast<PeerId>(i), peers, i));
      EXPECT_TRUE(real->join(""));
    });
    wire::Frame ping;
    ping.mutable_ping();
    EXPECT_TRUE(eventually([&] {
      std::this_thread::sleep_for(options.heartbeat_interval);
      if (!real->deaths().empty() || !real->membership_status()) return true;
      for (PeerId rank = 1; rank < peers; ++rank) fakes[rank]->link.send(ping);
      return false;
    }));
    EXPECT_EQ(real->membership_status().has_value(), peers == 2);
  }
}

// Rank 1 should pass the roster on to ranks 17 and 18, but never replies.
TEST(RosterTree, FallsBackToCoordinator) {
  constexpr PeerId kPeers = 19;
  TestLog log;
  std::vector<std::unique_ptr<Control>> controls(kPeers);
  for (PeerId rank = 0; rank < kPeers; ++rank) {
    ControlOptions options = test_options(kPeers, rank, rank == 0 ? "" : controls[0]->address());
    options.elastic = true;
    options.heartbeat_timeout = kNever;
    if (rank != 1) controls[rank] = Control::start(options, log).value();
  }
  std::optional<FakePeer> silent;
  in_parallel(kPeers, [&](std::size_t i) {
    if (i == 1) return static_cast<void>(silent.emplace(controls[0]->address(), 1, kPeers));
    const auto roster = controls[i]->join("");
    ASSERT_TRUE(roster) << roster.error().message;
    EXPECT_EQ(roster->self, i);
  });
  EXPECT_EQ(log.count("requesting the roster from the coordinator"), 2u);
  ASSERT_TRUE(controls[18]->send(0, "note", ""));
  EXPECT_EQ(controls[0]->receive("note", kTestTimeout).size(), 1u);
}

TEST(RosterTree, PeerThatMissedTheStartJoinsAsNextIncarnation) {
  ControlOptions options = test_options(2, 0);
  options.elastic = true;
  options.heartbeat_timeout = kNever;
  Log log = Log::silent();
  const auto coordinator = Control::start(options, log).value();
  std::optional<FakePeer> first;
  in_parallel(2, [&](std::size_t rank) {
    if (rank == 1) return static_cast<void>(first.emplace(coordinator->address(), 1, 2));
    EXPECT_TRUE(coordinator->join(""));
  });
  EventHistory history(*coordinator);
  first->link.shut_down();  // its port stays open, so it does not count as dead
  const FakePeer again(coordinator->address(), 1, 2);
  EXPECT_TRUE(again.roster.started());
  EXPECT_EQ(again.roster.members(1).incarnation(), 2u);
  EXPECT_EQ(history.until("-1.1 +1.2"), "-1.1 +1.2");
}

// Plays the coordinator for rank 1, and a parent in the tree that closes the connection.
class LostRoster : public testing::Test {
 protected:
  using Acceptor = boost::asio::ip::tcp::acceptor;
  static constexpr std::uint64_t kRun = 5;

  static std::string address_of(const Acceptor& acceptor) {
    return "127.0.0.1:" + std::to_string(acceptor.local_endpoint().port());
  }

  void start(bool elastic) {
    ControlOptions options = test_options(2, 1, address_of(coordinator));
    options.elastic = elastic;
    peer = Control::start(options, log).value();
    joined = std::async(std::launch::async, [this] { return peer->join("").has_value(); });
    request = first_link.emplace(coordinator.native_handle()).read_frame().join();
    wire::Frame frame;
    frame.mutable_roster_source()->set_run(kRun);
    frame.mutable_roster_source()->set_address(address_of(parent));
    first_link->send(frame);
    drop_request(parent);
  }

  static void drop_request(Acceptor& acceptor) {
    EXPECT_EQ(RawClient(acceptor.native_handle()).read_frame().roster_request().run(), kRun);
  }

  void expect_roster_after(wire::Frame::MessageCase expected) {
    RawClient link(coordinator.native_handle());
    EXPECT_EQ(link.read_frame().message_case(), expected);
    wire::Join own = request;
    own.set_instance(request.instance() + 1);
    own.set_control_port(coordinator.local_endpoint().port());
    wire::Frame frame;
    frame.mutable_roster()->set_run(kRun);
    *frame.mutable_roster()->add_members() = make_member(own, 0, 1, "127.0.0.1");
    *frame.mutable_roster()->add_members() = make_member(request, 1, 1, "127.0.0.1");
    link.send(frame);
    EXPECT_TRUE(joined.get());
  }

  Log log = Log::silent();
  std::unique_ptr<Control> peer;
  std::future<bool> joined;
  boost::asio::io_context io;
  Acceptor coordinator{io, {boost::asio::ip::address_v4::loopback(), 0}};
  Acceptor parent{io, {boost::asio::ip::address_v4::loopback(), 0}};
  std::optional<RawClient> first_link;
  wire::Join request;
};

// A coordinator closes the connections of clients that are too slow to send their request.
TEST_F(LostRoster, IsRequestedUntilItArrives) {
  start(false);
  for (int i = 0; i < 3; ++i) drop_request(coordinator);
  expect_roster_after(wire::Frame::kRosterRequest);
}

TEST_F(LostRoster, MakesElasticPeerJoinAgain) {
  start(true);
  drop_request(coordinator);
  expect_roster_after(wire::Frame::kJoin);
}

TEST_F(LostRoster, IsGivenUpIfCoordinatorHasAnotherRun) {
  start(false);
  Peers other(1);
  RawClient from_peer(coordinator.native_handle()), to_other(other[0].address());
  to_other.send(from_peer.read_frame());
  from_peer.send(to_other.read_frame());
  expect_roster_after(wire::Frame::kJoin);
}

// Reconnecting would only lengthen the queue of an overloaded coordinator.
TEST(SlowCoordinator, KeepsItsClientsUntilJoinTimeout) {
  boost::asio::io_context io;
  boost::asio::ip::tcp::acceptor acceptor(io, {boost::asio::ip::address_v4::loopback(), 0});
  ControlOptions options =
      test_options(2, 1, "127.0.0.1:" + std::to_string(acceptor.local_endpoint().port()));
  options.join_timeout = 4s;  // longer than the timeout for connecting
  Log log = Log::silent();
  const auto roster = Control::start(options, log).value()->join("");
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::timed_out);
  acceptor.non_blocking(true);
  int connections = 0;
  for (boost::system::error_code error; acceptor.accept(error).is_open();) ++connections;
  EXPECT_EQ(connections, 1);
}

class ForgedFrames : public testing::Test {
 protected:
  ForgedFrames() : run(5, elastic) {}

  Peers run;
};

TEST_F(ForgedFrames, EvictsDuplicateIncarnations) {
  EventHistory history(run[1]);
  EventHistory another(run[2]);
  run.kill(4);
  FakePeer first(run[0].address(), 4, 5);
  EXPECT_EQ(first.roster.members(4).incarnation(), 2u);
  ASSERT_EQ(another.until("-4.1 +4.2"), "-4.1 +4.2");
  // A second process claims that another leader admitted it as the same incarnation.
  wire::Frame frame = first.hello(4, 2, 2);
  wire::Member& other = *frame.mutable_hello()->mutable_arrival()->mutable_member();
  other = first.roster.members(4);
  other.set_instance(99);
  RawClient second(run[2].address());
  second.send(frame);
  const wire::Rejection rejection = second.rejection();
  EXPECT_EQ(rejection.code(), wire::Rejection::EVICTED) << rejection.reason();
  for (;;) {
    const wire::Frame updates = first.link.read_frame();
    ASSERT_NE(updates.message_case(), wire::Frame::MESSAGE_NOT_SET)
        << "the first process was not notified of its eviction";
    if (!updates.has_changes() || !updates.changes().changes(0).has_departure()) continue;
    const wire::Departure& departure = updates.changes().changes(0).departure();
    EXPECT_EQ(departure.rank(), 4u);
    EXPECT_EQ(departure.incarnation(), 2u);
    EXPECT_EQ(departure.kind(), wire::Departure::DUPLICATE_PROCESS);
    break;
  }
  EXPECT_EQ(history.until("-4.1 +4.2 -4.2"), "-4.1 +4.2 -4.2");
  const auto roster = run.restart(4, 3);
  ASSERT_TRUE(roster) << roster.error().message;
  EXPECT_EQ(roster->peers[4].incarnation, 3u);
  EXPECT_EQ(another.until("-4.1 +4.2 -4.2 +4.3"), "-4.1 +4.2 -4.2 +4.3");
}

TEST_F(ForgedFrames, AdmissionIsIdempotent) {
  // Rank 0 admits the process and broadcasts its arrival, but dies before the process has the roster.
  EventHistory successor(run[1]), history(run[2]);
  run.kill(4);
  auto first = std::make_unique<FakePeer>(run[0].address(), 4, 5);
  for (EventHistory* each : {&successor, &history}) ASSERT_EQ(each->until("-4.1 +4.2"), "-4.1 +4.2");
  run.kill(0);
  for (EventHistory* each : {&successor, &history})
    ASSERT_EQ(each->until("-4.1 +4.2 -0.1"), "-4.1 +4.2 -0.1");
  FakePeer again(run[1].address(), 4, 5);
  EXPECT_EQ(again.roster.members(4).incarnation(), 2u);
  EXPECT_EQ(again.roster.members(4).instance(), FakePeer::kInstance);
  run.kill(3);  // a spurious event would precede this death
  EXPECT_EQ(history.until("-4.1 +4.2 -0.1 -3.1"), "-4.1 +4.2 -0.1 -3.1");
}

TEST_F(ForgedFrames, RejectsStaleIncarnation) {
  run.kill(3);
  run.kill(4);
  ASSERT_TRUE(run.restart(3, 1));
  const FakePeer fake(run[0].address(), 4, 5);
  RawClient previous(run[1].address());
  previous.send(fake.hello(3, 1, 1));
  const wire::Rejection rejection = previous.rejection();
  EXPECT_EQ(rejection.code(), wire::Rejection::EVICTED);
  EXPECT_NE(rejection.reason().find("replaced by another process"), std::string::npos) << rejection.reason();
  EXPECT_TRUE(run[3].membership_status());
}

TEST_F(ForgedFrames, RejectsHelloForAnotherProcess) {
  run.kill(4);
  const FakePeer fake(run[0].address(), 4, 5);
  for (PeerId rank = 0; rank < 4; ++rank) EXPECT_EQ(EventHistory(run[rank]).until("-4.1 +4.2"), "-4.1 +4.2");
  // The client addresses rank 3, but rank 1 listens on that port.
  RawClient caller(run[1].address());
  const std::uint64_t problems = run.log.problems();
  caller.send(fake.hello(4, 2, 3));
  EXPECT_EQ(caller.rejection().code(), wire::Rejection::MOVED);
  EXPECT_EQ(run.log.problems(), problems) << "port reuse must not cause a warning";
}

TEST_F(ForgedFrames, MergesChangesInAnyOrder) {
  EventHistory history(run[1]);
  run.kill(4);
  FakePeer fake(run[0].address(), 4, 5);
  ASSERT_EQ(history.until("-4.1 +4.2"), "-4.1 +4.2");
  const auto send_change = [&](bool gone, PeerId rank, Incarnation incarnation) {
    wire::Frame frame;
    wire::MembershipChange& change = *frame.mutable_changes()->add_changes();
    if (gone) {
      change.mutable_departure()->set_rank(rank);
      change.mutable_departure()->set_incarnation(incarnation);
      change.mutable_departure()->set_kind(wire::Departure::RESET);
    } else {
      wire::Member& member = *change.mutable_arrival()->mutable_member();
      member = fake.roster.members(static_cast<int>(rank));
      member.set_incarnation(incarnation);
      member.set_instance(1000 + incarnation);
    }
    fake.link.send(frame);
  };
  // The death of incarnation 5 implies that of incarnation 1. Both are reported, because other peers may have
  // acted on incarnation 5. Those in between are not.
  send_change(true, 3, 5);
  EXPECT_EQ(history.until("-4.1 +4.2 -3.1 -3.5"), "-4.1 +4.2 -3.1 -3.5");
  send_change(false, 3, 4);  // the remaining changes are stale and must not appear in the final history
  send_change(false, 3, 5);
  send_change(true, 3, 4);
  send_change(true, 3, 5);
  send_change(true, 2, 0);
  send_change(false, 4, 1);
  fake.sync();
  EXPECT_EQ(history.current(), "-4.1 +4.2 -3.1 -3.5");
  EXPECT_TRUE(run[2].membership_status());
  EXPECT_TRUE(eventually([&] { return !run[3].membership_status(); }))
      << "rank 3 must learn that it was evicted";
  const auto roster = run.restart(3, 2);
  ASSERT_TRUE(roster) << roster.error().message;
  EXPECT_EQ(roster->peers[3].incarnation, 6u);
  EXPECT_EQ(history.until("-4.1 +4.2 -3.1 -3.5 +3.6"), "-4.1 +4.2 -3.1 -3.5 +3.6");
}

TEST_F(ForgedFrames, IgnoresInvalidMembers) {
  run.kill(4);
  FakePeer fake(run[0].address(), 4, 5);
  for (const bool rank : {true, false}) {
    wire::Frame frame;
    wire::Member& member = *frame.mutable_changes()->add_changes()->mutable_arrival()->mutable_member();
    member = fake.roster.members(3);
    if (rank)
      member.set_rank(5);
    else
      member.set_control_port(70000);
    member.set_incarnation(2);
    fake.link.send(frame);
  }
  wire::Frame empty;
  empty.mutable_changes()->add_changes();
  empty.mutable_changes()->add_changes()->mutable_departure()->set_rank(5);
  fake.link.send(empty);
  fake.sync();
  for (PeerId rank = 0; rank < 4; ++rank) {
    EventHistory history(run[rank]);
    EXPECT_EQ(history.until("-4.1 +4.2"), "-4.1 +4.2");
    EXPECT_TRUE(run[rank].membership_status());
  }
}

}  // namespace
}  // namespace gossamer::forged_frames_test
