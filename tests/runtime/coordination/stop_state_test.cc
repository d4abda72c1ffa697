#include "runtime/coordination/stop_state.h"

#include <gtest/gtest.h>

#include <array>

namespace gossamer::stop_state_test {
namespace {

using std::chrono::seconds;
using enum StopPhase;

constexpr Duration kGracePeriod = seconds(40);

Time at(int second) { return Time() + seconds(second); }

enum class Input : std::uint8_t { request, propose, agree, checkpoint, go_alone };

void give(StopState& stop, Input input) {
  switch (input) {
    case Input::request: stop.request(StopReason::signal, at(0)); break;
    case Input::propose: stop.propose(at(0)); break;
    case Input::agree: stop.agree(at(0)); break;
    case Input::checkpoint: stop.note_checkpoint(); break;
    case Input::go_alone: stop.go_alone(at(0)); break;
  }
}

// The inputs lead through the phases in their order.
StopState in_phase(StopPhase phase) {
  StopState stop(kGracePeriod);
  for (int input = 0; input < static_cast<int>(phase); ++input) give(stop, static_cast<Input>(input));
  return stop;
}

TEST(StopState, FollowsItsTableOfTransitions) {
  // A row has the phase, and then the next one after request, propose, agree, checkpoint and go_alone.
  constexpr std::array<std::array<StopPhase, 6>, 6> kTable = {{
      {running, requested, proposed, agreed, running, alone},
      {requested, requested, proposed, agreed, requested, alone},
      {proposed, proposed, proposed, agreed, proposed, alone},
      {agreed, agreed, agreed, agreed, saving, alone},
      {saving, saving, saving, saving, saving, alone},
      {alone, alone, alone, alone, alone, alone},
  }};
  for (const auto& row : kTable) {
    for (std::size_t column = 1; column < row.size(); ++column) {
      StopState stop = in_phase(row[0]);
      ASSERT_EQ(stop.phase(), row[0]);
      give(stop, static_cast<Input>(column - 1));
      EXPECT_EQ(stop.phase(), row[column]) << "phase " << static_cast<int>(row[0]) << ", column " << column;
    }
  }
}

TEST(StopState, AsksThePeersOnlyOnceAndNotAfterTheirAgreement) {
  for (const StopPhase phase : {running, requested, proposed, agreed, saving, alone})
    EXPECT_EQ(in_phase(phase).propose(at(0)), phase == running || phase == requested);
}

TEST(StopState, HasAFinalCheckpointOnlyIfItWasWrittenAfterTheAgreement) {
  for (const StopPhase phase : {running, requested, proposed, agreed, saving}) {
    StopState stop = in_phase(phase);
    stop.go_alone(at(0));
    EXPECT_EQ(stop.note_checkpoint(), phase == saving);
    EXPECT_EQ(in_phase(phase).note_checkpoint(), phase == agreed || phase == saving);
  }
}

TEST(StopState, KeepsTheFirstReasonUnlessTheCommandFollows) {
  using enum StopReason;
  constexpr std::array<std::array<StopReason, 3>, 6> kFirstSecondResult = {{
      {signal, peer, signal},
      {peer, signal, peer},
      {signal, command, command},
      {peer, command, command},
      {command, signal, command},
      {command, peer, command},
  }};
  for (const auto& [first, second, result] : kFirstSecondResult) {
    StopState stop(kGracePeriod);
    EXPECT_EQ(stop.reason(), none);
    stop.request(first, at(0));
    stop.request(second, at(1));
    EXPECT_EQ(stop.reason(), result);
  }
  StopState told(kGracePeriod);
  told.go_alone(at(0));
  EXPECT_EQ(told.reason(), peer);
}

TEST(StopState, IsOverdueHalfTheGracePeriodAfterTheFirstRequest) {
  StopState stop(kGracePeriod);
  EXPECT_FALSE(stop.is_overdue(at(1000)));
  stop.request(StopReason::signal, at(100));
  stop.agree(at(110));
  EXPECT_FALSE(stop.is_overdue(at(119)));
  EXPECT_TRUE(stop.is_overdue(at(120)));
}

TEST(StopState, GivesUpOnlyIfOtherPeersHoldUpAnOverdueStop) {
  struct Case {
    int now;
    int waited;
    bool is_blocked;
    bool delays_stop;
    bool gives_up;
  };
  constexpr Duration kEarlierWaits = seconds(500);
  for (const Case& each :
       {Case{20, 10, true, true, true}, Case{19, 19, true, true, false}, Case{39, 9, true, true, false},
        Case{20, 10, false, true, false}, Case{20, 10, true, false, false}}) {
    StopState stop = in_phase(requested);
    EXPECT_FALSE(stop.has_waited_too_long({.total = kEarlierWaits, .is_blocked = true}, at(0)));
    const StopState::Waiting waiting{kEarlierWaits + seconds(each.waited), each.is_blocked, each.delays_stop};
    EXPECT_EQ(stop.has_waited_too_long(waiting, at(each.now)), each.gives_up)
        << each.now << " " << each.waited;
  }
}

TEST(StopState, FrameworkRemainsTheSaver) {
  StopState stop(kGracePeriod);
  EXPECT_EQ(stop.saver(), Saver::weights_only);
  stop.set_saver(Saver::runtime);
  EXPECT_EQ(stop.saver(), Saver::runtime);
  stop.set_saver(Saver::framework);
  stop.set_saver(Saver::runtime);
  EXPECT_EQ(stop.saver(), Saver::framework);
}

}  // namespace
}  // namespace gossamer::stop_state_test
