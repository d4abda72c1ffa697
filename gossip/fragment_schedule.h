// Decides which part of the vector each round exchanges.
//
// As in Streaming DiLoCo, the vector is divided into contiguous *fragments* of equal size, which take turns.
// A *sweep* is a sequence of rounds that exchanges each fragment once. The schedule depends only on the
// number of the round and on the history of changes, so all peers that know that history agree on it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/ids.h"

namespace gossamer {

// Sets the number of fragments from a given round on. It also ends the ramp of a gradual schedule.
struct FragmentChange {
  // The values are part of the protocol.
  enum class Cause : std::uint8_t { waiting = 0, spare_time = 1, distance = 2, replay = 3 };

  Round round = 0;          // the first of a block
  std::uint32_t count = 1;  // a power of two
  Cause cause = Cause::waiting;

  friend bool operator==(const FragmentChange&, const FragmentChange&) = default;
};

// The fragments of a run that may change their number.
struct FragmentHistory {
  std::uint32_t initial = 1;                 // FragmentSchedule::count
  std::uint32_t limit = 1;                   // the chunks are cut for this many
  std::vector<FragmentChange> changes = {};  // in the order of their rounds
};

struct FragmentSchedule {
  // The number of fragments is constant within each *block* of this many rounds.
  static constexpr Round kRoundsPerDoubling = 16;
  // A gradual schedule must complete whole sweeps between its doublings.
  static constexpr std::uint32_t kMaxGradualCount = kRoundsPerDoubling;

  std::uint32_t count = 1;
  // Start with one fragment, and double their number until it is `count`, because the models move apart
  // fastest early in training. A link that needs eight or more is so slow that the schedule starts with two,
  // which saves more than half of the time until then.
  // REQUIRES: `count` is a power of two up to kMaxGradualCount.
  bool gradual = false;
  // Optional. Its owner may append changes for rounds that have not been prepared, while it excludes all
  // other users of the schedule. REQUIRES: !shares_snapshots().
  std::shared_ptr<const FragmentHistory> history = {};

  // The first round of the block after that of `round`.
  static Round block_after(Round round) { return (round / kRoundsPerDoubling + 1) * kRoundsPerDoubling; }
  // The number that stays after the ramp and the changes so far.
  std::uint32_t final_count() const;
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
