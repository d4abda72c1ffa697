// Measures the consensus distance of asynchronous peers that share one process, as in a simulation.
//
// Such peers write their records at different times, and training moves all models in between, so the
// sketches in the records overstate the distance. Here, each peer leaves a sketch after every step, and the
// distance is that of one moment. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <vector>

#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

class ConsensusObserver {
 public:
  // `is_present` says whether a peer that has left a sketch is still a member of the run.
  explicit ConsensusObserver(std::function<bool(PeerId)> is_present) : is_present_(std::move(is_present)) {}

  // Takes the sketch of a peer's model after `steps` of its own steps. It replaces one of the same step.
  void update(PeerId peer, std::uint64_t steps, std::vector<double> sketch, bool excluded);

  // Returns the distance of the current models. If all peers have taken the steps of `peer`, and none has
  // taken kMaxLeadSteps more, it is that of the models of that step, as in a synchronous run.
  // REQUIRES: update() has been called for `peer`.
  messages::Observation observe(PeerId peer);

 private:
  struct History {
    std::map<std::uint64_t, std::vector<double>> sketches;  // of the last kMaxLeadSteps steps
    bool excluded = false;
  };

  const std::function<bool(PeerId)> is_present_;
  std::map<PeerId, History> peers_;
  std::uint64_t observations_ = 0;
};

}  // namespace gossamer
