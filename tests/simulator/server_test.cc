// Parameter servers with a straggler, which slows a synchronous server but not an asynchronous one.
#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <vector>

#include "simulator/simulation.h"
#include "tests/simulator/runs.h"
#include "tests/simulator/wrong_mixer.h"

namespace gossamer::server_test {
namespace {

using testing_support::describe;
using testing_support::mean_steps;
using testing_support::must_simulate;
using testing_support::small_run;

sim::CheckedOutcome serve(const char* algorithm, double factor, PeerId slow) {
  sim::SimulationSetup setup{.run = small_run(algorithm, "star", 8, 60)};
  if (std::string(algorithm) == "parameter-server-async")
    setup.run.synchronization.mode = Synchronization::async;
  setup.network.latency = {.base = std::chrono::milliseconds(1)};
  setup.network.compute = {.base = std::chrono::milliseconds(10)};
  setup.network.stragglers = {{.peer = slow, .factor = factor}};
  auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << algorithm << ": " << describe(outcome);
  return outcome;
}

TEST(Servers, AsyncServerToleratesStraggler) {
  EXPECT_GT(serve("parameter-server", 10, 3).peers[1].finished_s, 60 * 0.1)
      << "a synchronous server must be delayed";
  const auto uneven = serve("parameter-server-async", 10, 3);
  EXPECT_LT(uneven.peers[3].steps, 10u);
  EXPECT_NEAR(mean_steps(uneven), 60, 2);
  for (PeerId peer = 0; peer < 8; ++peer) {
    if (peer == 3) continue;
    const auto steps = static_cast<double>(uneven.peers[peer].steps);
    EXPECT_LT(uneven.peers[peer].finished_s, steps * 0.010 + 0.02) << "peer " << peer;
    EXPECT_LT(uneven.peers[peer].wait_s, 0.02) << "peer " << peer;
  }
  EXPECT_LT(uneven.loss, uneven.curve.at(1).loss);
}

// Counts the pushes by other workers between a worker's consecutive pushes.
class Staleness final : public testing_support::ForwardingMixer {
 public:
  Staleness(std::unique_ptr<Mixer> inner, std::map<PeerId, std::vector<std::uint64_t>>* seen)
      : ForwardingMixer(std::move(inner)), staleness_(*seen) {}
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    const PeerId from = arrivals.front().from;
    if (const auto last = answered_.find(from); last != answered_.end())
      staleness_[from].push_back(pushes_ - last->second);
    answered_[from] = ++pushes_;
    return inner_->arrived(stream, info, arrivals);
  }

 private:
  std::map<PeerId, std::vector<std::uint64_t>>& staleness_;
  std::map<PeerId, std::uint64_t> answered_;
  std::uint64_t pushes_ = 0;
};

// The staleness of a push is the number of other pushes during its step: one per other worker at equal
// speeds, and ten times as many for a worker that is ten times slower.
TEST(Servers, StalenessGrowsWithStepTime) {
  sim::SimulationSetup setup{.run = small_run("parameter-server-async", "star", 8, 100)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.network.latency = {.base = std::chrono::microseconds(100)};
  setup.network.compute = {.kind = sim::Delay::Kind::uniform,
                           .base = std::chrono::milliseconds(9),
                           .spread = std::chrono::milliseconds(11)};
  setup.network.stragglers = {{.peer = 3, .factor = 10}};
  std::map<PeerId, std::vector<std::uint64_t>> seen;
  setup.wrap = [&](PeerId peer, std::unique_ptr<Mixer> mixer) -> std::unique_ptr<Mixer> {
    if (peer != 0) return mixer;
    return std::make_unique<Staleness>(std::move(mixer), &seen);
  };
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  for (auto& [worker, pushes] : seen) {
    ASSERT_GE(pushes.size(), 9u) << "worker " << worker;
    // The other workers finish by the straggler's tenth step.
    if (worker == 3) pushes.resize(8);
    std::sort(pushes.begin(), pushes.end());
    const auto median = pushes[pushes.size() / 2];
    if (worker == 3) {
      EXPECT_NEAR(median, 60, 8) << "ten pushes of each of the six others";
    } else {
      EXPECT_NEAR(median, 5, 2) << "worker " << worker
                                << ": about one push from each of the five other fast workers";
      EXPECT_LE(pushes.back(), 20u) << "worker " << worker;
    }
  }
  EXPECT_EQ(seen.size(), 7u);
}

// Only the server holds the global model; workers may fail and rejoin.
TEST(Servers, ServerFailureEndsRun) {
  sim::SimulationSetup setup{.run = small_run("parameter-server-async", "star", 6, 60)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.run.membership.mode = MembershipMode::elastic;
  setup.network.compute = {.base = std::chrono::milliseconds(10)};
  setup.faults.crashes = {
      {.peer = 3, .at = std::chrono::milliseconds(103), .restart_after = std::chrono::milliseconds(50)}};
  const auto without_worker = must_simulate(setup);
  EXPECT_TRUE(without_worker.good()) << describe(without_worker);
  setup.faults.crashes = {{.peer = 0, .at = std::chrono::milliseconds(103)}};
  const auto outcome = must_simulate(setup);
  ASSERT_TRUE(outcome.error);
  EXPECT_EQ(outcome.error->code, Errc::peer_gone);
  EXPECT_NE(outcome.error->message.find("the parameter server (peer 0) was lost"), std::string::npos)
      << outcome.error->message;
  for (PeerId worker = 1; worker < 6; ++worker)
    EXPECT_LT(outcome.peers[worker].finished_s, 0.2) << "must fail without waiting for a timeout";
}

TEST(Servers, ServerFormsTheRunAgainAfterAnOutage) {
  using std::chrono::milliseconds;
  sim::SimulationSetup setup{.run = small_run("parameter-server-async", "star", 6, 60)};
  setup.run.synchronization.mode = Synchronization::async;
  setup.run.membership.mode = MembershipMode::elastic;
  setup.run.timeouts.heartbeat = milliseconds(100);
  setup.network.compute = {.base = milliseconds(10)};
  for (const std::vector<PeerId>& cut_off : {std::vector<PeerId>{0}, {0, 1, 2, 3, 4, 5}}) {
    setup.faults.partitions = {{.from = milliseconds(103),
                                .until = milliseconds(600),
                                .peers = cut_off,
                                .control = true,
                                .isolated = true}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << describe(outcome);
    EXPECT_NEAR(mean_steps(outcome), 60, 2);
    for (const sim::PeerOutcome& peer : outcome.peers) EXPECT_GE(peer.incarnations, 2u);
  }
}

// A slow server replies while it computes.
TEST(Servers, SlowServerDoesNotDelayWorkers) {
  const auto outcome = serve("parameter-server-async", 10, 0);
  EXPECT_NEAR(mean_steps(outcome), 60, 2);
  // The server cannot reply before its first step, and workers block after max_skips.
  for (PeerId peer = 1; peer < 8; ++peer)
    EXPECT_LT(outcome.peers[peer].finished_s,
              0.1 + static_cast<double>(outcome.peers[peer].steps) * 0.010 + 0.02)
        << "peer " << peer;
}

}  // namespace
}  // namespace gossamer::server_test
