#include "gossip/update/parameter_groups.h"

#include <algorithm>
#include <utility>

#include "gossip/update/fragment_rule.h"

namespace gossamer {
namespace {

std::optional<MomentumSplit> split_of(const ParameterGroup& group, std::uint32_t fragments) {
  if (!group.accepts_split) return std::nullopt;
  return split_momentum(fragments, group.momentum, group.normalizes_momentum);
}

bool can_change(const ParameterGroup& group, std::size_t tensor) {
  return group.lr != 0. && std::ranges::count(group.frozen, tensor) == 0;
}

}  // namespace

std::size_t ParameterTensor::size() const {
  std::size_t elements = 1;
  for (const std::size_t extent : shape) elements *= extent;
  return elements;
}

ParameterTable::ParameterTable(std::vector<ParameterTensor> tensors, const ProcessShare& share)
    : tensors_(std::move(tensors)), share_(share) {
  std::size_t model_size = 0;
  std::vector<std::vector<std::size_t>> shapes;
  for (const ParameterTensor& tensor : tensors_) {
    model_size += tensor.full_size;
    shapes.push_back(tensor.shape);
  }
  columns_ = damped_columns(shapes);
  for (const ParameterTensor& tensor : tensors_) {
    sample_positions_.push_back(
        choose_sample(tensor.size(), tensors_.size(), model_size, share.rank, share.processes));
  }
}

std::vector<const ParameterGroup*> ParameterTable::groups_by_tensor(
    std::span<const ParameterGroup> groups) const {
  std::vector<const ParameterGroup*> result(tensors_.size());
  for (const ParameterGroup& group : groups) {
    if (!group.persistent) continue;
    for (const std::uint32_t index : group.tensors) result.at(index) = &group;
  }
  return result;
}

bool ParameterTable::has_effect_on(std::span<const ParameterGroup> groups) const {
  const bool damps = std::ranges::any_of(columns_, [](std::size_t columns) { return columns > 0; });
  const bool scales = std::ranges::any_of(groups, &ParameterGroup::adaptive);
  for (const ParameterGroup* const group : groups_by_tensor(groups)) {
    if (group && (group->momentum > 0 || damps || scales)) return true;
  }
  return false;
}

std::vector<MomentumRange> ParameterTable::momentum_ranges(std::span<const ParameterGroup> groups,
                                                           std::uint32_t fragments) const {
  const std::vector<const ParameterGroup*> by_tensor = groups_by_tensor(groups);
  std::vector<MomentumRange> ranges;
  for (std::size_t index = 0; index < tensors_.size(); ++index) {
    if (!by_tensor[index]) continue;
    const ParameterTensor& tensor = tensors_[index];
    const std::size_t begin = std::max(tensor.offset, share_.slice_offset);
    const std::size_t end = std::min(tensor.offset + tensor.size(), share_.slice_offset + share_.slice_size);
    if (begin >= end) continue;
    MomentumRange range{begin - share_.slice_offset, end - begin, by_tensor[index]->momentum};
    const auto split = split_of(*by_tensor[index], fragments);
    if (split && can_change(*by_tensor[index], index)) {
      range.momentum = static_cast<float>(split->lookahead);
      range.outer = static_cast<float>(split->outer);
    }
    ranges.push_back(range);
  }
  return ranges;
}

std::vector<TensorUpdate> ParameterTable::tensor_updates(std::span<const ParameterGroup> groups,
                                                         std::span<const ScaledUpdate> scaled,
                                                         std::uint32_t fragments) const {
  // The optimizer has applied the mean multiplier of its tensors. These factors give each tensor its own.
  std::vector<float> residuals(tensors_.size(), 1);
  for (const ScaledUpdate& update : scaled) {
    for (std::size_t i = 0; i < update.multipliers.residuals.size(); ++i)
      residuals.at(update.tensors.at(i)) = static_cast<float>(update.multipliers.residuals[i]);
  }

  std::vector<TensorUpdate> updates;
  for (const ParameterGroup& group : groups) {
    if (!group.persistent) continue;
    for (const std::uint32_t index : group.tensors) {
      const ParameterTensor& tensor = tensors_.at(index);
      TensorUpdate update{.offset = tensor.offset,
                          .count = tensor.size(),
                          .momentum = group.momentum,
                          .nesterov = group.nesterov};
      const auto split = split_of(group, fragments);
      if (split) {
        update.momentum = static_cast<float>(split->inner);
        update.nesterov = false;
      }
      // The updates of Lion and Muon have the same size in all directions, so none overshoots.
      if (!group.normalizes_momentum) update.columns = columns_[index];
      // An unknown decay would be scaled along with the update.
      if (group.decay) {
        update.scale = residuals[index];
        if (split) update.scale *= static_cast<float>(split->update_scale);
        update.decay = *group.decay;
      }
      updates.push_back(update);
    }
  }
  return slice_updates(updates, share_.slice_offset, share_.slice_size);
}

}  // namespace gossamer
