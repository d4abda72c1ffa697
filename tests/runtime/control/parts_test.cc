// The parts of the control plane that need no connection: addresses, gathering, mailbox, ledger and news.
#include <gtest/gtest.h>

#include "runtime/control/addresses.h"
#include "runtime/control/rendezvous_state.h"
#include "runtime/control/send_window.h"
#include "runtime/control/mailbox.h"
#include "runtime/control/membership_updates.h"

namespace gossamer::control {
namespace {

using namespace std::chrono_literals;

IpAddress ip(const char* text) { return boost::asio::ip::make_address(text); }

TEST(HostPorts, AreReadAndWritten) {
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

TEST(Addresses, LoopbackIsKnownInAllItsForms) {
  for (const char* loopback : {"127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1"})
    EXPECT_TRUE(is_loopback(ip(loopback))) << loopback;
  for (const char* other : {"10.0.0.1", "::ffff:10.0.0.1", "fe80::1"})
    EXPECT_FALSE(is_loopback(ip(other))) << other;
  EXPECT_TRUE(is_local(ip("127.0.0.1")));
  EXPECT_FALSE(is_local(ip("192.0.2.1")));
}

TEST(Ranks, AreListedShortly) {
  EXPECT_EQ(list_ranks({3}), "3");
  EXPECT_EQ(list_ranks({3, 4}), "3 and 4");
  EXPECT_EQ(list_ranks({0, 1, 2, 3, 9}), "0-3 and 9");
  std::vector<PeerId> odd;
  for (PeerId rank = 1; rank < 100; rank += 2) odd.push_back(rank);
  EXPECT_EQ(list_ranks(odd), "1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23 and 38 more");
}

wire::Join join_of(std::optional<PeerId> rank, std::uint64_t instance, std::uint32_t peers,
                   const std::string& address = {}) {
  wire::Join join;
  join.set_protocol(kProtocol);
  join.set_peers(peers);
  if (rank) join.set_rank(*rank);
  join.set_instance(instance);
  join.set_host("h" + std::to_string(instance));
  join.set_control_port(5000);
  join.set_address(address);
  return join;
}

const RendezvousState::Arrival kHere{ip("127.0.0.1"), ip("127.0.0.1")};
const RendezvousState::Arrival kElsewhere{ip("192.0.2.7"), ip("198.51.100.2")};

TEST(Gatherings, KeepLoopbackAmongPeersOfOneMachine) {
  RendezvousState gathering(join_of(0, 1, 2));
  ASSERT_FALSE(gathering.add(join_of(1, 2, 2), kHere));
  const auto roster = gathering.roster(7);
  ASSERT_TRUE(roster);
  EXPECT_EQ(roster->members(0).address(), "127.0.0.1");
  EXPECT_EQ(roster->members(1).address(), "127.0.0.1");
}

TEST(Gatherings, NeverTellALoopbackAddressToAnotherHost) {
  RendezvousState gathering(join_of(0, 1, 3));
  ASSERT_FALSE(gathering.add(join_of(1, 2, 3), kHere));
  ASSERT_FALSE(gathering.add(join_of(2, 3, 3), kElsewhere));
  const auto roster = gathering.roster(7);
  ASSERT_TRUE(roster);
  EXPECT_EQ(roster->members(0).address(), "198.51.100.2");  // the address that the other host called
  EXPECT_EQ(roster->members(1).address(), "198.51.100.2");  // on the collector's machine
  EXPECT_EQ(roster->members(2).address(), "192.0.2.7");
}

TEST(Gatherings, RejectAPeerThatListensOnLoopbackOnlyBesideAnotherHost) {
  RendezvousState gathering(join_of(0, 1, 3));
  wire::Join shy = join_of(1, 2, 3, "127.0.0.1");
  shy.set_loopback_only(true);
  ASSERT_FALSE(gathering.add(shy, kHere));
  ASSERT_FALSE(gathering.add(join_of(2, 3, 3), kElsewhere));
  const auto roster = gathering.roster(7);
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::unsupported);
  EXPECT_NE(roster.error().message.find("rank 1"), std::string::npos) << roster.error().message;
}

TEST(Gatherings, NameTheMissingAndTheRejected) {
  RendezvousState gathering(join_of(1, 1, 6));
  EXPECT_EQ(gathering.missing(), "ranks 0 and 2-5");
  ASSERT_FALSE(gathering.add(join_of(2, 2, 6), kHere));
  const auto rejection = gathering.add(join_of(2, 3, 6), kHere);
  ASSERT_TRUE(rejection);
  EXPECT_EQ(rejection->code(), wire::Rejection::DUPLICATE);
  EXPECT_NE(gathering.report().find("refused: rank 2 (host h3"), std::string::npos) << gathering.report();
  ASSERT_FALSE(gathering.add(join_of(std::nullopt, 4, 6), kHere));
  EXPECT_EQ(gathering.missing(), "3 peers of the ranks 0 and 3-5");
  gathering.remove(2);
  EXPECT_EQ(gathering.absent().find("missing: 3 peers of the ranks 0 and 3-5; refused: rank 2 (host h3"), 0u);
  EXPECT_TRUE(gathering.absent().ends_with("; gone: rank 2 (host h2, pid 0)")) << gathering.absent();
  ASSERT_FALSE(gathering.add(join_of(2, 5, 6), kHere)) << "its place is free again";
}

TEST(Gatherings, APeerThatWasRejectedIsNotMissing) {
  RendezvousState gathering(join_of(0, 1, 4));
  ASSERT_FALSE(gathering.add(join_of(1, 2, 4), kHere));
  EXPECT_EQ(gathering.absent(), "missing: ranks 2 and 3");
  wire::Join other = join_of(2, 3, 4);
  other.set_run_hash(99);
  for (int times = 0; times < 3; ++times) ASSERT_TRUE(gathering.add(other, kHere));
  const std::string rejected = "refused: rank 2 (host h3, pid 0): its settings or its model differ";
  EXPECT_EQ(gathering.absent().find("missing: rank 3; " + rejected), 0u) << gathering.absent();
  ASSERT_FALSE(gathering.add(join_of(3, 4, 4), kHere));
  EXPECT_EQ(gathering.absent().find(rejected), 0u) << gathering.absent();
  ASSERT_FALSE(gathering.add(join_of(2, 5, 4), kHere));
  EXPECT_EQ(gathering.absent(), "") << "the right one has come";
  EXPECT_TRUE(gathering.complete());
}

TEST(Gatherings, StrangersAreNamedOnceAndFillNoMemory) {
  RendezvousState gathering(join_of(0, 1, 2));
  for (int times = 0; times < 100; ++times) {
    gathering.rejected(std::nullopt, "a process at 192.0.2.7", "it has another key");
    gathering.rejected(std::nullopt, "a process at 192.0.2." + std::to_string(times), "it has another key");
  }
  const std::string text = gathering.absent();
  EXPECT_EQ(text.find("missing: rank 1; refused: a process at 192.0.2.7: it has another key; "), 0u) << text;
  EXPECT_EQ(text.find("192.0.2.7:"), text.rfind("192.0.2.7:")) << text;
  EXPECT_LT(text.size(), 500u);
}

TEST(Ledgers, HoldBackAndLetGo) {
  SendWindow send_window(100);
  EXPECT_EQ(send_window.take(0, 1).error().code, Errc::invalid_argument);
  send_window.open({1, 4});
  EXPECT_EQ(send_window.take(1, 500), Incarnation{4}) << "one alone may exceed the limit";
  EXPECT_EQ(send_window.take(1, 1).error().code, Errc::would_block);
  ASSERT_TRUE(send_window.take(0, 1)) << "another peer has a limit of its own";
  send_window.give(1, 4, 500);
  ASSERT_TRUE(send_window.take(1, 1));
  send_window.close(1, 4, {Errc::peer_gone, "first"});
  send_window.close(1, 4, {Errc::peer_gone, "second"});
  EXPECT_EQ(send_window.take(1, 1).error().message, "first");
  EXPECT_EQ(send_window.take(2, 1).error().code, Errc::invalid_argument);
}

TEST(Ledgers, KeepAnAccountOfEachIncarnation) {
  SendWindow send_window(100);
  send_window.open({1, 1});
  ASSERT_TRUE(send_window.take(1, 90));
  send_window.close(1, 1, {Errc::peer_gone, "it died"});
  send_window.reopen(1, 2);
  EXPECT_EQ(send_window.take(1, 90), Incarnation{2}) << "what waited for the earlier life counts no more";
  send_window.give(1, 1, 90);
  EXPECT_EQ(send_window.take(1, 90).error().code, Errc::would_block) << "nor does what it took in";
  // Incarnation 3 ended before this peer was told of its start.
  send_window.close(1, 3, {Errc::peer_gone, "it died again"});
  EXPECT_EQ(send_window.take(1, 1).error().message, "it died again");
  send_window.reopen(1, 3);
  EXPECT_EQ(send_window.take(1, 1).error().message, "it died again");
  send_window.reopen(1, 4);
  EXPECT_EQ(send_window.take(1, 1), Incarnation{4});
}

TEST(Mailboxes, SayWhenThereIsRoomAgainForThoseHeldBack) {
  Mailbox mailbox(100);
  ASSERT_TRUE(mailbox.open());
  bool drained = false;
  mailbox.begin({1}, {}, false);
  mailbox.add(Message{0, "a", std::string(200, 'x')}, 1);
  EXPECT_TRUE(mailbox.receive("b", Duration::zero(), drained).empty());
  EXPECT_FALSE(drained);
  EXPECT_TRUE(mailbox.hold_back());
  EXPECT_EQ(mailbox.receive("a", 1s, drained).size(), 1u);
  EXPECT_TRUE(drained);
  EXPECT_FALSE(mailbox.hold_back());
  EXPECT_TRUE(mailbox.receive(std::nullopt, Duration::zero(), drained).empty());
  EXPECT_FALSE(drained);
}

Death death_of(PeerId rank, Incarnation incarnation) {
  return {rank, "h", 1, {}, Death::Cause::heartbeat_timeout, 0, incarnation};
}

Roster::Entry life_of(PeerId rank, Incarnation incarnation) {
  Roster::Entry entry;
  entry.rank = rank;
  entry.incarnation = incarnation;
  return entry;
}

// The result does not depend on the order in which events arrive and are taken.
TEST(Mailboxes, ReportTheIncarnationsOfARankInOrder) {
  Mailbox mailbox(100);
  ASSERT_TRUE(mailbox.open());
  mailbox.begin({1, 1, 1}, {2}, false);
  bool drained = false;
  std::vector<PeerId> told;
  const auto returned = [&] {
    std::vector<Incarnation> incarnations;
    for (const Roster::Entry& entry :
         mailbox.rejoined([&](const Roster::Entry& e) { told.push_back(e.rank); }, drained))
      incarnations.push_back(entry.incarnation);
    return incarnations;
  };
  const auto received = [&] {
    std::string bytes;
    for (const Message& message : mailbox.receive(std::nullopt, Duration::zero(), drained))
      bytes += message.bytes;
    return bytes;
  };
  mailbox.add(Message{1, "", "1"}, 1);
  mailbox.add(death_of(1, 1));
  mailbox.add(life_of(1, 2));
  mailbox.add(Message{1, "", "2"}, 2);
  mailbox.add(death_of(1, 2));
  mailbox.add(life_of(1, 3));
  mailbox.add(Message{1, "", "3"}, 3);
  EXPECT_TRUE(returned().empty()) << "the death of the first life was not taken";
  EXPECT_EQ(received(), "1");
  ASSERT_EQ(mailbox.deaths().size(), 1u);
  EXPECT_TRUE(mailbox.deaths().empty()) << "the second life was not told";
  EXPECT_EQ(received(), "");
  EXPECT_EQ(returned(), std::vector<Incarnation>{2});
  EXPECT_EQ(received(), "2");
  const auto deaths = mailbox.deaths();
  ASSERT_EQ(deaths.size(), 1u);
  EXPECT_EQ(deaths[0].incarnation, 2u);
  EXPECT_EQ(returned(), std::vector<Incarnation>{3});
  EXPECT_EQ(received(), "3");
  EXPECT_EQ(told, (std::vector<PeerId>{1, 1}));

  EXPECT_EQ(mailbox.departed(), std::vector<PeerId>{2});
  mailbox.add(life_of(2, 2));
  EXPECT_TRUE(mailbox.departed().empty());
  EXPECT_EQ(returned(), std::vector<Incarnation>{2}) << "it had left, so there is no death to wait for";
}

// Other peers may have heard of the start of that incarnation and relied on it.
TEST(Mailboxes, ReportTheEndOfAnIncarnationWhoseStartWasNotReported) {
  Mailbox mailbox(100);
  ASSERT_TRUE(mailbox.open());
  mailbox.begin({1, 1}, {}, false);
  bool drained = false;
  const auto incarnations = [&] {
    std::vector<Incarnation> ended;
    for (const Death& death : mailbox.deaths()) ended.push_back(death.incarnation);
    return ended;
  };
  const auto returned = [&] { return mailbox.rejoined([](const Roster::Entry&) {}, drained).size(); };
  mailbox.add(death_of(1, 1));
  mailbox.add(life_of(1, 2));
  mailbox.add(death_of(1, 2));
  mailbox.add_unheard(death_of(1, 3));
  mailbox.add(life_of(1, 4));
  EXPECT_EQ(incarnations(), (std::vector<Incarnation>{1})) << "the second life was not told yet";
  EXPECT_EQ(returned(), 1u) << "the fourth one waits for the end of the third";
  EXPECT_EQ(incarnations(), (std::vector<Incarnation>{2, 3}));
  EXPECT_EQ(returned(), 1u);
  EXPECT_TRUE(incarnations().empty());
}

TEST(Mailboxes, DropTheMessagesOfAnEarlierIncarnation) {
  Mailbox mailbox(100);
  ASSERT_TRUE(mailbox.open());
  mailbox.begin({1, 1}, {}, false);
  bool drained = false;
  mailbox.add(Message{1, "a", std::string(200, 'x')}, 1);
  EXPECT_TRUE(mailbox.hold_back());
  mailbox.add(death_of(1, 1));
  mailbox.add(life_of(1, 2));
  EXPECT_EQ(mailbox.deaths().size(), 1u);
  EXPECT_EQ(mailbox.rejoined([](const Roster::Entry&) {}, drained).size(), 1u);
  EXPECT_TRUE(drained);
  EXPECT_TRUE(mailbox.receive(std::nullopt, Duration::zero(), drained).empty());
}

// ---- News

TEST(NewsOfChanges, HoldsTheLatestOfEachRankInTheOrderInWhichTheyCame) {
  News news;
  const auto end = [&](PeerId rank, Incarnation incarnation) {
    wire::Departure departure;
    departure.set_rank(rank);
    departure.set_incarnation(incarnation);
    news.add(departure);
  };
  const auto come = [&](PeerId rank, Incarnation incarnation) {
    wire::Arrival arrival;
    arrival.mutable_member()->set_rank(rank);
    arrival.mutable_member()->set_incarnation(incarnation);
    news.add(arrival);
  };
  const auto since = [&](std::uint64_t told) {
    std::string text;
    news.since(told, [&](const wire::Change& change) {
      const bool gone = change.has_departure();
      text +=
          (gone ? "-" : "+") +
          std::to_string(gone ? change.departure().rank() : change.arrival().member().rank()) + "." +
          std::to_string(gone ? change.departure().incarnation() : change.arrival().member().incarnation()) +
          " ";
    });
    return text;
  };
  EXPECT_EQ(news.last(), 0u);
  end(3, 1);
  end(5, 1);
  const std::uint64_t two = news.last();
  come(3, 2);
  EXPECT_EQ(since(0), "-5.1 +3.2 ");
  EXPECT_EQ(since(two), "+3.2 ");
  ASSERT_NE(news.departure(5), nullptr);
  EXPECT_EQ(news.departure(3), nullptr);
  EXPECT_EQ(news.departure(1), nullptr);
  for (Incarnation incarnation = 2; incarnation < 1000; ++incarnation) {
    end(3, incarnation);
    come(3, incarnation + 1);
  }
  EXPECT_EQ(since(0), "-5.1 +3.1000 ");
  EXPECT_EQ(since(news.last()), "");
}

}  // namespace
}  // namespace gossamer::control
