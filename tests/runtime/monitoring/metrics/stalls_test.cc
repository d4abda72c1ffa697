// Tests straggler detection and the rate limit on its messages.
#include "runtime/monitoring/metrics/stalls.h"

#include <gtest/gtest.h>

#include <fmt/format.h>

namespace gossamer::stalls_test {
namespace {

constexpr Duration kSecond = std::chrono::seconds(1);

// A ring of peers that report once per second.
class StallDetection : public testing::Test {
 protected:
  void status_report(PeerId peer, std::uint64_t step, double waiting_s,
                     std::vector<PeerId> waiting_for = {}) {
    stalls_.update(peer, {.step = step, .waiting_s = waiting_s, .waiting_for = std::move(waiting_for)}, now_);
  }
  // Peer 4 stops reporting. Its neighbours block on it, and their neighbours block on them.
  void peer_4_is_slow_for(int duration_s) {
    for (int s = 1; s <= duration_s; ++s) {
      now_ = now_ + kSecond;
      status_report(3, 315, s, {4});
      status_report(5, 315, s, {4});
      status_report(2, 316, s - 0.1, {3});
      status_report(6, 316, s - 0.1, {5});
      collect_message();
    }
  }
  void all_running(std::uint64_t step) {
    now_ = now_ + kSecond;
    for (PeerId peer = 0; peer < 8; ++peer) status_report(peer, step, 0);
    collect_message();
  }
  void collect_message() {
    if (const auto message = stalls_.next_message(now_))
      reported_.push_back((message->over ? "over: " : "") + message->text);
  }

