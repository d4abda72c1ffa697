// Tests the membership protocol under failures, rejoins and delayed messages. Views with the same number must
// be equal, a peer must install a view before starting its first round, and all live peers must finish in the
// same view.
#include "gossip/membership.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <map>
#include <memory>
#include <optional>

#include "base/random.h"
#include "gossip/gossip.pb.h"

namespace gossamer::membership_test {
namespace {

// Simulates peers that start rounds at random, connected by FIFO channels with random delays.
class Cluster {
 public:
  using Links = std::vector<std::pair<PeerId, PeerId>>;

  // Every view must have those of the `separated` links that join two members, and no others.
  Cluster(std::size_t peers, std::uint64_t seed, Links separated = {})
      : incarnations_(peers, 1), random_(seed, Purpose::link, 0, 0), separated_(std::move(separated)) {
    for (PeerId id = 0; id < peers; ++id) start(id, true);
  }

  struct Peer {
    std::unique_ptr<Membership> membership;
    Round next_round = 0;
    bool admitted = false;
  };

  void kill(PeerId id) {
    peers_.erase(id);
    for (auto& [edge, messages] : wires_)
      if (edge.second == id) messages.clear();
    // Its messages may still arrive, and the others learn of the failure at different times.
    for (auto& [other, peer] : peers_) updates_[other].push_back({id, incarnations_[id], false});
  }

  void restart(PeerId id) {
    for (auto& [edge, messages] : wires_)
      if (edge.first == id) messages.clear();
    ++incarnations_[id];
    for (auto& [other, peer] : peers_) updates_[other].push_back({id, incarnations_[id], true});
    start(id, false);
    peers_.at(id).membership->request_join();
    collect(id);
  }

  bool alive(PeerId id) const { return peers_.contains(id); }

  // Whether every installed view would keep a majority if peer `without` failed.
  bool can_spare(PeerId without) const {
    for (const auto& [id, peer] : peers_) {
      if (!peer.admitted) continue;
      const View& view = peer.membership->view();
      std::size_t left = 0;
      for (const auto& [other, one] : peers_)
        left += other != without && one.admitted && view.has(other, incarnations_[other]);
      if (2 * left <= view.members()) return false;
    }
    return true;
  }
  std::map<PeerId, Peer>& peers() { return peers_; }
  Random& random() { return random_; }

  bool lost_quorum() const {
    return std::any_of(peers_.begin(), peers_.end(), [](const auto& peer) {
      const auto& error = peer.second.membership->error();
      return error && error->message.find("members are left") != std::string::npos;
    });
  }

  // Performs one random event; false if none is left.
  bool step(bool rounds) {
    std::vector<std::pair<PeerId, PeerId>> wires;
    for (auto& [edge, messages] : wires_)
      if (!messages.empty() && peers_.contains(edge.second)) wires.push_back(edge);
    std::vector<PeerId> notified;
    for (auto& [id, update] : updates_)
      if (!update.empty() && peers_.contains(id)) notified.push_back(id);
    if (wires.empty() && notified.empty()) return false;
    if (rounds && random_.below(3) == 0) begin_rounds();
    const std::size_t choice = random_.below(wires.size() + notified.size());
    if (choice < wires.size()) {
      deliver(wires[choice]);
    } else {
      notify(notified[choice - wires.size()]);
    }
    return true;
  }

  void settle() {
    int steps = 0;
    while (step(false)) ASSERT_LT(++steps, 200000) << "the protocol does not terminate";
  }

 private:
  struct MembershipUpdate {
    PeerId peer;
    Incarnation incarnation;
    bool returned;
  };

  struct Installed {
    PeerId peer;
    Incarnation incarnation;
    View view;
  };

  void start(PeerId id, bool member) {
    std::vector<Incarnation> alive(incarnations_.size()), ended = incarnations_;
    for (const auto& [other, peer] : peers_) alive[other] = incarnations_[other], ended[other] = 0;
    if (member) alive = incarnations_, ended = {};
    updates_[id].clear();
    peers_[id] = {
        std::make_unique<Membership>(MembershipSetup{.self = id,
                                                     .incarnation = incarnations_[id],
                                                     .alive = alive,
                                                     .ended = ended,
                                                     .member = member,
                                                     .separated_at_start = member ? separated_ : Links(),
                                                     .separated = [this] { return separated_; }}),
        0, member};
  }

