#include "trainer/tasks.h"

#include <fmt/format.h>
#include <cmath>

#include "base/check.h"
#include "trainer/losses.h"

namespace gossamer {
namespace {

Failure invalid_task(std::string message) { return fail(Errc::invalid_argument, std::move(message)); }

// Checks that the dataset is compatible with the task.
Result<> check_data(const TaskOptions& options, const Split& data) {
  if (!data.train || !data.test)
    return invalid_task(
        fmt::format("task {} requires a dataset; set data.format and the data files", options.kind));
  const Dataset &train = *data.train, &test = *data.test;
  if (train.features != test.features || train.classes != test.classes)
    return invalid_task(
        fmt::format("{} and {} do not have the same features and classes", train.name, test.name));
  if (train.samples == 0 || test.samples == 0)
    return invalid_task(fmt::format("{} has no samples", train.name));
  if (options.kind == "linear" && train.classes != 0)
    return invalid_task(
        fmt::format("task linear is a regression task, but {} has class labels; set data.regression: true, "
                    "or use logistic or mlp",
                    train.name));
  if (options.kind != "linear" && train.classes == 0)
    return invalid_task(
        fmt::format("task {} is a classification task, but {} has regression targets; use linear, or set "
                    "data.regression: false",
                    options.kind, train.name));
  return {};
}

}  // namespace

Failure missing_torch_model() {
  return invalid_task(
      "trainer.task: pytorch has no model outside of Python; pass a gossamer.Task to gossamer.simulate(), "
      "launch() or sweep()");
}

Result<std::unique_ptr<Task>> make_task(const TaskOptions& options, const Split& data,
                                        std::vector<std::uint32_t> shard, std::size_t batch_size, PeerId peer,
                                        std::size_t peers, std::uint64_t seed, DeviceStream* device) {
  GOSSAMER_TRY(validate(options));
  if (is_pytorch(options)) return missing_torch_model();
  if (device && !needs_data(options))
    return fail(Errc::unsupported,
                fmt::format("task {} runs only on the CPU; set trainer.device: cpu", options.kind));
  if (!needs_data(options)) return make_quadratic(options, batch_size, peer, peers, seed);
  if (batch_size == 0) return invalid_task("batch_size is 0; it must be at least 1");
  GOSSAMER_CHECK(peer < peers, "rank out of range");
  GOSSAMER_TRY(check_data(options, data));
  if (shard.empty()) return invalid_task(fmt::format("peer {} has no samples", peer));
  for (const std::uint32_t i : shard) GOSSAMER_CHECK(i < data.train->samples, "sample index out of range");
  TaskArguments arguments{options, data, std::move(shard), batch_size, peer, seed};
  if (device) return make_network(std::move(arguments), *device);
  return make_network(std::move(arguments));
}

}  // namespace gossamer