  Time now_{1'000'000'000'000};
  StallDetector stalls_{0, 5 * kSecond, kSecond,
                        [](PeerId peer) { return fmt::format("n{}", peer / 2 + 1); }};
  std::vector<std::string> reported_;
};

using Lines = std::vector<std::string>;

TEST_F(StallDetection, ReportsEndOfWaitChain) {
  all_running(315);
  peer_4_is_slow_for(30);
  all_running(317);
  EXPECT_EQ(reported_, Lines({"step 315: peers 3 and 5 are waiting for peer 4 (n3), last seen 5 s ago",
                              "over: step 315 continued after 31.0 s"}));
}

TEST_F(StallDetection, TellsEachPeerTheEndOfItsWaitChain) {
  using Peers = std::vector<PeerId>;
  all_running(315);
  status_report(4, 315, 2, {0});  // it fails while it is blocked itself
  peer_4_is_slow_for(4);
  for (const PeerId peer : {2, 3, 5, 6}) EXPECT_EQ(stalls_.causes_of_wait(peer, now_), Peers{4});
  EXPECT_EQ(stalls_.causes_of_wait(0, now_), Peers{});
}

TEST_F(StallDetection, IgnoresShortWait) {
  all_running(315);
  peer_4_is_slow_for(4);
  all_running(317);
  EXPECT_EQ(reported_, Lines());
}

TEST_F(StallDetection, BacksOffDuringLongStall) {
  all_running(315);
  peer_4_is_slow_for(600);
  EXPECT_EQ(reported_.size(), 4u) << "after 5 s, and then after one, two and four minutes more";
}

TEST_F(StallDetection, RateLimitsRecurringStalls) {
  for (std::uint64_t step = 0; step < 60; ++step) {
    all_running(2 * step);
    peer_4_is_slow_for(9);
  }
  EXPECT_LE(reported_.size(), 8u);
}

TEST_F(StallDetection, DoesNotBlameSelf) {
  all_running(7);
  now_ = now_ + 20 * kSecond;
  status_report(1, 7, 20, {0});
  status_report(7, 7, 20, {0});
  collect_message();
  EXPECT_EQ(reported_, Lines());
}

// The backup sees only peers that wait for the aggregator, so it would blame others wrongly.
TEST_F(StallDetection, BackupReportsOnlyAggregator) {
  all_running(7);
  now_ = now_ + 20 * kSecond;
  status_report(2, 7, 20, {4});
  EXPECT_FALSE(stalls_.next_message(now_, 5));
  const auto message = stalls_.next_message(now_, 4);
  ASSERT_TRUE(message);
  EXPECT_EQ(message->text, "step 7: peer 2 is waiting for peer 4 (n3), last seen 20 s ago");
}

TEST_F(StallDetection, ReportsLastPeerAtBarrier) {
  all_running(99);
  now_ = now_ + 6 * kSecond;
  for (const PeerId peer : {0, 1, 2, 3, 4, 5, 7}) status_report(peer, 100, 6);
  collect_message();
  EXPECT_EQ(reported_,
            Lines({"step 100: peers 0, 1, 2 and 4 others are waiting for peer 6 (n4), last seen 6 s ago"}));
}

TEST_F(StallDetection, PrefersSilentPeerToOneThatJustArrived) {
  all_running(99);
  now_ = now_ + 6 * kSecond;
  for (const PeerId peer : {0, 1, 3, 4, 5, 7}) status_report(peer, 100, 6);
  status_report(2, 100, 1);
  collect_message();
  EXPECT_NE(reported_.at(0).find("waiting for peer 6 (n4), last seen 6 s ago"), std::string::npos);
}

TEST_F(StallDetection, ReportsSeveralStragglers) {
  all_running(10);
  now_ = now_ + 6 * kSecond;
  status_report(1, 10, 6, {2});
  status_report(3, 10, 6, {2, 4});
  status_report(5, 10, 6, {4, 6});
  status_report(7, 10, 6, {6});
  collect_message();
  EXPECT_EQ(reported_, Lines({"step 10: peers 1 and 3 are waiting for peer 2 (n2), last seen 6 s ago; peers "
                              "4 and 6 are also blocking other peers"}));
}

TEST_F(StallDetection, DetectsDeadlock) {
  for (PeerId peer = 0; peer < 8; ++peer) status_report(peer, 7, 600 + peer, {(peer + 1) % 8});
  EXPECT_EQ(stalls_.deadlock_time(now_), 600 * kSecond);
  status_report(3, 7, 0);
  EXPECT_EQ(stalls_.deadlock_time(now_), Duration{}) << "peer 3 is running, so there is no deadlock";
  status_report(3, 7, 4, {4});
  EXPECT_EQ(stalls_.deadlock_time(now_), 4 * kSecond) << "peer 3 was running until 4 s ago";
}

TEST_F(StallDetection, WaitingForFormerMemberIsNotADeadlock) {
  for (const PeerId peer : {0, 1}) status_report(peer, 7, 600, {2});
  stalls_.members_changed(now_);
  EXPECT_EQ(stalls_.deadlock_time(now_), Duration{});
  now_ = now_ + 5 * kSecond;
  for (const PeerId peer : {0, 1}) status_report(peer, 7, 605, {1 - peer});
  EXPECT_EQ(stalls_.deadlock_time(now_), 5 * kSecond);
}

TEST_F(StallDetection, SlowTransferIsNotAStall) {
  double waited = 0;
  const auto wait_one_second = [&](double idle_s) {
    now_ = now_ + kSecond;
    ++waited;
    for (const PeerId peer : {0, 1})
      stalls_.update(peer, {.waiting_s = waited, .waiting_for = {1 - peer}, .idle_s = idle_s}, now_);
    collect_message();
  };
  for (int i = 0; i < 700; ++i) wait_one_second(0);
  EXPECT_EQ(reported_, Lines());
  EXPECT_EQ(stalls_.deadlock_time(now_), Duration{});

  for (int i = 1; i <= 10; ++i) wait_one_second(i);
  EXPECT_EQ(reported_,
            Lines({"step 0: peers 0 and 1 are waiting for the data network, which delivers nothing"}));
  EXPECT_EQ(stalls_.deadlock_time(now_), 10 * kSecond);
}

TEST_F(StallDetection, WaitingForTheTransferOfOthersIsNotAStall) {
  for (double waited = 1; waited <= 700; ++waited) {
    now_ = now_ + kSecond;
    status_report(0, 7, waited);
    status_report(1, 7, waited, {2});
    stalls_.update(2, {.step = 7, .waiting_s = waited, .waiting_for = {3}, .idle_s = 0.5}, now_);
    stalls_.update(3, {.step = 7, .waiting_s = 0.1, .waiting_for = {2}, .idle_s = 0}, now_);
    collect_message();
  }
  EXPECT_EQ(reported_, Lines());
  EXPECT_EQ(stalls_.deadlock_time(now_), Duration{});
}

TEST_F(StallDetection, PeerThatTakesLocalStepsIsNotStalled) {
  for (std::uint64_t step = 1; step <= 100; ++step) {
    now_ = now_ + kSecond;
    status_report(0, 100, static_cast<double>(step), {1});
    status_report(1, step, 0);
    collect_message();
  }
  EXPECT_EQ(reported_, Lines());
}

TEST_F(StallDetection, AllowsForAnnouncedWork) {
  all_running(315);
  stalls_.update(4, {.step = 315, .idle_s = 0, .quiet_s = 20}, now_);
  peer_4_is_slow_for(30);
  EXPECT_EQ(reported_, Lines({"step 315: peers 3 and 5 are waiting for peer 4 (n3), last seen 25 s ago"}));
}

TEST_F(StallDetection, IgnoresRemovedPeer) {
  all_running(315);
  peer_4_is_slow_for(3);
  stalls_.remove(4);
  all_running(316);
  EXPECT_EQ(reported_, Lines());
}

TEST(PeerList, AbbreviatesLongLists) {
  EXPECT_EQ(peer_list({3}), "peer 3");
  EXPECT_EQ(peer_list({3, 5}), "peers 3 and 5");
  EXPECT_EQ(peer_list({1, 2, 3, 4}), "peers 1, 2, 3 and 4");
  EXPECT_EQ(peer_list({1, 2, 3, 4, 5}), "peers 1, 2, 3 and 2 others");
}

TEST_F(StallDetection, DetectsDeadlockInCollective) {
  status_report(0, 7, 700);
  status_report(1, 7, 600, {0});
  EXPECT_EQ(stalls_.deadlock_time(now_), 600 * kSecond);
}

}  // namespace
}  // namespace gossamer::stalls_test
