#include "runtime/worker/step_counts.h"

#include <cmath>

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::step_counts_test {
namespace {

// A table of one peer.
std::string table(float age, float step_time) {
  Writer writer;
  writer.put<std::uint64_t>(0);  // the announced lower bound
  writer.put<std::uint64_t>(1);  // entries
  writer.put<std::uint64_t>(7);  // steps
  writer.put(age);
  writer.put(step_time);
  return writer.string();
}

TEST(StepCounts, RejectsTimesThatAreNotDurations) {
  Cluster::run(calm_setup(1), [](Cluster::Process& self) -> Result<> {
    const auto loads = [&](float age, float step_time) {
      StepCounts counts(self.clock());
      counts.reset({0});
      const std::string bytes = table(age, step_time);
      Reader reader(bytes);
      counts.load(reader);
      return reader.ok() && counts.steps_of(0) == 7;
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
      Writer saved;
      counts.save(saved);
      Reader reader(saved.view());
      counts.load(reader);
      EXPECT_TRUE(reader.ok());
    }
    return self.finish();
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::step_counts_test
