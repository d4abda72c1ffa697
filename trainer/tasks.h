// The built-in tasks.
//
// docs/reference/configuration.md describes every option and the data that each task needs.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/config/trainer_options.h"
#include "trainer/data.h"
#include "trainer/task.h"

namespace gossamer {

class DeviceStream;

// Whether the model and the data are a user's (trainer/torch_task.h).
inline bool is_pytorch(const TaskOptions& options) { return options.kind == "pytorch"; }
// The error for such a task outside of the Python package.
Failure missing_torch_model();

// Creates the task for one peer. It cannot create the task `pytorch`, for which there is a TaskFactory.
//
// `shard` holds the distinct indices of the peer's samples in *data.train (trainer/partition.h). `data` and
// `shard` are ignored unless needs_data(). If the shard is smaller than batch_size, every batch is the whole
// shard. `peer` and `seed` determine the batch order. If `device` is set, it must outlive the task; the
// dataset is copied to it, and models and gradients must be in its memory.
// Errors: invalid_argument for invalid options or data; unsupported if the task cannot run on the device.
Result<std::unique_ptr<Task>> make_task(const TaskOptions& options, const Split& data,
                                        std::vector<std::uint32_t> shard, std::size_t batch_size, PeerId peer,
                                        std::size_t peers, std::uint64_t seed,
                                        DeviceStream* device = nullptr);

// A synthetic task with a known optimum. evaluate() returns the suboptimality f(x) - f*, where f is the
// average of all peers' objectives.
class QuadraticTask : public Task {
 public:
  // Minimizer of the global objective.
  virtual std::span<const float> optimum() const = 0;
  // Minimizer of this peer's local objective, c_i.
  virtual std::span<const float> local_optimum() const = 0;
  // Returns another peer's task of the same problem. Unlike make_quadratic(), it does not draw the optima of
  // all peers.
  virtual std::unique_ptr<QuadraticTask> for_peer(PeerId peer) const = 0;
};

Result<std::unique_ptr<QuadraticTask>> make_quadratic(const TaskOptions& options, std::size_t batch_size,
                                                      PeerId peer, std::size_t peers, std::uint64_t seed);

}  // namespace gossamer
