#include "trainer/loop_rules.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/group/data_plane/update_guard.h"

namespace gossamer {

// Many peers have short epochs, and would otherwise spend most of their time on evaluations.
std::uint64_t live_samples(std::size_t peers) {
  constexpr std::uint64_t kOfAllPeers = 64'000, kMin = 64, kMax = 2000;
  return std::clamp<std::uint64_t>(kOfAllPeers / peers, kMin, kMax);
}

bool is_evaluation_due(const ReportOptions& report, double epoch, double last_epoch) {
  const double every = report.evaluate_every_epochs;
  const auto evaluations = [every](double epochs) { return std::floor(epochs / every + 1e-9); };
  return every > 0 && evaluations(epoch) > evaluations(last_epoch);
}

Failure diverged_loss(std::uint64_t step, double loss) {
  return fail(Errc::diverged,
              fmt::format("the loss of step {} is {}; use a smaller trainer.optimizer.learning_rate or a "
                          "smaller mixing.step_size",
                          step, loss));
}

Result<std::vector<StateMagnitude>> measure_moments(Stream& stream, Optimizer& optimizer) {
  std::vector<StateMagnitude> state;
  std::vector<VectorView> moments;
  for (const std::span<float> moment : optimizer.moments()) moments.emplace_back(moment);
  if (moments.empty()) return state;
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, largest_magnitudes(stream, moments));
  for (const float magnitude : magnitudes)
    state.push_back({fmt::format("moment {} of the optimizer", state.size() + 1), magnitude});
  return state;
}

TensorSource model_file_tensors(Task& task, std::span<const float> weights) {
  TensorSource source = tensors_of(weights, task.layout());
  const std::size_t trained = source.tensors.size();
  std::vector<std::span<const std::byte>> untrained;
  for (const UntrainedTensor& tensor : task.untrained_tensors()) {
    if (tensor.kind == UntrainedTensor::Kind::temporary_buffer) continue;
    source.tensors.push_back({tensor.name, tensor.dtype, tensor.shape});
    untrained.push_back(tensor.bytes);
  }
  source.read = [trained, untrained,
                 read = std::move(source.read)](std::size_t index) -> Result<std::span<const std::byte>> {
    if (index >= trained) return untrained[index - trained];
    return read(index);
  };
  return source;
}

}  // namespace gossamer
