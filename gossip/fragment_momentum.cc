#include "gossip/fragment_momentum.h"

#include <algorithm>

#include "gossip/engine_state.pb.h"
#include "gossip/vector_io.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Merges adjacent ranges with the same outer momentum, which saves kernel launches.
void append_range(const MomentumRange& range, std::vector<MomentumRange>& ranges) {
  const bool is_adjacent = !ranges.empty() && ranges.back().offset + ranges.back().count == range.offset;
  if (is_adjacent && ranges.back().outer == range.outer)
    ranges.back().count += range.count;
  else
    ranges.push_back(range);
}

// Returns the outer momenta of `count` elements from `offset` on. Gaps between the sorted `ranges` get 0.
std::vector<MomentumRange> outer_momenta(std::span<const MomentumRange> ranges, std::size_t offset,
                                         std::size_t count) {
  const std::size_t end = offset + count;
  std::vector<MomentumRange> result;
  std::size_t covered = offset;
  const auto extend_to = [&](std::size_t position, float outer) {
    position = std::min(position, end);
    if (position <= covered) return;
    append_range({.offset = covered, .count = position - covered, .outer = outer}, result);
    covered = position;
  };
  const auto is_earlier = [offset](const MomentumRange& range) {
    return range.offset + range.count <= offset;
  };
  for (auto range = std::ranges::partition_point(ranges, is_earlier); range != ranges.end() && covered < end;
       ++range) {
    extend_to(range->offset, 0);
    extend_to(range->offset + range->count, range->outer);
  }
  extend_to(end, 0);
  return result;
}

}  // namespace

std::vector<TensorUpdate> FragmentMomentum::attach(std::span<const TensorUpdate> updates,
                                                   std::span<const MomentumRange> ranges) {
  std::vector<TensorUpdate> parts;
  for (const TensorUpdate& update : updates) {
    for (const MomentumRange& range : outer_momenta(ranges, update.offset, update.count)) {
      for (TensorUpdate part : slice_updates({&update, 1}, range.offset, range.count)) {
        part.offset += range.offset;
        part.outer = range.outer;
        if (range.outer > 0) part.displacement = displacement_.span().data() + part.offset;
        parts.push_back(part);
      }
    }
  }
  return parts;
}

void FragmentMomentum::add_correction(std::size_t offset, VectorView correction) {
  update_view(stream_, 1, correction, displacement_.span().subspan(offset, correction.size()));
  mixed_[offset] = correction.size();
}

void FragmentMomentum::step(VectorView model, std::span<const MomentumRange> ranges, std::uint64_t rounding) {
  for (const auto& [offset, size] : mixed_) {
    for (const MomentumRange& range : outer_momenta(ranges, offset, size)) {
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

void FragmentMomentum::save(const StateWriter& to) const {
  stored::FragmentMomentumState state;
  state.set_started(started_);
  for (const auto& [offset, size] : mixed_) {
    stored::FragmentMomentumState::Range& range = *state.add_mixed();
    range.set_offset(offset);
    range.set_size(size);
  }
  to.message("fragment_momentum", state);
  if (started_) write_tensor(&stream_, to, "displacement", displacement_.span());
}

Result<> FragmentMomentum::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::FragmentMomentumState>("fragment_momentum"));
  mixed_.clear();
  started_ = state.started();
  if (!started_) {
    clear(stream_, displacement_.span());
    return {};
  }
  for (const stored::FragmentMomentumState::Range& range : state.mixed()) {
    if (range.offset() > displacement_.size() || range.size() > displacement_.size() - range.offset())
      return from.invalid("fragment_momentum");
    mixed_[range.offset()] = range.size();
  }
  return read_tensor(&stream_, from, "displacement", displacement_.span());
}

bool FragmentMomentum::is_saved_in(const StateReader& from) { return from.contains("fragment_momentum"); }

}  // namespace gossamer
