#include "trainer/task_factory.h"

#include <fmt/format.h>

#include <utility>

#include "base/check.h"
#include "base/input_limits.h"
#include "base/text.h"
#include "gossip/algorithms.h"
#include "trainer/partition.h"

namespace gossamer {
namespace {

// Counts only what every algorithm needs, so that it never refuses a run that would fit.
Result<> check_task_memory(const RunConfig& run, const Split& data, std::size_t peers) {
  const TaskOptions& task = run.trainer.task;
  if (!run.check_memory || run.trainer.device != "cpu") return {};
  double parameters = 0;
  double per_peer = 2 * sizeof(float);  // bytes per parameter: the model and its gradient
  double shared = 0;
  if (needs_data(task)) {
    auto inputs = static_cast<double>(data.train->features);
    if (task.kind == "mlp")
      for (const std::size_t width : task.hidden)
        parameters += std::exchange(inputs, static_cast<double>(width)) * static_cast<double>(width);
    parameters += inputs * (data.train->classes > 2 ? static_cast<double>(data.train->classes) : 1);
    per_peer += sizeof(float);  // the transposed weights
  } else {
    parameters = static_cast<double>(task.dimension);
    per_peer += 2 * sizeof(double) + sizeof(float);  // see quadratic.cc
    shared = 3 * sizeof(double) + sizeof(float);
  }
  return check_memory_need(
      parameters * (shared + per_peer * static_cast<double>(peers)),
      fmt::format("training {} of {} parameters", peers == 1 ? "a model" : fmt::format("{} models", peers),
                  format_count(parameters)),
      peers == 1 ? "use a smaller model" : "use a smaller model or fewer peers");
}

}  // namespace

Result<TaskFactory> TaskFactory::create(const RunConfig& run, std::size_t peers, Inputs inputs) {
  TaskFactory factory;
  factory.options_ = run.trainer.task;
  factory.batch_size_ = run.trainer.batch_size;
  factory.seed_ = run.seeds.batches;
  if (!needs_data(factory.options_)) {
    GOSSAMER_TRY(check_task_memory(run, {}, inputs.peers_in_process));
    GOSSAMER_TRY_ASSIGN(factory.quadratic_,
                        make_quadratic(factory.options_, factory.batch_size_, 0, peers, factory.seed_));
    return factory;
  }
  if (is_pytorch(factory.options_)) {
    if (!inputs.torch) return missing_torch_model();
    GOSSAMER_TRY_ASSIGN(TorchData data, TorchData::create(run, inputs.torch->model().samples, peers));
    factory.data_ = data.sets();
    factory.torch_data_ = std::make_shared<const TorchData>(std::move(data));
    factory.torch_ = std::move(inputs.torch);
    factory.mixes_models_ = find_algorithm(run.algorithm)->exchanges == Exchanges::model;
    return factory;
  }
  factory.data_ = inputs.data;
  if (!factory.data_.train) {
    GOSSAMER_TRY_ASSIGN(factory.data_, load_data(run.trainer.data, run.seeds.split));
  }
  GOSSAMER_TRY(check_task_memory(run, factory.data_, inputs.peers_in_process));
  GOSSAMER_TRY_ASSIGN(factory.shards_,
                      partition(*factory.data_.train, run.trainer.partition, peers, run.seeds.partition));
  return factory;
}

Result<std::unique_ptr<Task>> TaskFactory::make(PeerId peer, DeviceStream* device) const {
  GOSSAMER_CHECK(!device || !(quadratic_ || torch_), "trainer.device does not apply to this task");
  if (quadratic_) return quadratic_->for_peer(peer);
  if (torch_) return make_torch_task(torch_, torch_data_, peer, mixes_models_);
  return make_task(options_, data_, shards_.at(peer), batch_size_, peer, shards_.size(), seed_, device);
}

}  // namespace gossamer