  void begin_rounds() {
    for (auto& [id, peer] : peers_)
      if (peer.admitted && !peer.membership->frozen() && random_.below(2) == 0) ++peer.next_round;
  }

  void deliver(std::pair<PeerId, PeerId> edge) {
    auto& messages = wires_[edge];
    const auto bytes = std::move(messages.front());
    messages.pop_front();
    Peer& peer = peers_.at(edge.second);
    const auto received = peer.membership->receive(edge.first, bytes, peer.next_round);
    EXPECT_TRUE(received) << received.error().message;
    collect(edge.second);
  }

  void notify(PeerId id) {
    const MembershipUpdate update = updates_[id].front();
    updates_[id].pop_front();
    Peer& peer = peers_.at(id);
    if (update.returned) {
      peer.membership->returned(update.peer, update.incarnation);
    } else {
      peer.membership->died(update.peer, update.incarnation);
    }
    peer.membership->advance(peer.next_round);
    collect(id);
  }

  void collect(PeerId id) {
    Peer& peer = peers_.at(id);
    for (const auto& message : peer.membership->take_messages())
      for (const auto& [to, receiver] : peers_)
        if (message.to == to || (message.to == kAllPeers && to != id))
          wires_[{id, to}].push_back(message.bytes);
    for (const View& view : peer.membership->take_views()) {
      installed_.push_back({id, incarnations_[id], view});
      // Views that only dead peers have installed do not count.
      for (const Installed& other : installed_)
        if (other.view.number == view.number && peers_.contains(other.peer) &&
            incarnations_[other.peer] == other.incarnation) {
          EXPECT_EQ(other.view, view) << "two views of number " << view.number;
        }
      EXPECT_TRUE(view.has(id, incarnations_[id]));
      Links broken = separated_;
      std::erase_if(broken,
                    [&](const auto& link) { return !view.has(link.first) || !view.has(link.second); });
      EXPECT_EQ(view.broken, broken) << "in view " << view.number;
      if (!peer.admitted) peer.next_round = view.first_round;
      EXPECT_LE(peer.next_round, view.first_round)
          << "peer " << id << " had started a round of view " << view.number;
      peer.admitted = true;
    }
  }

