// Loss functions and factories for dataset-based tasks. Internal to trainer/.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/ids.h"
#include "kernels/device/stream.h"
#include "trainer/data.h"
#include "trainer/tasks.h"

namespace gossamer {

// Totals over a batch.
struct BatchLoss {
  double loss = 0;
  std::uint64_t correct = 0;  // number of correctly classified samples
};

// In the following functions, `scores` (the logits) has shape [rows, outputs]. If `grad` is not null, it
// receives the gradient with respect to the scores, multiplied by `scale`. It may alias `scores`.

// Softmax cross-entropy.
BatchLoss softmax_loss(std::size_t rows, std::size_t classes, const float* scores, const std::int32_t* labels,
                       float scale, float* grad);
// Binary logistic loss with one score per row. A positive score predicts label 1.
BatchLoss logistic_loss(std::size_t rows, const float* scores, const std::int32_t* labels, float scale,
                        float* grad);
// Half the squared error, with one score per row. `correct` is always 0.
BatchLoss squared_loss(std::size_t rows, const float* scores, const float* targets, float scale, float* grad);

// The validated arguments of make_task().
struct TaskArguments {
  TaskOptions options;
  Split data;
  std::vector<std::uint32_t> shard;
  std::size_t batch_size;
  PeerId peer;
  std::uint64_t seed;
};

// Creates a linear, logistic or mlp task on the CPU, or on the GPU of `stream`.
std::unique_ptr<Task> make_network(TaskArguments arguments);
Result<std::unique_ptr<Task>> make_network(TaskArguments arguments, DeviceStream& stream);

}  // namespace gossamer
