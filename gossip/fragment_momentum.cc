#include "gossip/fragment_momentum.h"

#include <algorithm>

#include "gossip/vector_io.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {

std::vector<MomentumRange> cover_with_ranges(std::span<const MomentumRange> ranges, std::size_t offset,
                                             std::size_t count) {
  const std::size_t end = offset + count;
  std::vector<MomentumRange> cover;
  std::size_t covered = offset;
  const auto extend_to = [&](std::size_t position, MomentumRange values) {
    position = std::min(position, end);
    if (position <= covered) return;
    if (cover.empty() || cover.back().momentum != values.momentum || cover.back().outer != values.outer) {
      values.offset = covered;
      cover.push_back(values);
    }
    cover.back().count = position - cover.back().offset;
    covered = position;
  };
  for (const MomentumRange& range : ranges) {
    extend_to(range.offset, {});
    extend_to(range.offset + range.count, range);
  }
  extend_to(end, {});
  return cover;
}

void FragmentMomentum::add_update(VectorView update) {
  update_view(stream_, 1, update, displacement_.span());
}

void FragmentMomentum::add_correction(std::size_t offset, VectorView correction) {
  update_view(stream_, 1, correction, displacement_.span().subspan(offset, correction.size()));
  mixed_[offset] = correction.size();
}

void FragmentMomentum::step(VectorView model, std::span<const MomentumRange> ranges, std::uint64_t rounding) {
  for (const auto& [offset, size] : mixed_) {
    for (const MomentumRange& range : cover_with_ranges(ranges, offset, size)) {
      // The mixed weights are the new anchor, so this step is also the new displacement.
      const std::span<float> displacement = displacement_.span().subspan(range.offset, range.count);
      if (range.outer == 0) {
        clear(stream_, displacement);
        continue;
      }
      scale(stream_, range.outer, displacement);
      update_view(stream_, 1, displacement, model.subspan(range.offset, range.count),
                  rounding + range.offset);
    }
  }
  mixed_.clear();
  if (std::ranges::any_of(ranges, [](const MomentumRange& range) { return range.outer > 0; }))
    started_ = true;
}

void FragmentMomentum::save(Writer& to) const {
  to.put<std::uint8_t>(started_);
  if (!started_) return;
  write_array(&stream_, displacement_.span(), to);
  to.put<std::uint64_t>(mixed_.size());
  for (const auto& [offset, size] : mixed_) {
    to.put<std::uint64_t>(offset);
    to.put<std::uint64_t>(size);
  }
}

void FragmentMomentum::load(Reader& from) {
  mixed_.clear();
  started_ = from.get<std::uint8_t>() != 0;
  if (!started_) return clear(stream_, displacement_.span());
  read_array(&stream_, from, displacement_.span());
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    const auto offset = from.get<std::uint64_t>();
    const auto size = from.get<std::uint64_t>();
    if (offset > displacement_.size() || size > displacement_.size() - offset) return from.fail();
    mixed_[offset] = size;
  }
}

}  // namespace gossamer
