// Loss functions, and helpers of the tasks that learn from data. Internal to trainer/.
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

// Sums over the rows of a batch.
struct BatchLoss {
  double loss = 0;
  std::uint64_t right = 0;  // rows with the right class
};

// `scores` has rows x outputs elements, row-major. If `slope` is not null, it receives scale * d loss / d
// score; it may be the memory of `scores`.

// Softmax cross-entropy.
BatchLoss softmax_loss(std::size_t rows, std::size_t classes, const float* scores, const std::int32_t* labels,
                       float scale, float* grad);
// Logistic loss of one score per row: positive scores mean label 1, negative ones label 0.
BatchLoss logistic_loss(std::size_t rows, const float* scores, const std::int32_t* labels, float scale,
                        float* grad);
// Half the squared error of one score per row; `right` stays 0.
BatchLoss squared_loss(std::size_t rows, const float* scores, const float* targets, float scale,
                       float* grad);

// l2/2 * |weights|^2.
double penalty(double l2, std::span<const float> weights);

// The arguments of make_task(), already checked.
struct TaskArguments {
  TaskOptions options;
  Split data;
  std::vector<std::uint32_t> shard;
  std::size_t batch_size;
  PeerId peer;
  std::uint64_t seed;
};

// linear, logistic, mlp; on the CPU and on the GPU of `stream`
std::unique_ptr<Task> make_network(TaskArguments parts);
Result<std::unique_ptr<Task>> make_network(TaskArguments parts, DeviceStream& stream);

}  // namespace gossamer
