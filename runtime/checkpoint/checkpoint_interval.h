// The time between two automatic checkpoints.
//
// A parallel file system buffers little, so training stalls for most of a large write. Unless the user has
// set the interval, it is therefore at least kTrainingPerStall times the stall. The peers save at the same
// time and wait for each other, so the slowest one counts. Each tells the others about its last stall if that
// matters, so that all have the same interval. It decides only when to save, and so changes no weights.
//
// This class does no I/O. CheckpointCoordinator measures the stalls and carries the messages.
#pragma once

#include <functional>
#include <map>

#include "base/clock.h"
#include "base/ids.h"
#include "runtime/config/run_config.h"

namespace gossamer {

class CheckpointInterval {
 public:
  // Saving then takes less than 2 % of the time.
  static constexpr int kTrainingPerStall = 50;

  explicit CheckpointInterval(const CheckpointOptions& options)
      : least_(options.every), grows_(options.automatic && options.enabled()) {}

  // Counts from the end of a checkpoint. Zero if checkpoints are not saved by time.
  Duration get() const;

  // Replaces the last stall of `peer`. Returns whether the other peers need to know of it.
  bool record(PeerId peer, Duration stall);
  // Forgets the stalls of the peers that have left.
  void keep_only(const std::function<bool(PeerId)>& is_member);

 private:
  Duration least_;
  bool grows_;
  std::map<PeerId, Duration> stalls_;  // only those that need more than `least_`
};

}  // namespace gossamer
