#include "gossip/update/update_statistics.h"
#include "gossip/update/update_state.pb.h"
#include "tests/base/saved_state.h"

#include <gtest/gtest.h>

namespace gossamer::update_statistics_test {
namespace {

using SampleArrival = UpdateStatistics::SampleArrival;

void observe(UpdateStatistics& statistics, const HostValues& value) {
  statistics.add_update({.tensors = {{.size = 1, .sample_size = 1}}, .samples = value});
  statistics.add_statistic({.name = "norm", .values = value, .is_averaged = true, .is_replicated = true});
}

void end_step(UpdateStatistics& statistics) {
  statistics.end_updates();
  statistics.end_step();
}

double known_norm(UpdateStatistics& statistics) { return statistics.batch().squared_norm("norm", 2).at(0); }

TEST(UpdateStatistics, ReadsValuesAtTheEndOfTheNextStep) {
  for (const SampleArrival arrival : {SampleArrival::at_once, SampleArrival::next_step}) {
    UpdateStatistics statistics(arrival);
    float in_transit = 1;
    observe(statistics, {.span = {&in_transit, 1}});
    end_step(statistics);
    EXPECT_EQ(known_norm(statistics), 0);
    EXPECT_EQ(statistics.lr_scale().empty(), arrival == SampleArrival::next_step);
    in_transit = 7;
    end_step(statistics);
    EXPECT_EQ(known_norm(statistics), 7);
    EXPECT_FALSE(statistics.lr_scale().empty());
  }
}

TEST(UpdateStatistics, IgnoresUnknownFieldsAndRejectsInconsistentSizes) {
  UpdateStatistics original(SampleArrival::next_step);
  observe(original, HostValues::of({7}));
  const SavedState saved(original);

  SavedState extended;
  const std::string field_1000 = "\xc0\x3e\x01";
  extended.writer().text("update_statistics", saved.reader().text("update_statistics").value() + field_1000);
  UpdateStatistics loaded(SampleArrival::next_step);
  ASSERT_TRUE(loaded.load(extended.reader(), true));
  EXPECT_EQ(SavedState(loaded).bytes(), saved.bytes());

  SavedState inconsistent;
  stored::UpdateStatisticsState state;
  state.add_updates()->add_tensors()->set_sample_size(1000);
  inconsistent.writer().message("update_statistics", state);
  EXPECT_FALSE(loaded.load(inconsistent.reader(), true));
  EXPECT_EQ(SavedState(loaded).bytes(), saved.bytes());
}

TEST(UpdateStatistics, ResumesOnlyItsOwnObservationsAndRejectsTruncatedState) {
  UpdateStatistics original(SampleArrival::next_step);
  observe(original, HostValues::of({7}));
  end_step(original);
  original.count_call("norm");
  const SavedState saved(original);
  for (const bool own : {false, true}) {
    UpdateStatistics loaded(SampleArrival::next_step);
    const StateReader whole = saved.reader();
    ASSERT_TRUE(loaded.load(whole, own));
    EXPECT_FALSE(loaded.load(saved.truncated().back(), own));
    EXPECT_EQ(loaded.count_call("norm"), own ? 2u : 1u);
    end_step(loaded);
    EXPECT_EQ(known_norm(loaded), own ? 7 : 0);
    EXPECT_EQ(loaded.lr_scale().empty(), !own);
  }
}

TEST(UpdateStatistics, ProcessThatMissedAnUpdateFollowsItsNode) {
  UpdateStatistics source(SampleArrival::next_step);
  observe(source, HostValues::of({7}));
  source.end_updates();
  SavedState saved;
  source.save_for_node(saved.writer());

  UpdateStatistics behind(SampleArrival::next_step);
  behind.end_updates();
  const StateReader reader = saved.reader();
  ASSERT_TRUE(behind.load_from_node(reader));
  behind.end_step();
  end_step(behind);
  EXPECT_EQ(known_norm(behind), 7);
  EXPECT_FALSE(behind.lr_scale().empty());
  EXPECT_EQ(behind.lr_scale().shadow().statistics(), "");  // the samples were those of other elements
}

}  // namespace
}  // namespace gossamer::update_statistics_test
