// The task `pytorch`: a user's model, loss function and data, which stay in the Python package.
//
// The weights, the optimizer and the exchange are those of the built-in trainer, on TorchModel::gpu or in
// host memory. PyTorch only computes gradients and evaluations. One call of it serves all peers of this
// process that have announced their arguments with Task::request_gradient() or Task::request_evaluation().
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "kernels/cuda/cuda.h"
#include "trainer/task.h"
#include "trainer/torch_data.h"

namespace gossamer {

// A GPU on which all peers of a simulation work in the order of PyTorch's stream.
struct SharedGpu {
  int index = 0;
  CudaStreamOptions options;
  std::unique_ptr<DeviceStream> stream;  // for the work that belongs to no peer

  Result<std::unique_ptr<DeviceStream>> make_stream() const { return make_cuda_stream(index, options); }
};

// One peer's forward and backward pass.
struct GradientRequest {
  std::span<const float> model;
  std::span<std::byte> buffers;     // the forward pass updates them
  std::vector<std::uint32_t> rows;  // the batch, as indices into the user's training set
  std::uint64_t seed = 0;           // differs between all peers and batches
  std::span<float> gradient;        // result
  double loss = 0;                  // result
};

struct EvaluationRequest {
  std::span<const float> model;
  std::span<const std::byte> buffers;
  TestRows samples;
  std::uint64_t seed = 0;
  Evaluation result;
};

// What the trainer knows of the user's task, and the calls into PyTorch. python/bind_task.cc implements them.
class TorchModel {
 public:
  struct UntrainedValues {
    std::string name;
    std::string dtype;  // as in safetensors
    std::vector<std::size_t> shape;
    UntrainedTensor::Kind kind = UntrainedTensor::Kind::buffer;
    std::vector<std::byte> bytes;      // the initial value of a buffer
    std::span<std::byte> frozen = {};  // the value of a frozen parameter, which stays in its owner's memory
  };

  virtual ~TorchModel() = default;

  // Both set the results of all `requests`, which have the same number of samples.
  virtual Result<> compute_gradients(std::span<GradientRequest* const> requests) = 0;
  virtual Result<> evaluate(std::span<EvaluationRequest* const> requests) = 0;
  // See Task::averaged_buffers(). These `buffers` are in host memory.
  virtual Result<std::vector<std::size_t>> averaged_buffers(std::span<const std::byte> buffers) = 0;

  // Null unless there is a `gpu`.
  DeviceStream* device() const { return gpu ? gpu->stream.get() : nullptr; }

  // If set, it holds the models, buffers and gradients of all requests.
  std::optional<SharedGpu> gpu;
  Layout layout;               // the trainable parameters
  std::vector<float> weights;  // their initial values
  // The `buffers` of a request are the bytes of these tensors in this order, without the frozen parameters.
  // Those of type F32 must come first, and the frozen parameters last.
  std::vector<UntrainedValues> untrained;
  TorchSamples samples;
};

// The state that the tasks of all peers in one process share.
class TorchPeers {
 public:
  // Calls its argument, and returns the result.
  using Caller = std::function<Result<>(const std::function<Result<>()>&)>;

  // `model` must outlive this object. All calls of its methods go through `caller`, if that is set.
  TorchPeers(TorchModel& model, Caller caller) : model_(model), caller_(std::move(caller)) {}

  TorchModel& model() const { return model_; }
  // The first failure of the model, which is not called again. All later results are NaN.
  const Result<>& status() const { return status_; }

  // `request` must stay valid until complete() or withdraw().
  void post(GradientRequest& request) { pending_.push_back(&request); }
  void withdraw(const GradientRequest& request) { std::erase(pending_, &request); }
  // Computes all pending gradients, in one call for each batch size.
  void complete_all();
  // The same if `request` is still pending. Otherwise it only reads, and so is thread-safe.
  void complete(const GradientRequest& request);

  // The same for evaluations.
  void post(EvaluationRequest& request) { pending_evaluations_.push_back(&request); }
  void withdraw(const EvaluationRequest& request) { std::erase(pending_evaluations_, &request); }
  void complete_evaluations();

  // Calls that method of the model.
  std::vector<std::size_t> averaged_buffers(std::span<const std::byte> buffers);

 private:
  void call(const std::function<Result<>()>& work);

  TorchModel& model_;
  Caller caller_;
  std::vector<GradientRequest*> pending_;
  std::vector<EvaluationRequest*> pending_evaluations_;
  Result<> status_;
};

// Creates the task of one peer. It does not support a StepObserver. Unless the algorithm `mixes_models`, the
// result of a run has the first peer's buffers, as under DDP.
std::unique_ptr<Task> make_torch_task(std::shared_ptr<TorchPeers> peers,
                                      std::shared_ptr<const TorchData> data, PeerId peer, bool mixes_models);

}  // namespace gossamer
