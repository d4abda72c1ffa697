#include "runtime/monitoring/collector/training_counters.h"
#include "tests/base/saved_state.h"

#include <gtest/gtest.h>

#include <random>

namespace gossamer::training_counters_test {
namespace {

TEST(TrainingCounters, CountOnlyTrainingInAnySequenceOfEvents) {
  ManualClock clock;
  SessionStats session;
  DeviceTimer no_gpu([](const ComputedStep&) {});
  std::optional<TrainingCounters> counters(std::in_place, clock, no_gpu);
  const auto work = [&] {
    clock.advance(std::chrono::seconds(2));
    session.bytes_sent += 10;
    session.bytes_received += 20;
    session.waited += std::chrono::seconds(1);
  };
  const auto start_session = [&] {
    session = {};
    counters->attach([&] { return session; });
    clock.advance(std::chrono::seconds(7));
    session.waited += std::chrono::seconds(6);  // for the initial weights
    counters->start();
  };
  start_session();

  enum Action { kStep, kEvaluate, kRejoin, kResume, kActionCount };
  std::mt19937 random(1);
  std::uint64_t steps = 0;
  for (int i = 0; i < 500; ++i) {
    const auto action = static_cast<Action>(random() % kActionCount);
    const Time computed = counters->compute_clock(session.waited);
    if (action == kStep) {
      work();
      ASSERT_EQ(counters->compute_clock(session.waited) - computed, std::chrono::seconds(1));
      ++steps;
    } else if (action == kEvaluate) {
      counters->begin_evaluation();
      counters->begin_evaluation_traffic();
      work();
      ASSERT_EQ(counters->compute_clock(session.waited), computed);
      const TrainingCounters::EvaluationCost cost = counters->end_evaluation();
      ASSERT_EQ(counters->compute_clock(session.waited), computed);
      ASSERT_EQ(seconds(cost.time), 2);
      ASSERT_EQ(cost.bytes_sent, 10u);
    } else if (action == kRejoin) {
      counters->detach(/*is_member=*/true);
      counters->attach([&] { return session; });  // the first attempt fails
      work();
      counters->detach(/*is_member=*/false);
      start_session();
    } else {
      const SavedState checkpoint(*counters);
      counters.emplace(clock, no_gpu);
      start_session();
      const StateReader reader = checkpoint.reader();
      ASSERT_TRUE(counters->load(reader));
    }
    const SessionStats totals = counters->total_stats();
    ASSERT_NEAR(counters->elapsed(), 2.0 * static_cast<double>(steps), 1e-9);
    ASSERT_EQ(totals.bytes_sent, 10 * steps);
    ASSERT_EQ(totals.bytes_received, 20 * steps);
    ASSERT_EQ(totals.waited, std::chrono::seconds(steps));
  }
}

}  // namespace
}  // namespace gossamer::training_counters_test
