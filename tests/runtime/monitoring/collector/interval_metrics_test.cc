#include "runtime/monitoring/collector/interval_metrics.h"
#include "tests/base/saved_state.h"

#include <gtest/gtest.h>

namespace gossamer::interval_metrics_test {
namespace {

// Each step takes two seconds.
std::optional<IntervalRecord> counters_at(std::uint64_t step) {
  return IntervalRecord{.step = step, .seconds = 2.0 * static_cast<double>(step)};
}

// The loss and the logged values equal the step.
void train(IntervalMetrics& metrics, std::uint64_t last_step, std::uint64_t log_every) {
  for (std::uint64_t step = metrics.step() + 1; step <= last_step; ++step) {
    metrics.advance_to(step);
    metrics.set_steps_taken(step);
    metrics.add_loss(static_cast<double>(step));
    if (metrics.due(step)) {
      metrics.open_record(step, 0.1);
      metrics.add_sketch({1});
    }
    metrics.log("always", static_cast<double>(step));
    if (step % log_every == 0) metrics.log("sometimes", static_cast<double>(step));
  }
  metrics.close_record();
}

TEST(IntervalMetrics, SecondRecordOfAStepKeepsTheThroughput) {
  for (const bool defers : {false, true}) {
    IntervalMetrics metrics({.interval_steps = 5, .batch_size = 8, .defer_records = defers}, counters_at);
    train(metrics, 9, 1);
    metrics.advance_to(10);
    metrics.set_steps_taken(10);
    for (int i = 0; i < 3; ++i) {
      metrics.open_record(10, 0.1);
      metrics.add_sketch({1});
    }
    metrics.close_record();
    EXPECT_EQ(metrics.take_ready().back().record.samples_per_s, 4);
  }
}

TEST(IntervalMetrics, AveragesFrequentValuesAndKeepsTheStepsOfOthers) {
  for (const std::uint64_t interval : {1, 2, 5, 50}) {
    for (const std::uint64_t log_every : {2, 7, 50}) {
      IntervalMetrics metrics({.interval_steps = interval, .batch_size = 8, .defer_records = true},
                              counters_at);
      train(metrics, 100, log_every);
      std::uint64_t intervals = 0;
      std::uint64_t occasional = 0;
      for (const auto& [record, sketch, observation] : metrics.take_ready()) {
        const auto step = static_cast<double>(record.step);
        EXPECT_EQ(record.seconds, 2 * step);
        if (record.scalars.contains("sometimes")) {
          EXPECT_EQ(record.step, ++occasional * log_every);
          EXPECT_EQ(record.scalars.at("sometimes"), step);
        }
        if (record.logged_only) continue;
        const double mean = step - static_cast<double>(interval - 1) / 2;
        EXPECT_EQ(record.step, ++intervals * interval);
        EXPECT_EQ(record.loss, mean);
        EXPECT_EQ(record.scalars.at("always"), mean);
        EXPECT_EQ(record.samples_per_s, 4);
      }
      EXPECT_EQ(intervals, 100 / interval);
      EXPECT_EQ(occasional, 100 / log_every);
    }
  }
}

TEST(IntervalMetrics, LateSketchesCompleteTheRecordsInOrder) {
  IntervalMetrics metrics({}, counters_at);
  for (const std::uint64_t step : {1, 2, 3}) metrics.open_record(step, 0.1);
  EXPECT_TRUE(metrics.take_ready().empty());
  metrics.add_sketch({1});
  metrics.add_sketch({2});
  const auto ready = metrics.take_ready();
  ASSERT_EQ(ready.size(), 2u);
  for (const auto& [record, sketch, observation] : ready)
    EXPECT_EQ(sketch.at(0), static_cast<double>(record.step));
}

TEST(IntervalMetrics, CheckpointContinuesTheInterval) {
  const IntervalMetrics::Options options{.interval_steps = 10, .batch_size = 8, .defer_records = true};
  for (std::uint64_t saved = 10; saved < 20; ++saved) {
    IntervalMetrics before(options, counters_at);
    train(before, saved, 1);
    const SavedState checkpoint(before);

    IntervalMetrics after(options, counters_at);
    after.start(saved, saved);
    const StateReader reader = checkpoint.reader();
    ASSERT_TRUE(after.load(reader));
    train(after, 20, 1);
    const IntervalRecord record = after.take_ready().at(0).record;
    EXPECT_EQ(record.loss, 15.5);
    EXPECT_EQ(record.samples_per_s, 4);
  }
}

}  // namespace
}  // namespace gossamer::interval_metrics_test
