// Compares the predicted plan with the one that the engine's Planner makes from its probes and times.
#include "simulator/predicted_plan.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

namespace gossamer::predicted_plan_test {
namespace {

constexpr const char* kLargeModel = "compute: 1 s, emulated_model: {parameters: 124 M}";

sim::SimulationSetup setup_for(std::size_t peers, const std::string& settings, const std::string& network) {
  const std::string trainer =
      "trainer: {task: quadratic, dimension: 8192, steps: 30, optimizer: {momentum: 0.9}}\n";
  return {.run = parse_run_config(trainer + settings, "test", {.peers = peers, .simulated = true}).value(),
          .network = sim::parse_network(network, "test").value(),
          .curve_points = 0,
          .keeps_probes = true};
}

// Other hops, another exact start or another order of the peers would each lead to other models.
void expect_same_run(const sim::SimulationSetup& open, const RunConfig& planned) {
  sim::SimulationSetup closed = open;
  closed.run = planned;
  const auto expected = sim::simulate(open).value(), actual = sim::simulate(closed).value();
  ASSERT_FALSE(expected.error || actual.error);
  EXPECT_EQ(actual.models_hash, expected.models_hash);
}

TEST(PredictedPlan, ChoosesTheHopsOfTheEngine) {
  struct Case {
    const char* network;
    Overlap overlap;
  };
  for (const auto& [network, overlap] :
       {Case{"{}", Overlap::none},
        {"{stragglers: [{peer: 1, factor: 3}]}", Overlap::none},
        {"{latency: 1 ms, nic_bandwidth: 1 Gbit/s, compute: 1 s}", Overlap::none},
        {"{latency: 50 ms, compute: 100 ms}", Overlap::delayed},
        {"{nic_bandwidth: 1 Mbit/s, compute: 100 ms}", Overlap::delayed},
        {"{nic_bandwidth: 1 Mbit/s, compute: 100 ms, stragglers: [{peer: 1, factor: 300}]}", Overlap::none},
        {"{compute: {uniform: [100 ms, 900 ms]}}", Overlap::delayed}}) {
    for (const char* settings : {"", "algorithm: d-psgd\npreset: tuned"}) {
      SCOPED_TRACE(fmt::format("{} {}", network, settings));
      const sim::SimulationSetup setup = setup_for(5, settings, network);
      const RunConfig planned = sim::planned_run(setup).value();
      EXPECT_EQ(planned.overlap, overlap);
      expect_same_run(setup, planned);
    }
  }
}

TEST(PredictedPlan, DelaysTheHopsAfterAShortExactStart) {
  for (const char* settings : {"exact_steps: 0", "exact_steps: 2"}) {
    const sim::SimulationSetup setup = setup_for(4, settings, "{latency: 1 ms, compute: 1 s}");
    const RunConfig planned = sim::planned_run(setup).value();
    EXPECT_EQ(planned.overlap, Overlap::delayed);
    expect_same_run(setup, planned);
  }
}

TEST(PredictedPlan, ShortensTheExactStartAndAvoidsASlowLink) {
  for (const char* links : {"nic_bandwidth: 2 Gbit/s",
                            "nic_bandwidth: 2 Gbit/s, links: [{from: 0, to: 1, bandwidth: 100 Mbit/s}]"}) {
    SCOPED_TRACE(links);
    const auto setup = setup_for(4, "overlap: none", fmt::format("{{{}, {}}}", links, kLargeModel));
    const RunConfig planned = sim::planned_run(setup).value();
    EXPECT_EQ(planned.synchronization.exact_steps, 0u);
    expect_same_run(setup, planned);
  }
}

// The probes of peers that share an uplink would find up to a third less than their share.
TEST(PredictedPlan, IsThatOfTheEngineInRacks) {
  for (const char* compute : {"200 ms", "360 ms"}) {
    SCOPED_TRACE(compute);
    sim::SimulationSetup setup =
        setup_for(8, "synchronization: {fragments: 1}",
                  fmt::format("{{compute: {}, nic_bandwidth: 10 Gbit/s, racks: [{{peers: 0-3, uplink: 100 "
                              "Mbit/s}}, {{peers: 4-7, uplink: 100 Mbit/s}}]}}",
                              compute));
    setup.run.trainer.task.dimension = 1 << 18;
    setup.keeps_probes = false;
    expect_same_run(setup, sim::planned_run(setup).value());
  }
}

TEST(PredictedPlan, LeavesFragmentsToTheEngine) {
  const auto setup = setup_for(4, "", fmt::format("{{nic_bandwidth: 40 Mbit/s, {}}}", kLargeModel));
  EXPECT_TRUE(sim::planned_run(setup).value().open.fragments);
}

}  // namespace
}  // namespace gossamer::predicted_plan_test
