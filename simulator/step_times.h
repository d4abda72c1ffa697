// Draws how long each step of one simulated peer computes.
#pragma once

#include <algorithm>
#include <cstdint>

#include "base/clock.h"
#include "base/ids.h"
#include "base/random.h"
#include "runtime/config/run_config.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

class StepTimes {
 public:
  // The references must outlive this object.
  StepTimes(const NetworkOptions& network, const TrainerOptions& training, PeerId peer, std::uint64_t seed)
      : network_(network), training_(training), peer_(peer), random_(seed, Purpose::link, peer, 0xC0) {
    for (const StragglerOptions& straggler : network.stragglers)
      if (straggler.peer == peer) factor_ = straggler.factor;
  }

  // Returns a positive time for a step that begins `elapsed` after the start of the run, and has `workload`
  // times the nominal number of batches.
  Duration draw(Duration elapsed, double workload = 1) {
    const double slow = training_.straggler.peer == peer_ ? training_.straggler.factor : 1;
    const Duration drawn = std::max(network_.compute.draw(random_), training_.min_step_time);
    const double changed = network_.speed_at(elapsed).compute_factor;
    const double needed = static_cast<double>(drawn.count()) * factor_ * slow * changed * workload;
    return Duration(std::max<std::int64_t>(1, static_cast<std::int64_t>(needed)));
  }

 private:
  const NetworkOptions& network_;
  const TrainerOptions& training_;
  PeerId peer_;
  Random random_;
  double factor_ = 1;  // of a straggler
};

}  // namespace gossamer::sim
