// States the size of a job's checkpoints, and refuses a job for which not even one fits.
//
// A "disk" is whatever holds a process's checkpoint directory. The processes that see the same files there
// share one, and all their files must fit on it. Optimizers create their state in the first step, and the
// algorithm's state is certain only after the exact start, so there are two checks. Both use lower bounds of
// the size, so that they never refuse a job that fits. A job that passes them sends no message.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/ids.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class LifeCycle;
class LocalModel;
class RunConnection;

class CheckpointSpace {
 public:
  // The references must outlive this object.
  CheckpointSpace(WorkerEnv env, const LifeCycle& life, const RunConnection& connection, LocalModel& model)
      : env_(env), life_(life), connection_(connection), model_(model) {}

  // Collective before the first step, unless this process is joining. Call it when a `directory` has been
  // claimed, which may be empty. Finds out how much room its disk has, and who shares it.
  Result<> survey(const std::string& directory, const std::string& job_id);
  // Node-collective. Call it once after each step. `keep` is the number of checkpoints to retain. Errors: io
  // if no checkpoint fits.
  Result<> check(std::uint32_t keep);

 private:
  // The size of one checkpoint, or of a part of it, in bytes.
  struct Size {
    std::uint64_t training = 0;
    std::uint64_t algorithm = 0;

    std::uint64_t total() const { return training + algorithm; }
  };
  struct Sizes {
    Size all;
    Size on_own_disk;
  };
  enum class Stage : std::uint8_t { first_step, exact_start, done };

  Result<Sizes> measure() const;
  void state_size(const Sizes& sizes, std::uint32_t keep);
  Result<> require_room(std::uint64_t needed) const;
  bool is_only_disk() const;
  bool is_first_on_disk() const;

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  LocalModel& model_;

  Stage stage_ = Stage::done;  // what the next check is waiting for
  std::string directory_;
  std::uint64_t own_disk_ = 0;
  std::map<PeerId, std::vector<std::uint64_t>> disks_;  // of each peer's processes, by local rank
  std::optional<std::uint64_t> free_bytes_;             // unless the file system does not say
  std::uint64_t held_bytes_ = 0;                        // of earlier checkpoints, which this job replaces
  std::uint64_t stated_bytes_ = 0;
};

}  // namespace gossamer
