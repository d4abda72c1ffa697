#include "trainer/task_factory.h"

#include <utility>

#include "base/check.h"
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

}  // namespace

Result<TaskFactory> TaskFactory::create(const RunConfig& run, std::size_t peers, Inputs inputs) {
  TaskFactory factory;
  factory.options_ = run.trainer.task;
  factory.batch_size_ = run.trainer.batch_size;
  factory.seed_ = run.seeds.batches;
  if (!needs_data(factory.options_)) {
    GOSSAMER_TRY_ASSIGN(factory.quadratic_,
                        make_quadratic(factory.options_, factory.batch_size_, 0, peers, factory.seed_));
    return factory;
  }
  GOSSAMER_TRY_ASSIGN(factory.data_, data_of_run(run, inputs));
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
