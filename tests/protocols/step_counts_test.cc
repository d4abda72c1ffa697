#include "runtime/coordination/progress/step_counts.h"

#include <cmath>

#include "runtime/coordination/messages.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::step_counts_test {
namespace {

// A table of one peer.
std::string table(float age, float step_time) {
  wire::WorkerMessage message;
  message.mutable_step_counts()->add_steps(7);
  message.mutable_step_counts()->add_ages(age);
  message.mutable_step_counts()->add_step_times(step_time);
  return message.SerializeAsString();
}

bool load_table(StepCounts& counts, const std::string& bytes) {
  const auto message = worker_messages::parse(bytes, wire::WorkerMessage::kStepCounts, /*length=*/1);
  if (message) counts.load(message->step_counts());
  return message.has_value();
}

TEST(StepCounts, RejectsTimesThatAreNotDurations) {
  Cluster::run(calm_setup(1), [](Cluster::Process& self) -> Result<> {
    const auto loads = [&](float age, float step_time) {
      StepCounts counts(self.clock());
      counts.reset({0});
      return load_table(counts, table(age, step_time)) && counts.steps_of(0) == 7;
    };
    for (const float step_time : {0.0f, 0.1f, 3600.0f, INFINITY}) EXPECT_TRUE(loads(1, step_time));
    for (const float step_time : {-1.0f, 1e30f, -INFINITY, NAN}) EXPECT_FALSE(loads(1, step_time));
    for (const float age : {-1.0f, NAN}) EXPECT_FALSE(loads(age, 1));
    return self.finish();
  });
}

TEST(StepCounts, AcceptsItsOwnTableAfterAnyStep) {
  Cluster::run(calm_setup(1), [](Cluster::Process& self) -> Result<> {
    for (const Duration step_time : {Duration(-1), Duration::zero(), Duration(std::chrono::days(100))}) {
      StepCounts counts(self.clock());
      counts.reset({0});
      counts.count_step(self.session().group(), step_time);
      wire::WorkerMessage saved;
      counts.save(*saved.mutable_step_counts());
      EXPECT_TRUE(load_table(counts, saved.SerializeAsString()));
    }
    return self.finish();
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::step_counts_test
