// How a PipelinedAllReduce divides a vector. pipelined_all_reduce.h explains the terms.
#pragma once

#include <algorithm>
#include <cstddef>
#include <utility>

namespace gossamer {

// Each slice costs a GPU a launch and an event, so slices are as large as the payloads of the largest models.
inline constexpr std::size_t kSliceBytesMax = std::size_t{8} << 20;

struct RingSlices {
  // `slice_max` bounds the units of a slice, and `window` is that of the channels.
  static RingSlices plan(std::size_t units, std::size_t members, std::size_t blocks, std::size_t slice_max,
                         std::size_t window) {
    RingSlices ring{.units = units, .members = members, .blocks = blocks};
    const std::size_t stripes = blocks * divide_up(ring.largest_segment(), slice_max);
    // A slice moves on after half a round trip, whereas its credit takes a whole one. A little more than half
    // a window of stripes at a time therefore fills the window, and more would only occupy send buffers.
    const std::size_t groups = divide_up(stripes, std::max<std::size_t>(2, window * 9 / 16));
    ring.depth = groups == 0 ? 1 : divide_up(stripes, groups);
    ring.stripes = groups * ring.depth;
    return ring;
  }

  std::size_t largest_segment() const { return divide_up(units, blocks * members); }

  // The begin and the end, in units, of the slice of `stripe` that the member at `position` sends in `phase`.
  std::pair<std::size_t, std::size_t> slice(std::size_t stripe, std::size_t position,
                                            std::size_t phase) const {
    const std::size_t block = ((stripe + 1) * blocks - 1) / stripes;
    const std::size_t first_stripe = stripes * block / blocks;
    const std::size_t stripes_in_block = stripes * (block + 1) / blocks - first_stripe;
    const std::size_t stripe_in_block = stripe - first_stripe;

    // The segment alone determines the order of summation, which thus does not depend on the payload size.
    const std::size_t segments = blocks * members;
    const std::size_t segment = block * members + (position + 2 * members - phase) % members;
    const std::size_t segment_begin = units * segment / segments;
    const std::size_t segment_size = units * (segment + 1) / segments - segment_begin;
    return {segment_begin + segment_size * stripe_in_block / stripes_in_block,
            segment_begin + segment_size * (stripe_in_block + 1) / stripes_in_block};
  }

  static std::size_t divide_up(std::size_t a, std::size_t b) {
    return (a + b - 1) / std::max<std::size_t>(b, 1);
  }

  std::size_t units = 0;
  std::size_t members = 0;
  std::size_t blocks = 1;
  std::size_t stripes = 0;
  std::size_t depth = 1;  // the stripes that circle the ring at a time
};

// Returns an upper bound on the units of a slice in a tree, if a unit has `unit_size` elements. The levels of
// the tree work at the same time only if there are more slices than levels.
inline std::size_t largest_tree_slice(std::size_t units, std::size_t unit_size, std::size_t slice_max) {
  constexpr std::size_t kSlices = 64;
  constexpr std::size_t kSliceMin = 8192;
  return std::min(slice_max, std::max(kSliceMin / unit_size, units / kSlices));
}

}  // namespace gossamer
