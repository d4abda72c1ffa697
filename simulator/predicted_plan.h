// Predicts the plan (runtime/plan/plan.h) that a run without faults makes on a modelled network.
//
// On the engine, the production Planner probes the links and times the steps. Lockstep and the design of
// graphs send no probes, so they take the rates of the links from the model. The engine corrects its probes
// with the same rates, so that a run has one plan however it is simulated.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/plan/plan.h"
#include "simulator/network_options.h"
#include "simulator/simulation.h"

namespace gossamer::sim {

class PlanPredictor {
 public:
  // REQUIRES: validate() accepts `network` for these peers, and it outlives this object.
  PlanPredictor(const NetworkOptions& network, std::size_t peers);

  // Returns the plan at the end of the exact start. `seed` draws the times of the steps, as in a
  // SimulationSetup. Errors: those of estimate_costs(). REQUIRES: `run` has as many peers.
  Result<ExchangePlan> predict(const RunConfig& run, const Layout& model, std::uint64_t seed) const;

  // Gives `link` its predicted rates, if a run without faults would probe it.
  void correct(ProbedLink& link) const;

 private:
  Result<Measurements> measure_links(const RunConfig& run, const Layout& model) const;

  const NetworkOptions& network_;
  std::vector<ProbedLink> first_links_;  // what every run probes
  std::vector<ProbedLink> all_links_;    // and what one does that has found a slow link among those
};

// Whether nothing but the rates of the links decides what their probes should find.
bool has_predictable_probes(const SimulationSetup& setup);

// Returns `setup.run` with the predicted choices, and with none left open. If the number of fragments would
// follow the run, which only the engine can do, returns `setup.run` as it is, with `open.fragments`.
// Errors: those of validate(), TaskFactory::create() and PlanPredictor::predict().
Result<RunConfig> planned_run(const SimulationSetup& setup);

}  // namespace gossamer::sim
