#include "runtime/checkpoint/checkpoint_interval.h"

#include <algorithm>

namespace gossamer {

Duration CheckpointInterval::get() const {
  Duration interval = least_;
  for (const auto& [peer, stall] : stalls_) interval = std::max(interval, kTrainingPerStall * stall);
  return interval;
}

bool CheckpointInterval::record(PeerId peer, Duration stall) {
  if (!grows_ || kTrainingPerStall * stall <= least_) return stalls_.erase(peer) > 0;
  stalls_[peer] = stall;
  return true;
}

void CheckpointInterval::keep_only(const std::function<bool(PeerId)>& is_member) {
  std::erase_if(stalls_, [&](const auto& entry) { return !is_member(entry.first); });
}

}  // namespace gossamer
