// Runs the agenda's protocol under random delays, failures and returns.
#include "runtime/plan/agenda/agenda.h"

#include <gtest/gtest.h>

#include <cmath>
#include <deque>

#include "base/random.h"
#include "runtime/plan/plan.pb.h"
#include "runtime/plan/timing_report.h"

namespace gossamer::agenda_test {
namespace {

constexpr PeerId kRanks = 4;
constexpr std::uint64_t kExactSteps = 5;  // they have no rounds

ShareChange shares_from(std::uint64_t step, std::uint32_t first_count = 3) {
  return {step, 4, {first_count, 8 - first_count}};
}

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
    peer.agenda.advance(view, {peer.round + kExactSteps, peer.round});
    const auto from = static_cast<PeerId>(random.below(kRanks));
    if (auto& wire = wires_[{from, rank}]; !wire.empty()) {
      EXPECT_TRUE(peer.agenda.receive(from, wire.front()).has_value());
      wire.pop_front();
    }
    if (may_propose && view.aggregator == rank) {
      if (random.below(2) == 0)
        peer.agenda.propose(FragmentChange{FragmentSchedule::block_after(peer.round), 1u << random.below(5)});
      else
        peer.agenda.propose(shares_from(0, static_cast<std::uint32_t>(1 + random.below(7))));
    }
    for (auto& [to, bytes] : peer.agenda.take_messages()) wires_[{rank, to}].push_back(bytes);
    if (peer.agenda.is_round_decided(peer.round) && peer.agenda.is_step_decided(peer.round + kExactSteps))
      take_step(peer);
  }

  void expect_none_blocked() const {
    for (const auto& [rank, peer] : peers_)
      EXPECT_TRUE(peer.agenda.is_round_decided(UINT64_MAX) && peer.agenda.is_step_decided(UINT64_MAX))
          << rank;
  }
  const std::vector<AgendaEntry>& entries() const { return peers_.begin()->second.agenda.entries(); }

 private:
  struct Choices {
    std::uint32_t fragments = 0;
    Round sweep = 0;
    std::vector<std::uint32_t> counts;

    friend bool operator==(const Choices&, const Choices&) = default;
  };
  struct Peer {
    Agenda agenda;
    std::size_t view = 0;
    Round round = 0;
    std::map<Round, Choices> used = {};
  };

  void take_step(Peer& peer) {
    const FragmentHistory history{.changes = entries_of<FragmentChange>(peer.agenda.entries())};
    const FragmentSchedule schedule{.history = std::make_shared<FragmentHistory>(history)};
    const Round round = peer.round++;
    Choices& own = peer.used[round];
    own = {schedule.count_in(round), schedule.sweep_of(round), {}};
    for (const AgendaEntry& entry : peer.agenda.entries()) {
      const auto* const shares = std::get_if<ShareChange>(&entry);
      if (shares && shares->step <= round + kExactSteps) own.counts = shares->counts;
    }
    for (const auto& [rank, other] : peers_)
      EXPECT_TRUE(!other.used.contains(round) || other.used.at(round) == own) << "round " << round;
  }

  std::vector<View> views_ = {View::first(kRanks)};
  std::map<PeerId, Peer> peers_;
  std::map<std::pair<PeerId, PeerId>, std::deque<std::string>> wires_;  // by sender and receiver
};

TEST(Agenda, LiveMembersMakeTheSameChangesAndNeverStayBlocked) {
  std::size_t fragment_changes = 0;
  std::size_t share_changes = 0;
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
    fragment_changes += entries_of<FragmentChange>(members.entries()).size();
    share_changes += entries_of<ShareChange>(members.entries()).size();
  }
  EXPECT_GT(fragment_changes, 1000u);
  EXPECT_GT(share_changes, 1000u);
}

// The only member of a run, which is also its coordinator. Returns the number of messages.
std::size_t deliver_own_messages(Agenda& agenda) {
  std::size_t count = 0;
  for (auto messages = agenda.take_messages(); !messages.empty(); messages = agenda.take_messages())
    for (const auto& [to, bytes] : messages) {
      EXPECT_TRUE(agenda.receive(0, bytes).has_value());
      ++count;
    }
  return count;
}

