// Small runs for the tests of the simulator, and the same runs over loopback.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "base/reserved_port.h"
#include "gossip/algorithms.h"
#include "runtime/config/combinations.h"
#include "runtime/config/run_config.h"
#include "tests/simulator/checked_run.h"
#include "trainer/training.h"
#include "transports/loopback.h"

namespace gossamer::testing_support {

// Name generator for suites parameterized by algorithm.
inline std::string name_of_test(const testing::TestParamInfo<Algorithm>& info) {
  std::string name(info.param.name);
  std::ranges::replace(name, '-', '_');
  return name;
}

// A quadratic with a different optimum per peer, so that incorrect mixing changes the result.
inline RunConfig small_run(const std::string& algorithm, const std::string& family, std::size_t peers,
                           std::uint64_t steps = 20) {
  RunConfig run;
  run.name = "small";
  run.algorithm = algorithm;
  run.topology = family_spec(family, peers);
  run.trainer.task = {.kind = "quadratic", .dimension = 12, .condition = 4, .heterogeneity = 1, .noise = 0.1};
  run.trainer.batch_size = 1;
  run.trainer.steps = steps;
  run.trainer.optimizer.learning_rate = 0.1;
  return run;
}

// A seven-layer run with `overlap: layerwise`. Fails if the algorithm does not support it.
inline Result<RunConfig> layerwise_run(const Algorithm& algorithm) {
  const Choice layerwise{"overlap", "layerwise", {{"overlap", "layerwise"}}};
  GOSSAMER_TRY(combine(algorithm, {&layerwise, 1}));
  GOSSAMER_TRY_ASSIGN(RunConfig run, run_of(algorithm, {&layerwise, 1}));
  run.trainer.task = {.kind = "quadratic", .dimension = 20, .tensors = 7, .heterogeneity = 0.5};
  run.trainer.batch_size = 1;
  run.trainer.steps = 12;
  run.trainer.optimizer.learning_rate = 0.05;
  return run;
}

// Trains on threads over loopback and returns the final models.
inline std::vector<std::vector<float>> train_over_loopback(RunConfig run) {
  run.transport.backend = "loopback";
  const std::size_t n = run.topology.peers;
  const auto port = reserve_port();
  EXPECT_TRUE(port);
  const auto hub = std::make_shared<LoopbackHub>();
  std::vector<std::vector<float>> models(n);
  std::vector<std::thread> threads;
  for (PeerId id = 0; id < n; ++id)
    threads.emplace_back([&, id] {
      const SteadyClock clock;
      Log log = Log::silent();
      TrainingSetup setup{
          .task =
              make_task(run.trainer.task, {}, {}, run.trainer.batch_size, id, n, run.seeds.batches).value()};
      TrainingPeer peer(run, std::move(setup), clock, log);
      const auto done =
          peer.run({.rank = id, .rendezvous = "127.0.0.1:" + std::to_string(port->number), .hub = hub},
                   [](SessionOptions options, Layout layout) {
                     return ExchangeSession::join(std::move(options), std::move(layout));
                   });
      EXPECT_TRUE(done) << done.error().message;
      models[id].assign(peer.local_model().begin(), peer.local_model().end());
    });
  for (std::thread& thread : threads) thread.join();
  return models;
}

inline std::string describe(const sim::CheckedOutcome& outcome) {
  std::string text;
  if (outcome.error) text += outcome.error->message + "\n";
  for (const sim::Violation& violation : outcome.violations)
    text += violation.checker + " at peer " + std::to_string(violation.peer) + ", round " +
            std::to_string(violation.round) + ": " + violation.what + "\n";
  return text;
}

inline sim::CheckedOutcome must_simulate(const sim::SimulationSetup& setup,
                                         sim::Checks checks = sim::Checks::on) {
  auto outcome = sim::simulate(setup, checks);
  EXPECT_TRUE(outcome) << outcome.error().message;
  return outcome ? std::move(*outcome) : sim::CheckedOutcome{};
}

inline double mean_steps(const sim::CheckedOutcome& outcome) {
  double sum = 0;
  for (const sim::PeerOutcome& peer : outcome.peers) sum += static_cast<double>(peer.steps);
  return sum / static_cast<double>(outcome.peers.size());
}

// All faults that the transport repairs.
inline sim::FaultPlan recoverable_faults() {
  return {.loss = 0.05,
          .duplicate = 0.1,
          .reorder = 0.2,
          .reorder_delay = std::chrono::milliseconds(5),
          .reject = 0.05};
}

}  // namespace gossamer::testing_support
