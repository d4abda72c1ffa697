// Tests TransferPacer on a model of an uplink with one queue, which training and the message share.
#include "gossip/collectives/transfer_pacer.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>

namespace gossamer::transfer_pacer_test {
namespace {

struct Link {
  double rate = 0;        // bytes per second
  double round_trip = 0;  // seconds
  double load = 0;        // the seconds of each step's payload; a step takes 1 s, or until that has arrived
  std::size_t slots = 16;
  bool loses_payloads = false;
};

struct Outcome {
  double share = 0;         // of the link that the message has used
  double longest_wait = 0;  // of a payload, in seconds
};

Outcome share_link(const Link& link) {
  constexpr double kSeconds = 60;
  constexpr double kTick = 2e-3;
  TransferPacer pacer(512, 4 << 20, link.slots);
  TransferPacer::Uplink uplink{.now = Time(), .round_trip = from_seconds(link.round_trip)};
  std::deque<std::pair<double, std::size_t>> slices;  // the time of the acknowledgement, and the size
  double idle_at = 0, payload_arrives = 0, next_step = 0;
  Outcome outcome;
  for (double now = 0; now < kSeconds; now += kTick) {
    idle_at = std::max(idle_at, now);
    if (link.load > 0 && now >= next_step) {
      outcome.longest_wait = std::max(outcome.longest_wait, idle_at - now);
      idle_at += link.load;
      uplink.other_bytes += static_cast<std::uint64_t>(link.load * link.rate);
      payload_arrives = link.loses_payloads ? kSeconds : idle_at + link.round_trip;
      next_step = std::max(now + 1, payload_arrives);
    }
    for (; !slices.empty() && slices.front().first <= now; slices.pop_front()) {
      uplink.in_flight -= slices.front().second;
      outcome.share += static_cast<double>(slices.front().second) / (link.rate * kSeconds);
    }
    uplink.now = Time() + from_seconds(now);
    uplink.has_others = now < payload_arrives;
    pacer.observe(uplink);
    while (slices.size() < link.slots && pacer.next_slice() > 0) {
      const std::size_t size = pacer.next_slice();
      pacer.count_slice(size);
      uplink.in_flight += size;
      idle_at += static_cast<double>(size) / link.rate;
      slices.emplace_back(idle_at + link.round_trip, size);
    }
  }
  return outcome;
}

TEST(TransferPacer, TakesWhatTrainingLeavesAndKeepsTheQueueShort) {
  for (const double rate : {1e5, 5e6, 1e8})
    for (const double round_trip : {0.002, 0.04, 0.1})
      for (const double load : {0., 0.1, 0.4, 0.6}) {
        SCOPED_TRACE(::testing::Message() << rate << " B/s, " << round_trip << " s, load " << load);
        const Outcome outcome = share_link({rate, round_trip, load});
        EXPECT_GT(outcome.share, 0.7 * (1 - load));
        EXPECT_LT(outcome.longest_wait, 0.1 + round_trip);
      }
}

TEST(TransferPacer, GetsAQuarterOfASaturatedLink) {
  for (const double load : {1., 3.}) EXPECT_NEAR(share_link({5e6, 0.04, load}).share, 0.25, 0.03);
}

TEST(TransferPacer, GrowsItsSlicesIfOnlyOneCanBeInFlight) {
  EXPECT_GT(share_link({.rate = 5e6, .round_trip = 0.01, .slots = 1}).share, 0.7);
}

TEST(TransferPacer, DoesNotWaitForPayloadsThatNeverArrive) {
  EXPECT_GT(share_link({.rate = 5e6, .round_trip = 0.04, .load = 0.1, .loses_payloads = true}).share, 0.9);
}

}  // namespace
}  // namespace gossamer::transfer_pacer_test
