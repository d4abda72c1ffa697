// Peers save by time on disks that stall them, in virtual time.
#include "runtime/checkpoint/coordinator.h"
#include "tests/base/temp_dir.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::checkpoint_interval_test {
namespace {

constexpr std::size_t kPeers = 3;
constexpr PeerId kSlowPeer = 2;  // not the one that runs the timer
constexpr double kStepSeconds = 5;

// Synchronous peers, one of which takes `stalls[i]` seconds to write checkpoint i.
class Job {
 public:
  Job(const CheckpointOptions& options, std::vector<double> stalls) : stalls_(std::move(stalls)) {
    config_.algorithm = "d-psgd";
    config_.checkpoint = options;
    sim::SimulationSetup setup = calm_setup(kPeers);
    setup.network.compute = {.base = from_seconds(kStepSeconds)};
    setup.run.timeouts.stall = std::chrono::hours(1);
    setup.run.timeouts.heartbeat = std::chrono::hours(1);
    setup.run.timeouts.heartbeat_interval = std::chrono::minutes(1);
    Cluster::run(setup, [this](Cluster::Process& self) { return train(self); });
    for (const std::vector<std::uint64_t>& steps : saved_steps_) EXPECT_EQ(steps, saved_steps_.front());
  }

  // The time spent on steps between checkpoint `index` and the one before it.
  double training_seconds(std::size_t index) const {
    const std::vector<std::uint64_t>& steps = saved_steps_.front();
    return kStepSeconds * static_cast<double>(steps.at(index) - (index > 0 ? steps.at(index - 1) : 0));
  }

 private:
  Result<> train(Cluster::Process& self) {
    const LocalGroup node;
    Log log = Log::silent();
    const std::atomic<bool> stop = false;
    SafepointDriver safepoints(config_, self.session().group(), self.clock(), stop);
    StopState stop_state(config_.timeouts.stop);
    CheckpointCoordinator coordinator(config_, self.session(), safepoints, stop_state, node, self.clock(),
                                      log);
    coordinator.make_synchronous();
    self.poll = [&] { return coordinator.poll(); };
    std::vector<std::uint64_t>& saved = saved_steps_[self.rank()];
    const auto write = [&](StateFileWriter& file) -> Result<> {
      if (self.rank() == kSlowPeer) self.freeze(from_seconds(stalls_[saved.size()]));
      return file.write({}, {}, nullptr);
    };

    GOSSAMER_TRY(coordinator.start(0));
    for (std::uint64_t step = 1; saved.size() < stalls_.size(); ++step) {
      safepoints.advance_to(step);
      GOSSAMER_TRY(self.compute());
      GOSSAMER_TRY(self.session().group().barrier());  // stands for the exchange
      GOSSAMER_TRY_ASSIGN(const bool due, coordinator.should_checkpoint(step));
      if (!due) continue;
      const Time began = self.clock().now();
      const Manifest manifest{.run = "a", .step = step, .algorithm = "d-psgd", .peers = kPeers};
      GOSSAMER_TRY(coordinator.save(directory_.path(), 1, manifest, write));
      GOSSAMER_TRY(coordinator.end_stall(began));
      saved.push_back(step);
    }
    GOSSAMER_TRY(coordinator.wait());
    GOSSAMER_TRY(coordinator.finish());
    return self.finish();
  }

  const std::vector<double> stalls_;
  test::TempDir directory_;
  RunConfig config_;
  std::vector<std::vector<std::uint64_t>> saved_steps_{kPeers};
};

TEST(CheckpointInterval, FollowsTheStallOfTheSlowestPeer) {
  const std::vector<double> stalls = {120, 30, 5, 1};
  const Job job({}, stalls);
  EXPECT_NEAR(job.training_seconds(0), 600, 3 * kStepSeconds);
  for (const std::size_t index : {0U, 1U}) {
    const double share = stalls[index] / (stalls[index] + job.training_seconds(index + 1));
    EXPECT_LE(share, 0.02);
    EXPECT_GT(share, 0.019) << "a longer interval would lose more work than necessary";
  }
  EXPECT_NEAR(job.training_seconds(3), 600, 3 * kStepSeconds) << "the disk is fast again";
}

TEST(CheckpointInterval, StaysAsTheUserHasSetIt) {
  const Job job({.every = std::chrono::minutes(10), .automatic = false}, {120, 120, 120});
  for (const std::size_t index : {1U, 2U}) EXPECT_LE(job.training_seconds(index), 600 + 3 * kStepSeconds);
}

TEST(CheckpointInterval, ForgetsAPeerThatHasLeft) {
  CheckpointInterval interval({});
  EXPECT_FALSE(interval.record(0, std::chrono::seconds(12))) << "the others need not know";
  EXPECT_TRUE(interval.record(1, std::chrono::seconds(60)));
  EXPECT_EQ(interval.get(), std::chrono::minutes(50));
  interval.keep_only([](PeerId peer) { return peer != 1; });
  EXPECT_EQ(interval.get(), std::chrono::minutes(10));
}

}  // namespace
}  // namespace gossamer::protocol_test::checkpoint_interval_test
