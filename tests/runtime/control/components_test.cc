// Unit tests for the components of the control plane that need no connection.
#include <gtest/gtest.h>

#include "runtime/control/mesh/event_queue.h"
#include "runtime/control/mesh/member_table.h"
#include "runtime/control/mesh/membership_log.h"
#include "runtime/control/mesh/send_window.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control::components_test {
namespace {

using namespace std::chrono_literals;

IpAddress ip(const char* text) { return boost::asio::ip::make_address(text); }

TEST(HostPorts, ParsesAndFormats) {
  for (const char* text : {"127.0.0.1:5000", "node-1.cluster:1", "[::1]:65535"}) {
    const auto parsed = parse_host_port(text);
    ASSERT_TRUE(parsed) << text;
    EXPECT_EQ(format_host_port(parsed->host, parsed->port), text);
  }
  for (const char* wrong : {"", "a", "a:", ":5", "a:0", "a:65536", "a:5x", "::1:5000", "[::1]", "[::1:5"}) {
    const auto parsed = parse_host_port(wrong);
    ASSERT_FALSE(parsed) << wrong;
    EXPECT_EQ(parsed.error().code, Errc::invalid_argument);
  }
}

TEST(Addresses, RecognizesLoopback) {
  for (const char* loopback : {"127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1"})
    EXPECT_TRUE(is_loopback(ip(loopback))) << loopback;
  for (const char* other : {"10.0.0.1", "::ffff:10.0.0.1", "fe80::1"})
    EXPECT_FALSE(is_loopback(ip(other))) << other;
  EXPECT_TRUE(is_local(ip("127.0.0.1")));
  EXPECT_FALSE(is_local(ip("192.0.2.1")));
}

TEST(Ranks, FormatsRanges) {
  EXPECT_EQ(list_ranks({3}), "3");
  EXPECT_EQ(list_ranks({3, 4}), "3 and 4");
  EXPECT_EQ(list_ranks({0, 1, 2, 3, 9}), "0-3 and 9");
  std::vector<PeerId> odd;
  for (PeerId rank = 1; rank < 100; rank += 2) odd.push_back(rank);
  EXPECT_EQ(list_ranks(odd), "1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23 and 38 more");
}

wire::Join join_of(PeerId rank, std::uint64_t instance, std::uint32_t peers,
                   const std::string& address = {}) {
  wire::Join join;
  join.set_protocol(kProtocolVersion);
  join.set_peers(peers);
  join.set_rank(rank);
  join.set_instance(instance);
  join.set_host("h" + std::to_string(instance));
  join.set_control_port(5000);
  join.set_address(address);
  return join;
}

const RendezvousState::Endpoints kLocal{ip("127.0.0.1"), ip("127.0.0.1")};
const RendezvousState::Endpoints kRemote{ip("192.0.2.7"), ip("198.51.100.2")};

TEST(RendezvousState, UsesLoopbackOnOneHost) {
  RendezvousState state(join_of(0, 1, 2));
  ASSERT_FALSE(state.add(join_of(1, 2, 2), kLocal));
  const auto roster = state.roster(7);
  ASSERT_TRUE(roster);
  EXPECT_EQ(roster->members(0).address(), "127.0.0.1");
  EXPECT_EQ(roster->members(1).address(), "127.0.0.1");
}

TEST(RendezvousState, DescribesTheNetwork) {
  for (const auto& [hosts, shares] :
       {std::pair("aab", true), {"aba", true}, {"aaa", false}, {"abc", false}}) {
    const auto join = [names = hosts](PeerId rank) {
      wire::Join request = join_of(rank, rank + 1, 3);
      request.set_host(std::string(1, names[rank]));
      request.set_bandwidth(rank * 1000);  // that of rank 0 is unknown
      return request;
    };
    RendezvousState state(join(0));
    ASSERT_FALSE(state.add(join(1), {kRemote.from, kRemote.to, std::chrono::milliseconds(30)}));
    ASSERT_FALSE(state.add(join(2), {kRemote.from, kRemote.to, std::chrono::milliseconds(1)}));
    const wire::InitialNetwork network = state.roster(7).value().network();
    EXPECT_EQ(network.shares_hosts(), shares) << hosts;
    EXPECT_EQ(network.round_trip_us(), 30'000u);
    EXPECT_EQ(network.bandwidth(), 1000u);
  }
}

TEST(RendezvousState, NeverAdvertisesLoopbackToRemoteHost) {
  RendezvousState state(join_of(0, 1, 3));
  ASSERT_FALSE(state.add(join_of(1, 2, 3), kLocal));
  ASSERT_FALSE(state.add(join_of(2, 3, 3), kRemote));
  const auto roster = state.roster(7);
  ASSERT_TRUE(roster);
  EXPECT_EQ(roster->members(0).address(), "198.51.100.2");  // as seen by the remote host
  EXPECT_EQ(roster->members(1).address(), "198.51.100.2");  // on the coordinator's host
  EXPECT_EQ(roster->members(2).address(), "192.0.2.7");
}

TEST(RendezvousState, RejectsLoopbackOnlyPeerInMultiHostRun) {
  RendezvousState state(join_of(0, 1, 3));
  wire::Join loopback_peer = join_of(1, 2, 3, "127.0.0.1");
  loopback_peer.set_loopback_only(true);
  ASSERT_FALSE(state.add(loopback_peer, kLocal));
  ASSERT_FALSE(state.add(join_of(2, 3, 3), kRemote));
  const auto roster = state.roster(7);
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::unsupported);
  EXPECT_NE(roster.error().message.find("peer 1"), std::string::npos) << roster.error().message;
}

TEST(RendezvousState, ListsMissingAndRejectedPeers) {
  RendezvousState state(join_of(1, 1, 6));
  EXPECT_EQ(state.missing(), "peers 0 and 2-5");
  ASSERT_FALSE(state.add(join_of(2, 2, 6), kLocal));
  const auto rejection = state.add(join_of(2, 3, 6), kLocal);
  ASSERT_TRUE(rejection);
  EXPECT_EQ(rejection->code(), wire::Rejection::DUPLICATE);
  EXPECT_NE(state.timeout_report().find("rejected: peer 2 (host h3"), std::string::npos)
      << state.timeout_report();
  ASSERT_FALSE(state.add(join_of(4, 4, 6), kLocal));
  EXPECT_EQ(state.missing(), "peers 0, 3 and 5");
  state.remove(2);
  EXPECT_EQ(state.status().find("missing: peers 0, 3 and 5; rejected: peer 2 (host h3"), 0u);
  EXPECT_TRUE(state.status().ends_with("; disconnected: peer 2 (host h2, pid 0)")) << state.status();
  ASSERT_FALSE(state.add(join_of(2, 5, 6), kLocal)) << "the rank must be free again";
}

TEST(RendezvousState, RejectedPeerIsNotMissing) {
  RendezvousState state(join_of(0, 1, 4));
  ASSERT_FALSE(state.add(join_of(1, 2, 4), kLocal));
  EXPECT_EQ(state.status(), "missing: peers 2 and 3");
  wire::Join other = join_of(2, 3, 4);
  other.set_run_hash(99);
  for (int times = 0; times < 3; ++times) ASSERT_TRUE(state.add(other, kLocal));
  const std::string rejected = "rejected: peer 2 (host h3, pid 0): mismatch in configuration or model";
  EXPECT_EQ(state.status().find("missing: peer 3; " + rejected), 0u) << state.status();
  ASSERT_FALSE(state.add(join_of(3, 4, 4), kLocal));
  EXPECT_EQ(state.status().find(rejected), 0u) << state.status();
  ASSERT_FALSE(state.add(join_of(2, 5, 4), kLocal));
  EXPECT_EQ(state.status(), "") << "a compatible peer has taken the rank";
  EXPECT_TRUE(state.complete());
}

TEST(RendezvousState, DeduplicatesAndBoundsRejections) {
  RendezvousState state(join_of(0, 1, 2));
  for (int times = 0; times < 100; ++times) {
    state.record_rejection(std::nullopt, "a process at 192.0.2.7", "wrong key");
    state.record_rejection(std::nullopt, "a process at 192.0.2." + std::to_string(times), "wrong key");
  }
  const std::string text = state.status();
  EXPECT_EQ(text.find("missing: peer 1; rejected: a process at 192.0.2.7: wrong key; "), 0u) << text;
  EXPECT_EQ(text.find("192.0.2.7:"), text.rfind("192.0.2.7:")) << text;
  EXPECT_LT(text.size(), 500u);
}

TEST(SendWindow, EnforcesLimit) {
  SendWindow send_window(100);
  EXPECT_EQ(send_window.acquire(0, 1).error().code, Errc::invalid_argument);
  send_window.open({1, 4});
  EXPECT_EQ(send_window.acquire(1, 500), Incarnation{4}) << "a single message may exceed the limit";
  EXPECT_EQ(send_window.acquire(1, 1).error().code, Errc::would_block);
  ASSERT_TRUE(send_window.acquire(0, 1)) << "the limit is per peer";
  send_window.release(1, 4, 500);
  ASSERT_TRUE(send_window.acquire(1, 1));
  send_window.close(1, 4, {Errc::peer_gone, "first"});
  send_window.close(1, 4, {Errc::peer_gone, "second"});
  EXPECT_EQ(send_window.acquire(1, 1).error().message, "first");
  EXPECT_EQ(send_window.acquire(2, 1).error().code, Errc::invalid_argument);
}

TEST(SendWindow, SeparatesIncarnations) {
  SendWindow send_window(100);
  send_window.open({1, 1});
  ASSERT_TRUE(send_window.acquire(1, 90));
  send_window.close(1, 1, {Errc::peer_gone, "it died"});
  send_window.reopen(1, 2);
  EXPECT_EQ(send_window.acquire(1, 90), Incarnation{2}) << "a new incarnation starts with an empty window";
  send_window.release(1, 1, 90);
  EXPECT_EQ(send_window.acquire(1, 90).error().code, Errc::would_block) << "stale releases must be ignored";
  // Incarnation 3 dies before its rejoin is reported.
  send_window.close(1, 3, {Errc::peer_gone, "it died again"});
  EXPECT_EQ(send_window.acquire(1, 1).error().message, "it died again");
  send_window.reopen(1, 3);
  EXPECT_EQ(send_window.acquire(1, 1).error().message, "it died again");
  send_window.reopen(1, 4);
  EXPECT_EQ(send_window.acquire(1, 1), Incarnation{4});
}

TEST(EventQueue, SignalsEndOfBackpressure) {
  EventQueue event_queue(100);
  ASSERT_TRUE(event_queue.open());
  bool drained = false;
  event_queue.initialize({1}, {}, false);
  event_queue.add(Message{0, "a", std::string(200, 'x')}, 1);
  EXPECT_TRUE(event_queue.receive("b", Duration::zero(), drained).empty());
  EXPECT_FALSE(drained);
  EXPECT_TRUE(event_queue.apply_backpressure());
  EXPECT_EQ(event_queue.receive("a", 1s, drained).size(), 1u);
  EXPECT_TRUE(drained);
  EXPECT_FALSE(event_queue.apply_backpressure());
  EXPECT_TRUE(event_queue.receive(std::nullopt, Duration::zero(), drained).empty());
  EXPECT_FALSE(drained);
}

Death death_of(PeerId rank, Incarnation incarnation) {
  return {rank, "h", 1, {}, Death::Cause::heartbeat_timeout, 0, incarnation};
}

Roster::Entry entry_of(PeerId rank, Incarnation incarnation) {
  Roster::Entry entry;
  entry.rank = rank;
  entry.incarnation = incarnation;
  return entry;
}

// The result does not depend on the order in which events are added and consumed.
TEST(EventQueue, OrdersEventsByIncarnation) {
  EventQueue event_queue(100);
  ASSERT_TRUE(event_queue.open());
  event_queue.initialize({1, 1, 1}, {2}, false);
  bool drained = false;
  std::vector<PeerId> reported;
  const auto rejoined = [&] {
    std::vector<Incarnation> incarnations;
    for (const Roster::Entry& entry :
         event_queue.rejoined([&](const Roster::Entry& e) { reported.push_back(e.rank); }, drained))
      incarnations.push_back(entry.incarnation);
    return incarnations;
  };
  const auto received = [&] {
    std::string bytes;
    for (const Message& message : event_queue.receive(std::nullopt, Duration::zero(), drained))
      bytes += message.bytes;
    return bytes;
  };
  event_queue.add(Message{1, "", "1"}, 1);
  event_queue.add(death_of(1, 1));
  event_queue.add(entry_of(1, 2));
  event_queue.add(Message{1, "", "2"}, 2);
  event_queue.add(death_of(1, 2));
  event_queue.add(entry_of(1, 3));
  event_queue.add(Message{1, "", "3"}, 3);
  EXPECT_TRUE(rejoined().empty()) << "the first death is still pending";
  EXPECT_EQ(received(), "1");
  ASSERT_EQ(event_queue.deaths().size(), 1u);
  EXPECT_TRUE(event_queue.deaths().empty()) << "the rejoin is still pending";
  EXPECT_EQ(received(), "");
  EXPECT_EQ(rejoined(), std::vector<Incarnation>{2});
  EXPECT_EQ(received(), "2");
  const auto deaths = event_queue.deaths();
  ASSERT_EQ(deaths.size(), 1u);
  EXPECT_EQ(deaths[0].incarnation, 2u);
  EXPECT_EQ(rejoined(), std::vector<Incarnation>{3});
  EXPECT_EQ(received(), "3");
  EXPECT_EQ(reported, (std::vector<PeerId>{1, 1}));

  EXPECT_EQ(event_queue.departed(), std::vector<PeerId>{2});
  event_queue.add(entry_of(2, 2));
  EXPECT_TRUE(event_queue.departed().empty());
  EXPECT_EQ(rejoined(), std::vector<Incarnation>{2}) << "a graceful leave has no death to wait for";
}

// The death must be reported even without a rejoin, because other peers may have seen the incarnation join.
struct IgnoringObserver final : MemberTable::Observer {
  void on_departure(const wire::Departure&) override {}
  void on_unseen_departure(const wire::Departure&) override {}
  void on_arrival(PeerId) override {}
  void on_broadcast(const wire::Broadcast&) override {}
  void on_membership_changed() override {}
  void on_evicted(const std::string&) override {}
};

TEST(MemberTable, DepartureStaysGracefulIfTheArrivalWasMissed) {
  wire::Roster roster;
  for (int rank = 0; rank < 2; ++rank) roster.add_members()->set_incarnation(1);
  IgnoringObserver observer;
  MemberTable members(/*elastic=*/true, observer);
  members.initialize(roster, 0);
  members.declare_dead(1, wire::Departure::RESET);

  wire::Departure departure;
  departure.set_rank(1);
  departure.set_incarnation(2);
  departure.set_kind(wire::Departure::LEFT);
  members.apply(departure);
  EXPECT_TRUE(members.ends_run(1));
}

TEST(EventQueue, ReportsDeathOfUnseenIncarnation) {
  EventQueue event_queue(100);
  ASSERT_TRUE(event_queue.open());
  event_queue.initialize({1, 1}, {}, false);
  bool drained = false;
  const auto incarnations = [&] {
    std::vector<Incarnation> ended;
    for (const Death& death : event_queue.deaths()) ended.push_back(death.incarnation);
    return ended;
  };
  const auto rejoined = [&] { return event_queue.rejoined([](const Roster::Entry&) {}, drained).size(); };
  event_queue.add(death_of(1, 1));
  event_queue.add(entry_of(1, 2));
  event_queue.add(death_of(1, 2));
  event_queue.add_unseen(death_of(1, 3));
  event_queue.add(entry_of(1, 4));
  EXPECT_EQ(incarnations(), (std::vector<Incarnation>{1})) << "the rejoin is still pending";
  EXPECT_EQ(rejoined(), 1u) << "incarnation 4 waits for the death of incarnation 3";
  EXPECT_EQ(incarnations(), (std::vector<Incarnation>{2, 3}));
  EXPECT_EQ(rejoined(), 1u);
  EXPECT_TRUE(incarnations().empty());
}

TEST(EventQueue, DropsMessagesOfPreviousIncarnation) {
  EventQueue event_queue(100);
  ASSERT_TRUE(event_queue.open());
  event_queue.initialize({1, 1}, {}, false);
  bool drained = false;
  event_queue.add(Message{1, "a", std::string(200, 'x')}, 1);
  EXPECT_TRUE(event_queue.apply_backpressure());
  event_queue.add(death_of(1, 1));
  event_queue.add(entry_of(1, 2));
  EXPECT_EQ(event_queue.deaths().size(), 1u);
  EXPECT_EQ(event_queue.rejoined([](const Roster::Entry&) {}, drained).size(), 1u);
  EXPECT_TRUE(drained);
  EXPECT_TRUE(event_queue.receive(std::nullopt, Duration::zero(), drained).empty());
}

TEST(MembershipLog, KeepsLatestChangePerRank) {
  MembershipLog updates;
  const auto end = [&](PeerId rank, Incarnation incarnation) {
    wire::Departure departure;
    departure.set_rank(rank);
    departure.set_incarnation(incarnation);
    updates.add(departure);
  };
  const auto arrive = [&](PeerId rank, Incarnation incarnation) {
    wire::Arrival arrival;
    arrival.mutable_member()->set_rank(rank);
    arrival.mutable_member()->set_incarnation(incarnation);
    updates.add(arrival);
  };
  const auto since = [&](std::uint64_t reported) {
    std::string text;
    updates.since(reported, [&](const wire::MembershipChange& change) {
      const bool gone = change.has_departure();
      text +=
          (gone ? "-" : "+") +
          std::to_string(gone ? change.departure().rank() : change.arrival().member().rank()) + "." +
          std::to_string(gone ? change.departure().incarnation() : change.arrival().member().incarnation()) +
          " ";
    });
    return text;
  };
  EXPECT_EQ(updates.last(), 0u);
  end(3, 1);
  end(5, 1);
  const std::uint64_t two = updates.last();
  arrive(3, 2);
  EXPECT_EQ(since(0), "-5.1 +3.2 ");
  EXPECT_EQ(since(two), "+3.2 ");
  ASSERT_NE(updates.departure(5), nullptr);
  EXPECT_EQ(updates.departure(3), nullptr);
  EXPECT_EQ(updates.departure(1), nullptr);
  for (Incarnation incarnation = 2; incarnation < 1000; ++incarnation) {
    end(3, incarnation);
    arrive(3, incarnation + 1);
  }
  EXPECT_EQ(since(0), "-5.1 +3.1000 ");
  EXPECT_EQ(since(updates.last()), "");
}

}  // namespace
}  // namespace gossamer::control::components_test
