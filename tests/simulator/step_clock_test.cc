// Checks the StepClock against times that were worked out by hand, and against the engine's on generated
// networks that have unequal peers or links.
#include "simulator/lockstep/step_clock.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <string>
#include <vector>

#include "simulator/lockstep/lockstep.h"

namespace gossamer::step_clock_test {
namespace {

using namespace std::chrono_literals;
using Settings = std::vector<std::pair<std::string, std::string>>;

// Keeps the times at which peer 0 ends its steps.
struct TwoPeers {
  explicit TwoPeers(const char* yaml, sim::StepClockSetup setup = {})
      : network(sim::parse_network(yaml, "network").value()) {
    setup.peers = 2;
    setup.on_step = [this](PeerId peer, std::uint64_t) {
      if (peer == 0) ends.push_back(clock->costs(peer).elapsed());
    };
    clock = sim::StepClock::create(network, training, std::move(setup));
  }

  const sim::NetworkOptions network;
  const TrainerOptions training = {};
  std::unique_ptr<sim::StepClock> clock;
  std::vector<Duration> ends;
};

std::vector<sim::SentPayload> swaps(std::uint32_t hops) {
  std::vector<sim::SentPayload> payloads;
  for (std::uint32_t hop = 0; hop < hops; ++hop)
    for (const PeerId from : {0, 1})
      payloads.push_back({.from = from, .to = 1 - from, .sent_in = hop, .used_in = hop, .hop = hop});
  return payloads;
}

// Peer 0 sends 1,000 bytes with their header over a link of 1 MB/s, and peer 1 replies in a second phase.
TEST(ClockByHand, AddsComputationTransfersAndLatencies) {
  TwoPeers run("{compute: 10 ms, latency: 3 ms, control: 0 s, bandwidth: 1 MB/s}");
  for (int step = 0; step < 12; ++step) {  // pings precede the first payloads
    run.clock->add_step({{.from = 0, .to = 1, .sent_in = 0, .used_in = 0, .bytes = 936},
                         {.from = 1, .to = 0, .sent_in = 1, .used_in = 1, .bytes = 936}});
  }
  run.clock->add_step({});
  run.clock->finish();

  ASSERT_EQ(run.ends.size(), 13u);
  const Duration acknowledgement = 36us;  // it precedes the reply
  EXPECT_EQ(run.ends[11] - run.ends[10], 10ms + 2 * (1ms + 3ms) + acknowledgement);
  EXPECT_EQ(run.ends[12] - run.ends[11], 10ms);
  EXPECT_EQ(run.clock->costs(0).bytes_sent, 12u * 1036);
  EXPECT_EQ(run.clock->costs(0).computed, 130ms);
}

TEST(ClockByHand, StepWithoutComputationBeginsWithItsExchange) {
  TwoPeers run("{compute: 10 ms, latency: 3 ms, control: 0 s}");
  run.clock->add_step(swaps(1), /*computes=*/false);
  run.clock->add_step({});
  run.clock->finish();

  EXPECT_EQ(run.clock->costs(0).waited, 2 * 3ms);  // for the grant, and for the payload
  EXPECT_EQ(run.clock->costs(0).computed, 10ms);
}

TEST(ClockByHand, DelayedHopsOverlapTheNextStep) {
  for (const auto& [hops, step] : {std::pair(3u, 4ms + 10ms), std::pair(5u, 5 * 4ms)}) {
    TwoPeers run("{compute: 10 ms, latency: 4 ms, control: 0 s}",
                 {.has_background_thread = true, .blocking_hops = 1});
    for (int i = 0; i < 4; ++i) run.clock->add_delayed_step(swaps(hops));
    run.clock->finish();

    EXPECT_EQ(run.ends[2] - run.ends[1], step);
    EXPECT_EQ(run.ends[3] - run.ends[2], step + (hops - 1) * 4ms);  // the last step waits for them
  }
}

TEST(ClockByHand, SumsKeepAPeerFromGettingAhead) {
  TwoPeers run("{compute: 10 ms, control: 1 ms, stragglers: [{peer: 1, factor: 5}]}");
  for (int step = 0; step < 4; ++step) {
    run.clock->add_statistics(/*bytes=*/100, /*age=*/2, /*precedes_exchange=*/false);
    run.clock->add_step({});
  }
  run.clock->finish();

  // Peer 1 starts one latency late, and its values take another.
  EXPECT_EQ(run.ends, (std::vector<Duration>{10ms, 20ms, 1ms + 50ms + 1ms, 1ms + 100ms + 1ms}));
  EXPECT_EQ(run.clock->costs(0).bytes_sent, 400u);
}

template <class T>
T draw(Random& random, const std::vector<T>& choices) {
  return choices[random.below(choices.size())];
}

std::string draw_unequal_network(Random& random, std::size_t peers) {
  const double rate = draw<double>(random, {0.5, 2, 10});
  const std::string nic = fmt::format("nic_bandwidth: {} Mbit/s", rate);
  const double factor = draw<double>(random, {1.5, 3, 10});
  const std::string straggler =
      fmt::format("stragglers: [{{peer: {}, factor: {}}}]", random.below(peers), factor);
  const std::string racks = fmt::format(
      "racks: [{{peers: 0-2, uplink: {0} Mbit/s, latency: 5 ms}}, {{peers: 3-{1}, uplink: {0} Mbit/s}}]",
      2 * rate, peers - 1);
  const std::string links = fmt::format(
      "routed: false, links: [{{from: 0, to: 1, bandwidth: {} Mbit/s}}, {{from: 2, to: 3, latency: 15 ms}}]",
      rate / 2);
  const auto limits = draw<std::vector<std::string>>(
      random, {{nic, straggler}, {nic, racks}, {nic, links}, {racks, straggler}, {links, straggler}});
  const auto latency =
      draw<std::string>(random, {"50 us", "3 ms", "{uniform: [0.8 ms, 1.2 ms]}", "{uniform: [5 ms, 15 ms]}"});
  const auto compute = draw<std::string>(random, {"1 ms", "20 ms", "{lognormal: 5 ms, sigma: 0.3}"});
  return fmt::format("{{latency: {}, compute: {}, {}}}", latency, compute, fmt::join(limits, ", "));
}

struct Method {
  std::string name;
  Settings settings;
  std::vector<std::string> families = {};
  std::vector<std::size_t> peers = {6, 8, 9};
};

std::vector<Method> methods() {
  const std::vector<std::string> fixed = {"ring", "star", "complete", "erdos-renyi"};
  const std::vector<std::string> varying = {"base", "matchings", "one-peer-exponential", "random-matching"};
  const std::pair<std::string, std::string> plain = {"algorithm", "d-psgd"};
  return {{"FixedGraph", {plain}, fixed},
          {"VaryingGraph", {plain}, varying},
          {"LocalSteps", {plain, {"synchronization.local_steps", "3"}}, varying},
          {"Hops", {plain, {"mixing.hops", "2"}}, varying},
          {"AllReduce", {{"algorithm", "all-reduce"}}},
          {"Delayed", {plain, {"overlap", "delayed"}}, varying},
          {"WarmUpOnRing", {plain, {"exact_steps", "25"}}},
          {"WarmUpOnTree",
           {plain, {"exact_steps", "8"}, {"exact_dtype", "bf16"}, {"trainer.steps", "9"}},
           {},
           {33}},
          {"BlockingDefault", {{"overlap", "none"}, {"exact_steps", "2"}}},
          {"DelayedDefault", {{"overlap", "delayed"}, {"exact_steps", "2"}}},
          {"BlockingAndDelayedHops", {plain, {"preset", "tuned"}, {"exact_steps", "2"}}}};
}

class ClockOnUnequalNetworks : public testing::TestWithParam<Method> {};

// $GOSSAMER_LOCKSTEP_CASES sets the number of cases per method.
TEST_P(ClockOnUnequalNetworks, IsNearTheMeanOfTheEngine) {
  constexpr double kTolerance = 0.15;
  constexpr std::uint64_t kSeeds = 4;
  const Method& method = GetParam();
  const char* const requested = std::getenv("GOSSAMER_LOCKSTEP_CASES");
  Random random(1, Purpose::faults, std::ranges::fold_left(method.name, std::uint64_t{0}, std::plus()));
  for (int left = requested ? std::stoi(requested) : 3; left > 0; --left) {
    Overrides overrides{.sets = method.settings,
                        .peers = draw(random, method.peers),
                        .environment = Environment(),
                        .simulated = true};
    if (!method.families.empty())
      overrides.sets.emplace_back("topology.family", draw(random, method.families));
    const std::string network = draw_unequal_network(random, *overrides.peers);
    SCOPED_TRACE(fmt::format("{} peers with {} on {}", *overrides.peers, overrides.sets, network));
    const char* const task = "trainer: {task: quadratic, dimension: 1000, noise: 0, steps: 30}";
    sim::SimulationSetup setup{.run = parse_run_config(task, "generated", overrides).value(),
                               .network = sim::parse_network(network, "network").value()};
    setup.run.open = {};  // so that the engine's planner changes nothing

    double engine = 0;
    double clock = 0;
    for (setup.seed = 1; setup.seed <= (setup.network.random() ? kSeeds : 1); ++setup.seed) {
      const sim::SimulationOutcome expected = sim::simulate(setup).value();
      const sim::SimulationOutcome timed = sim::simulate_in_lockstep(setup).value();
      ASSERT_FALSE(expected.error || timed.error);
      for (PeerId peer = 0; peer < expected.peers.size(); ++peer)
        ASSERT_EQ(timed.peers[peer].bytes_sent, expected.peers[peer].bytes_sent) << "peer " << peer;
      engine += expected.seconds;
      clock += timed.seconds;
    }
    EXPECT_NEAR(clock / engine, 1, kTolerance);
  }
}

// A sender waits for its previous round also if only the latencies differ.
TEST(ClockOnUnequalLatencies, IsNearTheEngine) {
  const Overrides overrides{.sets = {{"algorithm", "d-psgd"}, {"topology.family", "one-peer-exponential"}},
                            .peers = 16,
                            .environment = Environment(),
                            .simulated = true};
  const char* const task = "trainer: {task: quadratic, dimension: 100, noise: 0, steps: 60}";
  const char* const network =
      "{compute: 1 ms, racks: [{peers: 0-2, latency: 5 ms}, {peers: 3-5, latency: 8 ms}]}";
  const sim::SimulationSetup setup{.run = parse_run_config(task, "test", overrides).value(),
                                   .network = sim::parse_network(network, "network").value()};
  EXPECT_NEAR(sim::simulate_in_lockstep(setup).value().seconds / sim::simulate(setup).value().seconds, 1,
              0.05);
}

INSTANTIATE_TEST_SUITE_P(Generated, ClockOnUnequalNetworks, testing::ValuesIn(methods()),
                         [](const testing::TestParamInfo<Method>& info) { return info.param.name; });

}  // namespace
}  // namespace gossamer::step_clock_test
