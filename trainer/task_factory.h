// Creates the tasks of a run's peers. What they have in common, such as the data and its partition, is
// prepared only once, so that a simulation starts in a time that is linear in the peers.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "runtime/config/run_config.h"
#include "trainer/tasks.h"
#include "trainer/torch_task.h"

namespace gossamer {

class TaskFactory {
 public:
  struct Inputs {
    Split data = {};                         // optional preloaded result of load_data()
    std::shared_ptr<TorchPeers> torch = {};  // required by the task `pytorch`
    std::size_t peers_in_process = 1;
  };

  // Errors: those of load_data(), partition() and TorchData::create(); invalid_argument if a PyTorch task has
  // no model; unsupported if the peers of this process cannot fit into its memory.
  static Result<TaskFactory> create(const RunConfig& run, std::size_t peers, Inputs inputs);

  // See make_task() for `device` and the errors. The task may outlive this object.
  Result<std::unique_ptr<Task>> make(PeerId peer, DeviceStream* device = nullptr) const;

  // Both sets are null for a task without data.
  const Split& data() const { return data_; }

 private:
  TaskFactory() = default;

  TaskOptions options_;
  std::size_t batch_size_ = 0;
  std::uint64_t seed_ = 0;
  bool mixes_models_ = true;
  Split data_;
  std::vector<std::vector<std::uint32_t>> shards_;  // by rank
  std::shared_ptr<TorchPeers> torch_;
  std::shared_ptr<const TorchData> torch_data_;
  std::shared_ptr<const QuadraticTask> quadratic_;  // that of peer 0
};

}  // namespace gossamer
