// Runs the agreement on fragments under random delays, failures and returns.
#include "runtime/session/exchange/change_agreement.h"

#include <gtest/gtest.h>

#include <deque>

#include "base/random.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer::fragment_agreement_test {
namespace {

constexpr PeerId kRanks = 4;

class Members {
 public:
  explicit Members(bool elastic) {
    for (PeerId rank = 0; rank < kRanks; ++rank) peers_.emplace(rank, Peer{{elastic, /*is_joining=*/false}});
  }

  // Removes a member with its undelivered messages, or lets an absent rank return.
  void toggle(PeerId rank) {
    if (peers_.size() == 1 && peers_.contains(rank)) return;
    View view = views_.back();
    ++view.number;
    std::erase_if(wires_,
                  [rank](const auto& wire) { return wire.first.first == rank || wire.first.second == rank; });
    if (peers_.erase(rank) > 0) {
      view.incarnations[rank] = 0;
      if (view.aggregator == rank) view.aggregator = peers_.begin()->first;
    } else {
      view.incarnations[rank] = view.number + 1;
      peers_.emplace(
          rank, Peer{{/*elastic=*/true, /*is_joining=*/true}, view.number, peers_.begin()->second.round});
    }
    views_.push_back(view);
  }

  // Lets a random member do some of what it can.
  void act(Random& random, bool may_propose) {
    const auto rank = static_cast<PeerId>(random.below(kRanks));
    if (!peers_.contains(rank)) return;
    Peer& peer = peers_.at(rank);
    if (peer.view + 1 < views_.size() && random.below(4) == 0) ++peer.view;
    const View& view = views_[peer.view];
    peer.agreement.advance(view, peer.round);
    const auto from = static_cast<PeerId>(random.below(kRanks));
    if (auto& wire = wires_[{from, rank}]; !wire.empty()) {
      EXPECT_TRUE(peer.agreement.receive(from, wire.front()).has_value());
      wire.pop_front();
    }
    if (may_propose && view.aggregator == rank)
      peer.agreement.propose({FragmentSchedule::block_after(peer.round), 1u << random.below(5)});
    for (auto& [to, bytes] : peer.agreement.take_messages()) wires_[{rank, to}].push_back(bytes);
    if (peer.agreement.is_decided(peer.round)) take_round(peer);
  }

  void expect_none_blocked() const {
    for (const auto& [rank, peer] : peers_) EXPECT_TRUE(peer.agreement.is_decided(UINT64_MAX)) << rank;
  }
  std::size_t changes() const { return peers_.begin()->second.agreement.changes().size(); }

 private:
  struct Peer {
    FragmentAgreement agreement;
    std::size_t view = 0;
    Round round = 0;
    std::map<Round, std::pair<std::uint32_t, Round>> used = {};  // the count and the sweep of each round
  };

  void take_round(Peer& peer) {
    const FragmentHistory history{.changes = peer.agreement.changes()};
    const FragmentSchedule schedule{.history = std::make_shared<FragmentHistory>(history)};
    const Round round = peer.round++;
    peer.used[round] = {schedule.count_in(round), schedule.sweep_of(round)};
    for (const auto& [rank, other] : peers_) {
      if (!other.used.contains(round)) continue;
      EXPECT_EQ(other.used.at(round), peer.used[round]) << "round " << round;
    }
  }

  std::vector<View> views_ = {View::first(kRanks)};
  std::map<PeerId, Peer> peers_;
  std::map<std::pair<PeerId, PeerId>, std::deque<std::string>> wires_;  // by sender and receiver
};

TEST(FragmentAgreement, LiveMembersUseOneScheduleAndNeverStayBlocked) {
  std::size_t changes = 0;
  for (std::uint64_t seed = 0; seed < 200 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    Random random(seed, Purpose::test);
    const bool elastic = seed % 4 > 0;
    Members members(elastic);
    for (int turn = 0; turn < 2000; ++turn) {
      if (elastic && random.below(100) == 0) members.toggle(static_cast<PeerId>(random.below(kRanks)));
      members.act(random, /*may_propose=*/true);
    }
    for (int turn = 0; turn < 1000; ++turn) members.act(random, /*may_propose=*/false);
    members.expect_none_blocked();
    changes += members.changes();
  }
  EXPECT_GT(changes, 1000u);
}

TEST(FragmentAgreement, CommitCannotChangeRoundsThatMayHaveBegun) {
  const auto accepts = [](const std::vector<FragmentChange>& committed) {
    FragmentAgreement member(/*elastic=*/true, /*is_joining=*/false);
    member.restore({{16, 2}});
    member.advance(View::first(2), /*next_round=*/40);  // promises not to enter round 48
    wire::ChangeVote vote;
    vote.set_commit(FragmentChangeRules::encode(committed));
    return member.receive(0, vote.SerializeAsString()).has_value();
  };
  EXPECT_TRUE(accepts({{16, 2}}));
  EXPECT_TRUE(accepts({{16, 2}, {48, 4}}));
  EXPECT_FALSE(accepts({{16, 2}, {32, 4}}));
  EXPECT_FALSE(accepts({{16, 4}}));
  EXPECT_FALSE(accepts({}));
}

}  // namespace
}  // namespace gossamer::fragment_agreement_test
