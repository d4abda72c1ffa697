#include "gossip/fragment_schedule.h"

namespace gossamer {

std::uint32_t FragmentSchedule::count_in(Round round) const {
  if (!gradual) return count;
  std::uint32_t fragments = count >= 8 ? 2 : 1;
  for (Round doublings = round / kRoundsPerDoubling; doublings > 0 && fragments < count; --doublings)
    fragments *= 2;
  return fragments;
}

Round FragmentSchedule::sweep_of(Round round) const {
  const std::uint32_t current = count_in(round);
  Round sweeps = 0;
  for (std::uint32_t earlier = count_in(0); earlier < current; earlier *= 2) {
    sweeps += kRoundsPerDoubling / earlier;
    round -= kRoundsPerDoubling;
  }
  return sweeps + round / current;
}

bool FragmentSchedule::shares_snapshots() const { return count > 1 && !gradual; }

bool FragmentSchedule::includes(Round round, std::size_t offset, std::size_t size) const {
  const std::uint32_t fragments = count_in(round);
  return fragments == 1 || offset * fragments / size == round % fragments;
}

}  // namespace gossamer
