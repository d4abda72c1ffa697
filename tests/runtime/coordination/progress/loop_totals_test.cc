#include "runtime/coordination/progress/loop_totals.h"

#include <gtest/gtest.h>

#include <algorithm>

namespace gossamer::loop_totals_test {
namespace {

// A script that starts or resumes at `step`.
struct Job {
  // Runs a loop, and leaves it with `break` once `break_at` steps are complete.
  void run_loop(std::uint64_t total, std::uint64_t break_at = UINT64_MAX) {
    while (loops.continues(step, total, "steps", has_stepped)) {
      if (step == break_at) return;
      ++step;
      has_stepped = true;
    }
    loops.end(step, total, "steps", step, step);
  }

  std::uint64_t step = 0;
  bool has_stepped = false;
  LoopTotals loops = {};
};

TEST(LoopTotals, SecondJobTrainsOnlyIfTheTotalWasRaised) {
  constexpr std::uint64_t kTotal = 4;
  for (std::uint64_t break_at = 1; break_at <= kTotal + 1; ++break_at) {
    Job first;
    first.run_loop(kTotal, break_at);
    const bool ended_early = break_at < kTotal;
    EXPECT_EQ(first.step, std::min(kTotal, break_at));
    EXPECT_EQ(first.loops.in_loop(), ended_early);
    EXPECT_EQ(first.loops.early_end_record("a"), ended_early ? "a 4 steps\n" : "");

    for (std::uint64_t total = 1; total <= kTotal + 2; ++total) {
      SCOPED_TRACE(testing::Message() << "break at " << break_at << ", second total " << total);
      Job second{.step = first.step};
      second.loops.set_checks_total(true);
      if (ended_early) second.loops.set_early_ends({{"steps", kTotal}});
      second.run_loop(total);
      EXPECT_EQ(second.step, total > kTotal ? total : first.step);
      EXPECT_TRUE(second.loops.ended_at(second.step));
      EXPECT_EQ(second.loops.check_total().has_value(), total >= first.step);
    }
  }
}

TEST(LoopTotals, OnlyTheLastLoopMustReachTheResumedStep) {
  for (const bool checks : {false, true}) {
    Job job{.step = 6};
    job.loops.set_checks_total(checks);
    job.run_loop(3);
    EXPECT_EQ(job.loops.check_total().has_value(), !checks);
    job.run_loop(6);
    EXPECT_TRUE(job.loops.check_total().has_value());
  }
}

TEST(LoopTotals, ErrorsAndEndlessLoopsAreNotEarlyEnds) {
  Job failed;
  failed.run_loop(4, /*break_at=*/2);
  failed.loops.interrupt();
  EXPECT_EQ(failed.loops.early_end_record("a"), "");

  Job endless;
  endless.run_loop(INT64_MAX, /*break_at=*/2);
  EXPECT_EQ(endless.loops.early_end_record("a"), "");
}

TEST(LoopTotals, EarlyEndsApplyToTheirUnitUntilTheFirstStep) {
  LoopTotals loops;
  loops.set_early_ends({{"epochs", 10}});
  EXPECT_FALSE(loops.continues(2, 10, "epochs", /*has_stepped=*/false));
  EXPECT_TRUE(loops.continues(2, 10, "steps", /*has_stepped=*/false));
  EXPECT_TRUE(loops.continues(2, 10, "epochs", /*has_stepped=*/true));
}

}  // namespace
}  // namespace gossamer::loop_totals_test
