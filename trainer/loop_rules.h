// What every loop over a built-in task does in the same way: TrainingPeer, and the simulator's lockstep.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "base/memory.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/state/state_guard.h"
#include "runtime/storage/safetensors.h"
#include "trainer/optimizer.h"
#include "trainer/task.h"

namespace gossamer {

// The number of test samples on which each peer evaluates during training.
std::uint64_t live_samples(std::size_t peers);

// Whether the record at `epoch` has the test loss and the accuracy, if the previous one was at `last_epoch`.
bool is_evaluation_due(const ReportOptions& report, double epoch, double last_epoch);

// The error for a loss that is not finite.
Failure diverged_loss(std::uint64_t step, double loss);

// Measures the optimizer's moments for a StateGuard. Fails with the stream's error.
Result<std::vector<StateMagnitude>> measure_moments(Stream& stream, Optimizer& optimizer);

// The contents of a model file: `weights`, which are in host memory, and the task's other tensors. The
// arguments must outlive the result.
TensorSource model_file_tensors(Task& task, std::span<const float> weights);

}  // namespace gossamer
