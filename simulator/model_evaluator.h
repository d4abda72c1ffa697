// Evaluates the models of all peers of a simulation, and their average, without disturbing the training.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/memory.h"
#include "simulator/simulation.h"
#include "trainer/data.h"
#include "trainer/task.h"

namespace gossamer::sim {

// One peer's model, as it is now.
struct PeerModel {
  std::span<const float> weights;
  Task* task = nullptr;    // has its buffers
  double loss = 0;         // of its last step
  double loss_weight = 1;  // of that loss in a mean over the peers
};

// The result of a run.
struct CombinedModel {
  std::vector<float> weights;
  Evaluation evaluation;
  double consensus_distance = 0;  // the root mean square distance of the peers' models from their mean

  double distance_from(std::span<const float> model) const;
};

class ModelEvaluator {
 public:
  // `task` is one that no peer uses, and `data` must outlive this object. Only a PyTorch task has buffers,
  // and can evaluate in the middle of a step, so `has_buffers` lets each peer's task test its model.
  ModelEvaluator(std::unique_ptr<Task> task, const Split& data, bool has_buffers)
      : task_(std::move(task)), data_(data), has_buffers_(has_buffers) {}

  // Has the buffers of the last combined model.
  Task& task() const { return *task_; }

  // `max_samples` is as in Task::evaluate().
  Evaluation evaluate_local(const PeerModel& peer, std::uint64_t max_samples);
  // Evaluates the average of the models, or `server` if there is one. REQUIRES: `peers` is not empty.
  CombinedModel combine(std::span<const PeerModel> peers, const std::optional<PeerModel>& server = {});
  // Sets the losses, the evaluations and the consensus distance of `point`, whose step is set.
  void evaluate_point(std::span<const PeerModel> peers, CurvePoint& point);

 private:
  void average_buffers(std::span<const PeerModel> peers);

  std::unique_ptr<Task> task_;
  const Split& data_;
  const bool has_buffers_;
  Stream stream_;
};

}  // namespace gossamer::sim
