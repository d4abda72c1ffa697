// Sums the statistics of the update rule for all peers at once, in place of their SampleExchange.
//
// It follows the stages and the lag of an AsyncAllReduce (runtime/coordination/statistics/routes.h), so each
// peer gets bitwise the same sums. A task uses all parameters in every step, so there are no usage samples to
// compare.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "gossip/update/update_statistics.h"
#include "runtime/coordination/statistics/routes.h"
#include "simulator/lockstep/peer_threads.h"

namespace gossamer::sim {

class LockstepStatistics {
 public:
  // What the statistics of one step cost a peer on average.
  struct Traffic {
    std::uint64_t bytes = 0;
    std::optional<std::uint64_t> age = {};  // of the latest sum that the step needs, in steps
    bool precedes_exchange = false;         // the step needs it before its exchange
  };

  // `peers` are by rank. All arguments must outlive this object.
  LockstepStatistics(const SynchronizationOptions& schedule, std::vector<UpdateStatistics*> peers,
                     PeerThreads& threads);

  // Call once all peers have made the update of `step`, which counts from 1. `spike_bytes` are what all
  // peers together have received to measure their spikes.
  Result<Traffic> exchange(std::uint64_t step, std::uint64_t spike_bytes);

 private:
  using Select = Reducible& (*)(UpdateStatistics&);

  Result<> update_multipliers(std::uint64_t step, Traffic& traffic);
  Result<> reduce(Select select, Reducible::Add add, std::uint64_t step, Traffic& traffic);
  Result<> complete_oldest(Select select, Reducible::Add add);

  const SynchronizationOptions& schedule_;
  const std::vector<UpdateStatistics*> peers_;
  PeerThreads& threads_;
  const std::vector<StageRoute> stages_;
};

}  // namespace gossamer::sim
