// Binds what a config makes of a task's samples: the peers' shards, batches, test samples and learning rates.
#include <numeric>

#include "python/binding.h"
#include "python/task_config.h"
#include "trainer/loop_rules.h"
#include "trainer/torch_data.h"
#include "trainer/training.h"

namespace gossamer {
namespace {

// `labels` is empty, or numbers the classes from 0. `sizes` is empty, or has the samples of each peer.
std::shared_ptr<const Dataset> describe_samples(std::string name, std::size_t samples,
                                                std::vector<std::int32_t> labels,
                                                const std::vector<std::size_t>& sizes) {
  Dataset data;
  data.name = std::move(name);
  data.samples = samples;
  data.classes = labels.empty() ? 0 : static_cast<std::uint32_t>(std::ranges::max(labels)) + 1;
  data.labels = std::move(labels);
  data.rows.resize(samples);
  std::iota(data.rows.begin(), data.rows.end(), 0U);
  for (std::uint32_t peer = 0; peer < sizes.size(); ++peer)
    data.owners.insert(data.owners.end(), sizes[peer], peer);
  return std::make_shared<const Dataset>(std::move(data));
}

struct TaskPlan {
  TrainerOptions trainer;
  TorchData data;
  RunLength length;
  std::vector<Batches> batches;  // by rank
};

Result<TaskPlan> plan_task(const TaskConfig& config, const TorchSamples& samples) {
  const std::size_t peers = config.run.topology.peers;
  GOSSAMER_TRY_ASSIGN(TorchData data, TorchData::create(config.run, samples, peers));
  const RunLength length = run_length(config.run.trainer, peers, data.sets().train->samples, 0);
  TaskPlan plan{config.run.trainer, std::move(data), length, {}};
  for (PeerId peer = 0; peer < peers; ++peer) plan.batches.push_back(plan.data.batches(peer));
  return plan;
}

std::pair<nb::bytearray, std::vector<std::uint64_t>> batches_of(TaskPlan& plan,
                                                                const std::vector<PeerId>& peers,
                                                                std::uint64_t index) {
  std::vector<std::int64_t> rows;
  std::vector<std::uint64_t> seeds;
  for (const PeerId peer : peers) {
    const std::span<const std::uint32_t> batch = plan.batches.at(peer).at(index);
    rows.insert(rows.end(), batch.begin(), batch.end());
    seeds.push_back(plan.data.batch_seed(peer, index));
  }
  return {nb::bytearray(rows.data(), rows.size() * sizeof(std::int64_t)), std::move(seeds)};
}

void bind_task_samples(nb::module_& module) {
  using Sizes = std::vector<std::size_t>;
  nb::class_<TorchSamples>(module, "TorchSamples", "See trainer/torch_data.h.")
      .def_static(
          "create",
          [](std::size_t train_samples, std::vector<std::int32_t> labels, const Sizes& train_sizes,
             std::size_t test_samples, const Sizes& test_sizes, bool has_metrics) {
            return TorchSamples{
                {describe_samples("the task's training set", train_samples, std::move(labels), train_sizes),
                 describe_samples("the task's test set", test_samples, {}, test_sizes)},
                has_metrics};
          },
          "train_samples"_a, "labels"_a, "train_sizes"_a, "test_samples"_a, "test_sizes"_a, "has_metrics"_a,
          "``labels`` is empty, or numbers the classes of the training samples from 0. The sizes are empty, "
          "or say how many consecutive samples belong to each peer.");
  nb::class_<TestRows>(module, "TestRows", "See trainer/torch_data.h.")
      .def_ro("are_held_out", &TestRows::are_held_out)
      .def_ro("count", &TestRows::count)
      .def_prop_ro("rows", [](const TestRows& self) {
        const std::vector<std::int64_t> rows(self.rows.begin(), self.rows.end());
        return nb::bytearray(rows.data(), rows.size() * sizeof(std::int64_t));
      });
}

}  // namespace

void bind_task_plan(nb::module_& module) {
  bind_task_samples(module);
  using Plan = TaskPlan;
  nb::class_<Plan>(module, "TaskPlan", "The samples and learning rates that the built-in trainer would use.")
      .def_static(
          "create",
          [](const TaskConfig& config, const TorchSamples& samples) {
            return value_or_raise(plan_task(config, samples));
          },
          "config"_a, "samples"_a)
      .def_prop_ro("steps", [](const Plan& self) { return self.length.steps; })
      .def_prop_ro("steps_per_epoch", [](const Plan& self) { return self.length.steps_per_epoch; })
      .def_prop_ro("batches_per_step",
                   [](const Plan& self) { return self.trainer.gradient_accumulation_steps; })
      .def(
          "learning_rate",
          [](const Plan& self, std::uint64_t step) {
            return learning_rate_at(self.trainer.schedule, self.trainer.optimizer.learning_rate,
                                    self.length.epoch_at(step), self.length.epochs, self.length.epoch_at(1));
          },
          "step"_a)
      .def(
          "shard", [](const Plan& self, PeerId peer) { return self.data.shard(peer); }, "peer"_a)
      .def(
          "batch_size", [](const Plan& self, PeerId peer) { return self.batches.at(peer).batch_size(); },
          "peer"_a)
      .def("batches", &batches_of, "peers"_a, "index"_a,
           "Returns the int64 rows of these peers' batches, one after the other, and a seed for each.")
      .def(
          "test_rows",
          [](const Plan& self, PeerId peer, bool is_final) {
            return self.data.test_rows(peer, is_final ? 0 : live_samples(self.batches.size()));
          },
          "peer"_a, "is_final"_a)
      .def("all_test_rows", [](const Plan& self) { return self.data.all_test_rows(); })
      .def(
          "test_seed", [](const Plan& self, PeerId peer) { return self.data.test_seed(peer); }, "peer"_a);
}

}  // namespace gossamer
