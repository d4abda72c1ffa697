// A run pays for an agreement only when somebody asks for one.
#include <map>

#include "runtime/plan/agenda/agenda.h"
#include "runtime/plan/timing_report.h"
#include "tests/base/temp_dir.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::message_count_test {
namespace {

constexpr std::size_t kPeers = 3;
constexpr std::uint64_t kSteps = 64;

// Runs the built-in trainer, with checkpoints that do not fall due.
class CountedRun final : private sim::Simulation {
 public:
  explicit CountedRun(const sim::SimulationSetup& setup) : Simulation(setup) {
    EXPECT_TRUE(compose());
    simulate();
    EXPECT_FALSE(error_) << error_->message;
  }

  std::uint64_t sent(std::string_view topic) const {
    const auto found = bus_->messages_sent().find(std::string(topic));
    return found == bus_->messages_sent().end() ? 0 : found->second;
  }
};

class ControlMessages : public testing::Test {
 protected:
  sim::SimulationSetup make_setup(const std::string& settings, std::uint64_t steps = kSteps) const {
    const std::string yaml =
        settings + "\nexact_steps: 0\ncheckpoint: {every: 1 h}\n" +
        "trainer: {task: quadratic, gradient_accumulation_steps: 4, steps: " + std::to_string(steps) + "}";
    sim::SimulationSetup setup;
    setup.run = parse_run_config(yaml, "job", {.peers = kPeers, .environment = Environment()}).value();
    setup.network.compute = {.base = std::chrono::seconds(1)};
    for (PeerId peer = 0; peer < kPeers; ++peer)
      setup.disks.push_back(directory_ / (std::to_string(steps) + "-" + std::to_string(peer)));
    return setup;
  }

  const test::TempDir directory_;
};

TEST_F(ControlMessages, StepsWithoutRequestsNeedNone) {
  const CountedRun shorter(make_setup("", 2));
  const CountedRun run(make_setup(""));
  for (const std::string_view topic : {Agenda::kTopic, TimingReport::kTopic})
    EXPECT_EQ(run.sent(topic), 0u) << topic;
  for (const char* const topic : {"job-stop", "stop-notice", "progress", "watch-progress"})
    EXPECT_EQ(run.sent(Group::application_topic(topic)), 0u) << topic;
  // The peers agree only on the end of their loops.
  const std::string safepoints = Group::application_topic("safepoint");
  EXPECT_GT(shorter.sent(safepoints), 0u);
  EXPECT_LE(run.sent(safepoints), shorter.sent(safepoints));
}

TEST_F(ControlMessages, SharesThatSuitNeedOnlyReports) {
  const CountedRun run(make_setup("balance: auto"));
  EXPECT_EQ(run.sent(Agenda::kTopic), 0u);
  // After the first step, after 2 and 4 timed ones, and then at the regular interval.
  EXPECT_EQ(run.sent(TimingReport::kTopic), kPeers * (3 + (kSteps - 1) / SpeedReport::kSteps));
}

TEST_F(ControlMessages, ChangeNeedsThreeForEachPeer) {
  sim::SimulationSetup setup = make_setup("balance: auto");
  setup.network.stragglers = {{.peer = 1, .factor = 2.5}};
  EXPECT_EQ(CountedRun(setup).sent(Agenda::kTopic), 3 * kPeers);
}

}  // namespace
}  // namespace gossamer::protocol_test::message_count_test
