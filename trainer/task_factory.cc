#include "trainer/task_factory.h"

#include <fmt/format.h>

#include <utility>

#include "base/check.h"
#include "base/input_limits.h"
#include "base/text.h"
#include "trainer/partition.h"

namespace gossamer {
namespace {

Result<Split> data_of_run(const RunConfig& run, const TaskFactory::Inputs& inputs) {
  const DataOptions& options = run.trainer.data;
  if (!is_pytorch(run.trainer.task)) {
    if (inputs.data.train) return inputs.data;
    return load_data(options, run.seeds.split);
  }
  if (!inputs.torch) return missing_torch_model();
  const Split& given = inputs.torch->model().data;
  if (options.validation_fraction > 0)
    return split(*given.train, options.validation_fraction, run.seeds.split);
  return given;
}

// Counts only what every algorithm needs, so that it never refuses a run that would fit.
Result<> check_task_memory(const RunConfig& run, const Split& data, std::size_t peers) {
  const TaskOptions& task = run.trainer.task;
  if (!run.check_memory || is_pytorch(task) || run.trainer.device != "cpu") return {};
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
  GOSSAMER_TRY_ASSIGN(factory.data_, data_of_run(run, inputs));
  GOSSAMER_TRY(check_task_memory(run, factory.data_, inputs.peers_in_process));
  GOSSAMER_TRY_ASSIGN(factory.shards_,
                      partition(*factory.data_.train, run.trainer.partition, peers, run.seeds.partition));
  factory.torch_ = std::move(inputs.torch);
  return factory;
}

Result<std::unique_ptr<Task>> TaskFactory::make(PeerId peer, DeviceStream* device) const {
  GOSSAMER_CHECK(!device || !(quadratic_ || torch_), "trainer.device does not apply to this task");
  if (quadratic_) return quadratic_->for_peer(peer);
  if (is_pytorch(options_)) return make_torch_task(torch_, data_, shards_.at(peer), batch_size_, peer, seed_);
  return make_task(options_, data_, shards_.at(peer), batch_size_, peer, shards_.size(), seed_, device);
}

}  // namespace gossamer
