// The built-in tasks.
//
// docs/tasks-and-data.md describes every option and the data that each task needs.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "trainer/data.h"
#include "trainer/task.h"

namespace gossamer {

class DeviceStream;

struct TaskOptions {
  // quadratic  f_i(x) = 1/2 (x - c_i)^T A (x - c_i): synthetic, with a known optimum
  // linear     least squares on a regression set
  // logistic   logistic regression: one row of weights for two classes, one per class for more
  // mlp        dense layers with ReLU, softmax cross-entropy
  std::string kind = "mlp";

  std::vector<std::size_t> hidden = {128, 64};  // mlp: widths of the hidden layers

  std::size_t dimension = 100;  // quadratic: length of x
  std::size_t tensors = 1;      // quadratic: number of roughly equal tensors that x is split into
  double condition = 10;        // quadratic: A's eigenvalues are log-spaced in [1/condition, 1]
  double heterogeneity = 1;     // quadratic: standard deviation of c_i between peers; 0 for IID data
  double noise = 0;             // quadratic: standard deviation of one sample's gradient, per coordinate
};

// Validates the options that do not depend on the data.
Result<> validate(const TaskOptions& options);

// Returns whether the task requires a dataset.
bool needs_data(const TaskOptions& options);

// Creates the task for one peer.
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
};

Result<std::unique_ptr<QuadraticTask>> make_quadratic(const TaskOptions& options, std::size_t batch_size,
                                                      PeerId peer, std::size_t peers, std::uint64_t seed);

}  // namespace gossamer
