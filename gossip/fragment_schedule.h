// Decides which part of the vector each round exchanges.
//
// As in Streaming DiLoCo, the vector is divided into contiguous *fragments* of equal size, which take turns.
// A *sweep* is a sequence of rounds that exchanges each fragment once. The schedule depends only on the
// number of the round, so all peers agree on it, including those that join or resume.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/ids.h"

namespace gossamer {

struct FragmentSchedule {
  static constexpr Round kRoundsPerDoubling = 16;
  // A gradual schedule must complete whole sweeps between its doublings.
  static constexpr std::uint32_t kMaxGradualCount = kRoundsPerDoubling;

  std::uint32_t count = 1;
  // Start with one fragment, and double their number until it is `count`, because the models move apart
  // fastest early in training. A link that needs eight or more is so slow that the schedule starts with two,
  // which saves more than half of the time until then.
  // REQUIRES: `count` is a power of two up to kMaxGradualCount.
  bool gradual = false;

  // The number of fragments in `round`.
  std::uint32_t count_in(Round round) const;
  // The number of sweeps that are complete before `round`.
  Round sweep_of(Round round) const;
  // Whether the fragments take turns in the snapshot memory of one. Otherwise, it holds the whole vector.
  bool shares_snapshots() const;
  // Whether `round` exchanges the element at `offset` of a vector with `size` elements.
  bool includes(Round round, std::size_t offset, std::size_t size) const;
};

}  // namespace gossamer