  std::vector<Incarnation> incarnations_;
  Random random_;
  const Links separated_;
  std::map<PeerId, Peer> peers_;
  std::map<std::pair<PeerId, PeerId>, std::deque<std::vector<std::byte>>> wires_;
  std::map<PeerId, std::deque<MembershipUpdate>> updates_;
  std::vector<Installed> installed_;
};

void expect_agreement(Cluster& cluster, std::uint64_t seed) {
  std::optional<View> common;
  for (auto& [id, peer] : cluster.peers()) {
    ASSERT_FALSE(peer.membership->error()) << peer.membership->error()->message << ", seed " << seed;
    if (!common) common = peer.membership->view();
    EXPECT_EQ(peer.membership->view(), *common) << "peer " << id << ", seed " << seed;
    EXPECT_FALSE(peer.membership->frozen()) << "peer " << id << ", seed " << seed;
  }
  for (PeerId id = 0; id < common->incarnations.size(); ++id)
    EXPECT_EQ(common->has(id), cluster.alive(id)) << "peer " << id << ", seed " << seed;
}

TEST(Membership, FailureInstallsViewAtUnstartedRound) {
  Cluster cluster(5, 1);
  for (auto& [id, peer] : cluster.peers()) peer.next_round = 11 + id;
  cluster.kill(3);
  cluster.settle();
  expect_agreement(cluster, 1);
  EXPECT_EQ(cluster.peers().at(0).membership->view().first_round, 15u);
}

TEST(Membership, AggregatorChangesOnlyIfItLeaves) {
  Cluster cluster(5, 1);
  const auto aggregator = [&] { return cluster.peers().begin()->second.membership->view().aggregator; };
  cluster.kill(1);
  cluster.settle();
  EXPECT_EQ(aggregator(), 0u);
  cluster.kill(0);
  cluster.settle();
  EXPECT_EQ(aggregator(), 2u);
  cluster.restart(0);
  cluster.settle();
  expect_agreement(cluster, 1);
  EXPECT_EQ(aggregator(), 2u);
}

TEST(Membership, SurvivesProposerFailure) {
  Cluster cluster(4, 2);
  cluster.kill(0);
  cluster.settle();
  expect_agreement(cluster, 2);
}

TEST(Membership, RejoinsAtUnstartedRound) {
  Cluster cluster(3, 3);
  for (auto& [id, peer] : cluster.peers()) peer.next_round = 7;
  cluster.kill(1);
  cluster.settle();
  cluster.restart(1);
  cluster.settle();
  expect_agreement(cluster, 3);
  EXPECT_EQ(cluster.peers().at(1).next_round, 7u);
  EXPECT_EQ(cluster.peers().at(1).membership->view().incarnations[1], 2u);
}

TEST(Membership, MinorityStops) {
  Cluster cluster(4, 4);
  cluster.kill(0);
  cluster.kill(1);
  cluster.settle();
  const auto& error = cluster.peers().at(2).membership->error();
  ASSERT_TRUE(error);
  EXPECT_EQ(error->code, Errc::evicted);
  EXPECT_NE(error->message.find("2 of 4 members"), std::string::npos) << error->message;
}

TEST(Membership, HalfWithLowestRankContinues) {
  Cluster cluster(2, 5);
  cluster.kill(1);
  cluster.settle();
  expect_agreement(cluster, 5);
}

TEST(Membership, AsyncRunIsNeverFrozen) {
  Membership membership(
      {.self = 0, .incarnation = 1, .alive = {1, 1, 1}, .rounds_shared = false, .member = true});
  membership.died(2, 1);
  membership.advance(50);
  EXPECT_FALSE(membership.frozen());
  EXPECT_EQ(membership.take_messages().size(), 1u);
}

TEST(Membership, MalformedMessagesAreRejected) {
  Membership membership(
      {.self = 0, .incarnation = 1, .alive = {1, 1, 1}, .rounds_shared = true, .member = true});
  Membership other({.self = 1, .incarnation = 1, .alive = {0, 1, 1}, .rounds_shared = true, .member = true});
  other.advance(3);
  const auto messages = other.take_messages();
  ASSERT_EQ(messages.size(), 1u);
  const auto good = messages.front().bytes;
  for (std::size_t size = 0; size < good.size(); ++size)
    EXPECT_FALSE(membership.receive(1, std::span(good).first(size), 0)) << size;
  for (std::size_t at = 0; at < 8; ++at) {
    auto bad = good;
    bad[at] ^= std::byte{0x55};
    EXPECT_FALSE(membership.receive(1, bad, 0)) << at;
  }
  EXPECT_FALSE(membership.receive(0, good, 0));
  EXPECT_FALSE(membership.receive(7, good, 0));
  EXPECT_TRUE(membership.receive(1, good, 0));
}

// Returns how peer 0 of three takes a message from peer 1.
Errc receive_from_peer(wire::MembershipMessage message, std::uint32_t version = 10) {
  message.set_version(version);
  const std::string bytes = message.SerializeAsString();
  const auto received = Membership({.alive = {1, 1, 1}}).receive(1, std::as_bytes(std::span(bytes)), 0);
  return received ? Errc::ok : received.error().code;
}

// Returns a prepare, a promise, an install and an invite that are valid if `view` is.
std::vector<wire::MembershipMessage> messages_with(const View& view) {
  wire::MembershipView encoded;
  encoded.set_aggregator(view.aggregator);
  for (const Incarnation incarnation : view.incarnations) encoded.add_incarnations(incarnation);
  for (const auto& [reporter, unreachable] : view.broken) {
    auto* const link = encoded.add_broken();
    link->set_reporter(reporter);
    link->set_unreachable(unreachable);
  }
  const auto fill = [&](auto* body) {
    body->mutable_ballot()->set_view_number(1);
    *body->mutable_view() = encoded;
    return body;
  };
  std::vector<wire::MembershipMessage> messages(4);
  fill(messages[0].mutable_prepare())->mutable_view_ballot();
  fill(messages[1].mutable_promise());
  fill(messages[2].mutable_install());
  fill(messages[3].mutable_invite())->mutable_previous_incarnations()->Resize(3, 1);
  return messages;
}

TEST(Membership, EveryMessageValidatesItsView) {
  for (const auto& message : messages_with({.incarnations = {1, 1, 1}, .broken = {{0, 1}, {1, 2}}})) {
    EXPECT_EQ(receive_from_peer(message), Errc::ok);
    EXPECT_EQ(receive_from_peer(message, 11), Errc::version);
    EXPECT_EQ(receive_from_peer(message, 0), Errc::corrupt);
  }
  const std::vector<View> invalid = {
      {.incarnations = {}},
      {.incarnations = {1, 1}},
      {.incarnations = {1, 1, 1, 1}},
      {.incarnations = {1, 1, 1}, .aggregator = 3},
      {.incarnations = {1, 1, 0}, .aggregator = 2},
      {.incarnations = {1, 1, 1}, .broken = {{1, 1}}},
      {.incarnations = {1, 1, 1}, .broken = {{3, 1}}},
      {.incarnations = {1, 1, 0}, .broken = {{1, 2}}},
      {.incarnations = {1, 1, 1}, .broken = {{1, 2}, {0, 1}}},
  };
  for (std::size_t i = 0; i < invalid.size(); ++i)
    for (const auto& message : messages_with(invalid[i]))
      EXPECT_EQ(receive_from_peer(message), Errc::corrupt)
          << "view " << i << ", body " << message.body_case();
}

// The peer would otherwise become a member with its own initial model.
TEST(Membership, InvitationNeedsRequest) {
  wire::MembershipMessage invite = messages_with(View::first(3)).back();
  invite.mutable_invite()->mutable_view()->set_number(1);
  invite.set_version(10);
  const std::string bytes = invite.SerializeAsString();
  for (const bool has_asked : {false, true}) {
    Membership joining({.alive = {1, 1, 1}, .member = false});
    if (has_asked) joining.request_join(0, 0);
    EXPECT_EQ(joining.receive(1, std::as_bytes(std::span(bytes)), 0).has_value(), has_asked);
    EXPECT_EQ(joining.take_views().size(), has_asked ? 1u : 0u);
  }
}

TEST(Membership, MissingAndInconsistentFieldsAreRejected) {
  const std::vector<wire::MembershipMessage> valid = messages_with(View::first(3));
  std::vector<wire::MembershipMessage> invalid = valid;
  invalid[0].mutable_prepare()->clear_ballot();
  invalid[1].mutable_promise()->clear_ballot();
  invalid[2].mutable_install()->clear_ballot();
  invalid[3].mutable_invite()->clear_ballot();
  invalid.emplace_back(valid[0]).mutable_prepare()->clear_view_ballot();
  invalid.emplace_back(valid[3]).mutable_invite()->add_previous_incarnations(1);
  invalid.emplace_back().mutable_link_report()->add_unreachable(1);  // the sender itself
  invalid.emplace_back();                                            // no body
  for (std::size_t i = 0; i < invalid.size(); ++i)
    EXPECT_EQ(receive_from_peer(invalid[i]), Errc::corrupt) << i;
}

// A joining peer is invited only once enough members have the view. The next proposer may have to do that
// before the control plane has reported the peer's address, and must then hold the invitation.
TEST(Membership, InvitationWaitsForMembersAndAddress) {
  Membership zero({.self = 0, .incarnation = 1, .alive = {1, 1, 1}}),
      one({.self = 1, .incarnation = 1, .alive = {1, 1, 1}});
  Membership two({.self = 2, .incarnation = 2, .alive = {1, 1, 2}, .member = false});
  // Expects exactly one message.
  const auto carry = [](Membership& from, PeerId self, Membership& to, PeerId receiver) {
    const auto messages = from.take_messages();
    ASSERT_EQ(messages.size(), 1u);
    EXPECT_EQ(messages[0].to, receiver);
    EXPECT_TRUE(to.receive(self, messages[0].bytes, 5));
  };
  zero.died(2, 1);
  zero.advance(5);
  for (int change = 0; change < 2; ++change) {
    carry(zero, 0, one, 1);  // prepare
    carry(one, 1, zero, 0);  // promise
    carry(zero, 0, one, 1);  // install, and no invitation: only one of two old members has the view
    if (change == 1) break;
    zero.returned(2, 2);
    two.request_join();
    carry(two, 2, zero, kAllPeers);
  }
  EXPECT_EQ(one.view().incarnations, (std::vector<Incarnation>{1, 1, 2}));
  carry(one, 1, zero, 0);
  EXPECT_EQ(zero.take_messages().size(), 1u);  // this invitation is lost
  one.died(0, 1);
  one.advance(5);
  EXPECT_TRUE(one.take_messages().empty());
  one.died(2, 1);
  one.returned(2, 2);
  for (const auto& message : one.take_messages()) EXPECT_TRUE(two.receive(1, message.bytes, 5));
  EXPECT_EQ(two.view(), one.view());
}

// Peer 1 learns of the proposer's failure and takes over. Only then do the old proposer's last messages
// arrive: a view that the others have installed, and a prepare for the next view.
TEST(Membership, SurvivesLatePrepareFromDeadProposer) {
  constexpr PeerId kAll = 5;
  std::vector<Membership> peers;
  for (PeerId id = 0; id < kAll; ++id)
    peers.emplace_back(MembershipSetup{.self = id, .incarnation = 1, .alive = {1, 1, 1, 1, 1}});
  std::map<std::pair<PeerId, PeerId>, std::deque<std::vector<std::byte>>> wires;
  const auto collect = [&](PeerId from) {
    for (auto& message : peers[from].take_messages())
      wires[{from, message.to}].push_back(std::move(message.bytes));
  };
  const auto carry = [&](PeerId from, PeerId to) {
    auto& wire = wires[{from, to}];
    EXPECT_FALSE(wire.empty()) << from << " to " << to;
    for (; !wire.empty(); wire.pop_front()) EXPECT_TRUE(peers[to].receive(from, wire.front(), 7));
    collect(to);
  };
  const auto dies = [&](PeerId who, PeerId notified) {
    peers[notified].died(who, 1);
    peers[notified].advance(7);
    collect(notified);
  };
  for (const PeerId notified : {0u, 1u, 2u, 3u}) dies(4, notified);
  for (const PeerId other : {1u, 2u, 3u}) carry(0, other);
  for (const PeerId other : {1u, 2u, 3u}) carry(other, 0);
  for (const PeerId other : {2u, 3u}) carry(0, other);
  ASSERT_EQ(peers[3].view().number, 1u);
  peers[0].returned(4, 2);
  Membership joining({.self = 4, .incarnation = 2, .alive = {1, 1, 1, 1, 2}, .member = false});
  joining.request_join();
  for (auto& message : joining.take_messages()) EXPECT_TRUE(peers[0].receive(4, message.bytes, 7));
  collect(0);
  for (const PeerId notified : {1u, 2u, 3u}) dies(0, notified);
  for (const PeerId other : {2u, 3u})
    carry(other, 1);  // they report the view, but peer 1 has promised a later ballot
  EXPECT_EQ(peers[1].view().number, 0u);
  carry(0, 1);
  for (int i = 0; i < 4; ++i)
    for (const auto& [from, to] : std::vector<std::pair<PeerId, PeerId>>{{2, 1}, {3, 1}, {1, 2}, {1, 3}})
      if (!wires[{from, to}].empty()) carry(from, to);
  for (const PeerId id : {1u, 2u, 3u}) {
    EXPECT_FALSE(peers[id].error()) << peers[id].error()->message;
    EXPECT_EQ(peers[id].view().incarnations, (std::vector<Incarnation>{0, 1, 1, 1, 0})) << "peer " << id;
    EXPECT_FALSE(peers[id].take_views().empty()) << "peer " << id;
    EXPECT_FALSE(peers[id].frozen()) << "peer " << id;
  }
}

// Injects failures and rejoins during view changes, always leaving a majority. Returns false if a view that
// was installed meanwhile lost its quorum.
bool survives_churn(std::uint64_t seed) {
  const auto peers = static_cast<PeerId>(3 + seed % 7);
  Cluster cluster(peers, seed);
  for (int event = 0; event < 12; ++event) {
    for (auto steps = cluster.random().below(40); steps > 0; --steps) cluster.step(true);
    const auto id = static_cast<PeerId>(cluster.random().below(peers));
    if (!cluster.alive(id)) {
      cluster.restart(id);
      continue;
    }
    if (cluster.can_spare(id)) cluster.kill(id);
  }
  cluster.settle();
  EXPECT_FALSE(::testing::Test::HasFailure()) << "seed " << seed;
  if (cluster.lost_quorum()) return false;
  expect_agreement(cluster, seed);
  return true;
}

TEST(Membership, ChurnConvergesToOneView) {
  std::size_t lost = 0;
  for (std::uint64_t seed = 1; seed <= 1500 && !::testing::Test::HasFailure(); ++seed)
    lost += !survives_churn(seed);
  EXPECT_LT(lost, 15u);
}

// Regressions, found with a million seeds:
//
//   171453: the next proposer adopted the view of a dead proposer, and waited for the dead peer's answer.
//   184253: a peer had promised a proposer that died, so it rejected the view that all others had installed.
//   233113: a late prepare of a dead proposer made a peer install a view, although it had promised another.
TEST(Membership, ChurnRegressions) {
  for (const std::uint64_t seed : {171453u, 184253u, 233113u})
    EXPECT_TRUE(survives_churn(seed)) << "seed " << seed;
}

TEST(Membership, FirstRoundMatchesFirstStepIfTheProposerBeginsAStep) {
  Membership proposer({.self = 0, .alive = {1, 1, 1}, .absent = {2}});
  Membership member({.self = 1, .alive = {1, 1, 1}, .absent = {2}});
  Membership joining({.self = 2, .alive = {1, 1, 1}, .member = false});
  const auto deliver = [](Membership& from, PeerId sender, Membership& to, std::uint64_t step) {
    to.set_step(step);
    for (const auto& message : from.take_messages()) ASSERT_TRUE(to.receive(sender, message.bytes, step));
  };
  joining.request_join(0, 0);
  deliver(joining, 2, proposer, 7);
  deliver(proposer, 0, member, 7);
  deliver(member, 1, proposer, 8);
  ASSERT_TRUE(proposer.view().has(2));
  EXPECT_EQ(proposer.view().first_step, 8u);
  EXPECT_EQ(proposer.view().first_round, 8u);
}

TEST(Membership, ClosedPortsNeedNoViewOfTheirOwn) {
  for (std::uint64_t seed = 0; seed < 20; ++seed) {
    Cluster cluster(4, seed, {{1, 2}, {1, 3}, {2, 3}});
    const Membership& observer = *cluster.peers().at(0).membership;
    EXPECT_EQ(observer.view().broken.size(), 3u);
    const auto victim = static_cast<PeerId>(1 + seed % 3);
    cluster.kill(victim);
    cluster.settle();
    cluster.restart(victim);
    cluster.settle();
    expect_agreement(cluster, seed);
    EXPECT_EQ(observer.view().number, 3u) << "the start, the failure and the return";
  }
}

TEST(Membership, AnnouncedDeparturesKeepQuorum) {
  for (const bool announced : {true, false}) {
    Membership membership({.self = 2, .alive = {1, 1, 1}});
    membership.left(0, 1);
    if (announced) membership.left(1, 1);
    membership.died(0, 1);
    membership.died(1, 1);
    membership.advance(0);
    EXPECT_EQ(membership.error().has_value(), !announced);
    EXPECT_EQ(membership.view().members(), announced ? 1u : 3u);
  }
}

}  // namespace
}  // namespace gossamer::membership_test
