// One real process of the built-in trainer: loads its task, and trains it with the other peers.
#pragma once

#include <atomic>
#include <functional>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/result.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/run_config.h"

namespace gossamer {

class DirectoryLock;
class TorchModel;

// The inputs of one process of the built-in trainer.
struct PeerProcess {
  LaunchInfo launch;  // counts processes, not node groups
  RunConfig run;      // topology.peers * local_world_size == launch.peers
  std::string out;    // an existing directory; if empty, rank 0 chooses it
  std::function<Result<>(const DirectoryLock&)> prepare_out;  // see TrainingSetup
  std::function<Result<std::string>()> choose_out;
  bool resume = false;
  LogLevel log = LogLevel::info;
  const std::atomic<bool>* stop = nullptr;  // set when a stop is requested
  bool status_line = true;                  // rank 0 prints progress to stdout
  std::atomic<bool>* saved = nullptr;  // the peer sets it if it has committed a checkpoint for an early exit
  TorchModel* torch = nullptr;         // for the task `pytorch`
};

// The launcher must have started as many peers as the config has. An elastic run may start with fewer, and
// keeps the other ranks for peers that join later.
Result<> match_peer_count(PeerProcess& process);

// Runs the built-in trainer. On success, the metrics aggregator has written the results. Errors include
// peer_gone and timed_out (both name the peers), diverged and interrupted.
Result<> run_peer(const PeerProcess& process);

// Returns the visible GPUs for `trainer.device: cuda`. Fails if there are none.
Result<std::vector<CudaDevice>> training_gpus();

}  // namespace gossamer
