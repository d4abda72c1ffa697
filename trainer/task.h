// A training task: the model architecture, one peer's training data, a test set and a loss function.
//
// Tasks are deterministic: a given step always uses the same batch.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "base/memory.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// Per-tensor hooks into the forward and backward passes.
class StepObserver {
 public:
  virtual ~StepObserver() = default;
  // Forward pre-hook: called just before model[offset, offset+count) is first read in this step, which is the
  // last opportunity to modify it. Called once per tensor, in layer order.
  virtual void needs(std::size_t /*offset*/, std::size_t /*count*/) {}
  // Backward hook: called when gradient[offset, offset+count) is final. The task does not read this range of
  // the gradient or model again in this step, so both may be modified immediately. Called once per tensor, in
  // reverse layer order. The memory stays valid until the step ends.
  virtual void ready(std::size_t offset, std::size_t count) = 0;
};

// A tensor of a model that the optimizer does not change, and that the peers do not exchange.
struct UntrainedTensor {
  enum class Kind : std::uint8_t {
    buffer,            // each peer has its own, such as BatchNorm's statistics
    temporary_buffer,  // the same, but model files omit it
    frozen,            // a parameter that all peers share, and that nothing may write
  };

  std::string name;
  std::string dtype;  // as in safetensors
  std::vector<std::size_t> shape;
  Kind kind = Kind::buffer;
  std::span<std::byte> bytes;  // in host memory
};

class Task {
 public:
  virtual ~Task() = default;

  virtual std::string_view name() const = 0;
  virtual const Layout& layout() const = 0;

  // Writes the initial parameters for `seed` to host memory.
  virtual void initialize(std::uint64_t seed, std::span<float> model) const = 0;

  // This peer's batch size and number of steps per epoch.
  virtual std::size_t batch_size() const = 0;
  virtual std::uint64_t steps_per_epoch() const = 0;
  // Number of training samples on this peer.
  virtual std::uint64_t samples() const = 0;

  // Returns the mean regularized loss on the batch for `step`, and writes its gradient to `gradient`.
  // `observer` may be null. The vectors must be on the stream's device. After a device error, the loss is NaN
  // and the stream's finish() returns the error.
  virtual double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                                   std::span<float> gradient, StepObserver* observer) = 0;

  // Optional. Announces the arguments of the next loss_and_gradient(), which the task may then compute at any
  // time, together with those of other peers. Both vectors must be left alone until that call.
  virtual void request_gradient(std::span<const float> /*model*/, std::uint64_t /*step*/,
                                std::span<float> /*gradient*/) {}

  // Evaluates the model on this peer's test samples. `max_samples` of them suffice, unless it is 0.
  virtual Evaluation evaluate(Stream& stream, std::span<const float> model,
                              std::uint64_t max_samples = 0) = 0;
  // Optional. Announces the arguments of the next evaluate(), as request_gradient() does.
  virtual void request_evaluation(std::span<const float> /*model*/, std::uint64_t /*max_samples*/) {}
  // Evaluates the result of a run on the test samples of all peers.
  virtual Evaluation evaluate_combined(Stream& stream, std::span<const float> model) {
    return evaluate(stream, model, 0);
  }

  // Why a loss or an evaluation was NaN, if the task could not compute it.
  virtual Result<> status() const { return {}; }

  // The rest of the model, which evaluate() uses too. The views are valid as long as the task.
  virtual std::vector<UntrainedTensor> untrained_tensors() { return {}; }
  // The indices of the F32 buffers among those that the averaged model averages if this is its first peer.
  // See averaged_buffers.h. After a failure, status() has the reason.
  virtual std::vector<std::size_t> averaged_buffers() { return {}; }
};

}  // namespace gossamer
