// Compares the time left that a job shows with the virtual time that it then takes.
#include <gtest/gtest.h>

#include "tests/base/temp_dir.h"
#include "tests/simulator/runs.h"

namespace gossamer::time_left_test {
namespace {

constexpr std::uint64_t kSteps = 120;

struct Forecast {
  double made_at = 0;  // seconds of virtual time
  StatusReport report;
};

// Keeps the status reports of the aggregator, which reach it without delay.
class Forecasts final : public sim::Observer {
 public:
  std::vector<Forecast> all;

  Result<> composed(const sim::ObservedRun& run, const Layout&) override {
    queue_ = &run.queue;
    return {};
  }
  void add(const StatusReport& report) {
    all.push_back({seconds(queue_->now() - sim::EventQueue::kStart), report});
  }

 private:
  const sim::EventQueue* queue_ = nullptr;
};

class Dashboard final : public RunObserver {
 public:
  explicit Dashboard(Forecasts& forecasts) : forecasts_(forecasts) {}

  void status_report(PeerId peer, const StatusReport& report) override {
    if (peer == 0) forecasts_.add(report);
  }
  void interval(const Status&) override {}
  void event(const Event&) override {}
  void graph(const Topology&) override {}
  void incident(const Incident&) override {}
  void ended(const RunSummary&) override {}
  void failed(const std::string&) override {}

 private:
  Forecasts& forecasts_;
};

// GPT-2 on uplinks of 40 Mbit/s, where the final average takes as long as dozens of steps.
TEST(TimeLeft, IncludesTheFinalAverage) {
  for (const int peers : {2, 3, 4})
    for (const char* const settings :
         {"", "membership: {mode: elastic}", "algorithm: choco-sgd\npreset: tuned"}) {
      SCOPED_TRACE(fmt::format("{} peers, {}", peers, settings));
      const std::string config = fmt::format(
          "topology: {{peers: {}}}\ntrainer: {{task: {{kind: quadratic, dimension: 16384}}, steps: {}}}\n{}",
          peers, kSteps, settings);
      const auto run = parse_run_config(config, "time-left", {.simulated = true});
      ASSERT_TRUE(run) << run.error().message;
      const test::TempDir out;
      Forecasts forecasts;
      sim::SimulationSetup setup{.run = *run, .out = out.path(), .observer = &forecasts};
      setup.network.parameters = 124e6;
      setup.network.nic_bandwidth = 5e6;
      setup.network.compute = {.base = std::chrono::seconds(4)};
      setup.observe = [&](const RunInfo&) {
        std::vector<std::unique_ptr<RunObserver>> observers;
        observers.push_back(std::make_unique<Dashboard>(forecasts));
        return observers;
      };
      const auto outcome = sim::simulate(setup);
      ASSERT_TRUE(outcome) << outcome.error().message;
      ASSERT_FALSE(outcome->error) << outcome->error->message;

      // Close to the end, little but the finish is left.
      for (const std::uint64_t step : {kSteps - 30, kSteps - 2}) {
        const auto step_of = [](const Forecast& forecast) { return forecast.report.step; };
        const auto forecast = std::ranges::find(forecasts.all, step, step_of);
        ASSERT_NE(forecast, forecasts.all.end());
        const double taken_s = outcome->seconds - forecast->made_at;
        EXPECT_NEAR(forecast->report.left_s, taken_s, 0.15 * taken_s) << "step " << step;
      }
    }
}

}  // namespace
}  // namespace gossamer::time_left_test
