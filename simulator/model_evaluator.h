// Evaluates the models of all peers of a simulation, and their average, without disturbing the training.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/memory.h"
#include "kernels/buffer.h"
#include "simulator/simulation.h"
#include "trainer/task.h"

namespace gossamer::sim {

// A peer's mean training loss since the previous point of the curve.
class RecentLoss {
 public:
  void add(double loss) {
    if (std::exchange(is_complete_, false)) *this = {};
    sum_ += loss;
    ++steps_;
  }
  // The mean remains until the next add(), which begins a new one.
  void end_interval() { is_complete_ = true; }

  bool empty() const { return steps_ == 0; }
  double mean() const { return empty() ? 0 : sum_ / static_cast<double>(steps_); }

 private:
  double sum_ = 0;
  std::uint64_t steps_ = 0;
  bool is_complete_ = false;
};

// One peer's model at some moment.
struct PeerModel {
  std::span<const float> weights;
  Task* task = nullptr;    // has its buffers
  double loss = 0;         // see RecentLoss
  double loss_weight = 1;  // of that loss in a mean over the peers
};

// The result of a run.
struct CombinedModel {
  std::vector<float> weights;
  Buffer<float> beside_peers;  // the same weights, in the memory of the peers' models
  Evaluation evaluation;
  double consensus_distance = 0;  // the root mean square distance of the peers' models from their mean
};

class ModelEvaluator {
 public:
  // `task` is one that no peer uses. Only a PyTorch task has buffers, and can evaluate in the middle of a
  // step, so with `torch` each peer's task tests its model. The models are then on its GPU, if it has one.
  ModelEvaluator(std::unique_ptr<Task> task, const TorchModel* torch)
      : task_(std::move(task)), has_buffers_(torch != nullptr), device_(torch ? torch->device() : nullptr) {}

  // Has the buffers of the last combined model.
  Task& task() const { return *task_; }

  // Returns a copy of a peer's weights, in the same memory.
  Buffer<float> keep(std::span<const float> weights);
  // `max_samples` is as in Task::evaluate().
  Evaluation evaluate_local(const PeerModel& peer, std::uint64_t max_samples);
  // Evaluates the average of the models, or `server` if there is one. REQUIRES: `peers` is not empty.
  CombinedModel combine(std::span<const PeerModel> peers, const std::optional<PeerModel>& server = {});
  double distance(const CombinedModel& combined, std::span<const float> model);
  // Sets the losses, the evaluations and the consensus distance of `point`, whose step is set.
  void evaluate_point(std::span<const PeerModel> peers, CurvePoint& point);

 private:
  Stream& stream() { return device_ ? *device_ : host_; }
  std::vector<double> mean_weights(std::span<const PeerModel> peers);
  void assign(CombinedModel& result, std::vector<float> weights);
  void average_buffers(std::span<const PeerModel> peers);

  std::unique_ptr<Task> task_;
  const bool has_buffers_;
  Stream* const device_;
  Stream host_;
};

}  // namespace gossamer::sim
