#include "gossip/fragment_schedule.h"

#include <algorithm>
#include <span>

namespace gossamer {
namespace {

// Returns the changes that have taken effect in `round`.
std::span<const FragmentChange> changes_until(const FragmentHistory* history, Round round) {
  if (!history) return {};
  const std::vector<FragmentChange>& all = history->changes;
  return {all.begin(), std::ranges::upper_bound(all, round, {}, &FragmentChange::round)};
}

}  // namespace

std::uint32_t FragmentSchedule::final_count() const {
  if (!history || history->changes.empty()) return count;
  return history->changes.back().count;
}

std::uint32_t FragmentSchedule::count_in(Round round) const {
  if (const auto changes = changes_until(history.get(), round); !changes.empty()) return changes.back().count;
  if (!gradual) return count;
  std::uint32_t fragments = count >= 8 ? 2 : 1;
  for (Round doublings = round / kRoundsPerDoubling; doublings > 0 && fragments < count; --doublings)
    fragments *= 2;
  return fragments;
}

Round FragmentSchedule::sweep_of(Round round) const {
  Round sweeps = 0;
  const std::span<const FragmentChange> changes = changes_until(history.get(), round);
  for (auto change = changes.rbegin(); change != changes.rend(); ++change) {
    sweeps += (round - change->round) / change->count;
    round = change->round;
  }
  const FragmentSchedule ramp{.count = count, .gradual = gradual};
  const std::uint32_t current = ramp.count_in(round);
  for (std::uint32_t earlier = ramp.count_in(0); earlier < current; earlier *= 2) {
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
