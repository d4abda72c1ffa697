// Ends a lockstep run whose training has diverged, with the checks and the messages of a real peer.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/correction_norms.h"
#include "gossip/update/divergence_monitor.h"
#include "runtime/group/data_plane/divergence.h"
#include "runtime/group/data_plane/update_guard.h"
#include "runtime/state/state_guard.h"
#include "trainer/optimizer.h"

namespace gossamer::sim {

// The checks of one peer. All errors are `diverged`. Not thread-safe.
class ModelChecks {
 public:
  struct Setup {
    const Layout& layout;
    Stream& stream;
    std::span<float> model;
    Optimizer& optimizer;
    const CorrectionNorms& corrections;
    const DivergenceMessages& messages;
    double max_growth = 0;  // see ExchangeOptions::max_weight_growth
    bool exchanges_gradients = false;
  };

  // All that `setup` refers to must outlive this object.
  explicit ModelChecks(const Setup& setup);

  // Call before the first step.
  Result<> start();
  // Call after the optimizer has run.
  Result<> check_update();
  // Call after that, if the step mixes the models. `step` includes the current one, here and below.
  Result<> begin_round(std::uint64_t step);
  Result<> end_step(std::uint64_t step);
  // Call after the last step.
  Result<> finish(std::uint64_t step);

  DivergenceMonitor& monitor() { return monitor_; }

 private:
  Result<> check_optimizer(std::uint64_t step);
  DivergenceMonitor::ModelSize measure_model() const;

  const Setup setup_;
  UpdateGuard weights_;
  StateGuard state_;
  DivergenceMonitor monitor_;
  std::optional<std::uint64_t> unjudged_step_;  // of the last round
  std::uint64_t next_sample_step_ = 0;
  double model_norm_ = 0;
};

}  // namespace gossamer::sim