TEST(Agenda, OneAgreementServesBothKindsAndNoneIsNeededWithoutAProposal) {
  Agenda agenda(/*elastic=*/false, /*is_joining=*/false);
  agenda.advance(View::first(1), {.step = 50, .round = 40});
  EXPECT_EQ(deliver_own_messages(agenda), 0u);

  agenda.propose(FragmentChange{16, 2});
  agenda.propose(shares_from(0));
  agenda.propose(shares_from(0, 5));  // it was chosen without knowing the one before
  EXPECT_EQ(deliver_own_messages(agenda), 3u);
  EXPECT_EQ(agenda.entries(), (std::vector<AgendaEntry>{FragmentChange{48, 2}, shares_from(52)}));
}

TEST(Agenda, RefusingFragmentsLeavesTheSharesFree) {
  Agenda agenda(/*elastic=*/false, /*is_joining=*/false);
  agenda.advance(View::first(1), {.step = 50, .round = 40});
  agenda.propose(FragmentChange{48, 2});
  agenda.propose(shares_from(0));
  agenda.refuse_fragments();
  deliver_own_messages(agenda);
  EXPECT_EQ(agenda.entries(), std::vector<AgendaEntry>{shares_from(52)});
}

TEST(Agenda, CommitCannotChangeWhatMayHaveBegun) {
  const FragmentChange known{16, 2};
  const auto accepts = [&](const std::vector<AgendaEntry>& committed) {
    Agenda member(/*elastic=*/false, /*is_joining=*/false);
    const auto agree = [&](AgendaPosition open, const std::vector<AgendaEntry>& entries) {
      member.advance(View::first(2), open);
      wire::AgendaVote vote;
      vote.mutable_prepare();
      EXPECT_TRUE(member.receive(0, vote.SerializeAsString()).has_value());
      vote.set_commit(encode_agenda(entries));
      return member.receive(0, vote.SerializeAsString()).has_value();
    };
    EXPECT_TRUE(agree({}, {known}));
    return agree({.step = 50, .round = 40}, committed);  // promises step 52 and round 48
  };
  EXPECT_TRUE(accepts({known}));
  EXPECT_TRUE(accepts({known, FragmentChange{48, 4}, shares_from(52)}));
  EXPECT_FALSE(accepts({known, FragmentChange{32, 4}}));
  EXPECT_FALSE(accepts({known, FragmentChange{48, 4}, shares_from(51)}));
  EXPECT_FALSE(accepts({known, shares_from(60), FragmentChange{48, 4}, shares_from(60, 5)}));
  EXPECT_FALSE(accepts({FragmentChange{16, 4}}));
  EXPECT_FALSE(accepts({}));
}

TEST(TimingReports, AreValidatedWhenTheyArrive) {
  const std::vector<double> seconds(SpeedReport::kSteps, 0.5);
  const TimingReport valid{.block = {{8, {.latency = 0.1}}}, .speed = {{4, {3, seconds}}}};
  const std::optional<TimingReport> received = decode_timings(encode_timings(valid));
  ASSERT_TRUE(received);
  EXPECT_EQ(received->block.value().times.latency, 0.1);
  EXPECT_EQ(received->speed.value().times.seconds, seconds);

  std::vector<TimingReport> invalid(6, valid);
  invalid[0].block->times.waiting[3] = -1;
  invalid[1].block->times.distance = NAN;
  invalid[2].speed->times.count = 0;
  invalid[3].speed->times.seconds[3] = 0;
  invalid[4].speed->times.seconds.push_back(0.5);
  invalid[5].speed->times.seconds.resize(1);
  for (const TimingReport& report : invalid) EXPECT_FALSE(decode_timings(encode_timings(report)));
}

}  // namespace
}  // namespace gossamer::agenda_test
