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

  double l2 = 0;  // linear, logistic, mlp: adds l2/2 * |weights|^2 to the training loss; not for biases

  std::vector<std::size_t> hidden = {128, 64};  // mlp: widths of the hidden layers

  // linear, logistic, mlp: where training begins.
  // he     mlp: normal weights of variance 2 / inputs (He et al. 2015), biases 0; the others, convex: 0
  // torch  uniform in +-1 / sqrt(inputs), weights and biases: torch.nn.Linear's default
  std::string init = "he";

  std::size_t dimension = 100;  // quadratic: length of x
  std::size_t tensors = 1;      // quadratic: number of tensors, of about equal size, that form x
  double condition = 10;        // quadratic: A's eigenvalues run from 1/condition to 1, evenly in log scale
  double heterogeneity = 1;     // quadratic: standard deviation of c_i between peers; 0: all are equal
  double noise = 0;             // quadratic: standard deviation of one sample's gradient, per coordinate
  std::uint64_t steps_per_epoch = 100;  // quadratic: steps that count as an epoch
};

// Checks the range of the options; needs no data.
Result<> validate(const TaskOptions& options);

// Whether this kind of task reads a data set.
bool needs_data(const TaskOptions& options);

// Makes the task of one peer.
//
// `shard` holds the indices of the peer's samples in *data.train (trainer/partition.h), each once. If
// needs_data() is false, `data` and `shard` are ignored. If the shard is smaller than batch_size, every batch
// is the whole shard. `peer` and `seed` decide the order of the batches. With a `device`, which outlives the
// task, models and gradients lie in its memory, and so do copies of the data. Errors: unsupported if the
// device cannot compute the task.
Result<std::unique_ptr<Task>> make_task(const TaskOptions& options, const Split& data,
                                        std::vector<std::uint32_t> shard, std::size_t batch_size, PeerId peer,
                                        std::size_t peers, std::uint64_t seed,
                                        DeviceStream* device = nullptr);

// The quadratic task, whose optimum is known. evaluate() gives the average function minus its minimum, so 0
// is perfect.
class QuadraticTask : public Task {
 public:
  // argmin of the average of all peers' functions.
  virtual std::span<const float> optimum() const = 0;
  // argmin of this peer's own function, c_i.
  virtual std::span<const float> local_optimum() const = 0;
};

Result<std::unique_ptr<QuadraticTask>> make_quadratic(const TaskOptions& options, std::size_t batch_size,
                                                      PeerId peer, std::size_t peers, std::uint64_t seed);

}  // namespace gossamer
