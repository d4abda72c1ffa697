#include "runtime/state/consensus_observer.h"

#include <span>
#include <utility>

#include "runtime/monitoring/metrics/sketch_distance.h"

namespace gossamer {

void ConsensusObserver::update(PeerId peer, std::uint64_t steps, std::vector<double> sketch, bool excluded) {
  History& history = peers_[peer];
  history.excluded = excluded;
  history.sketches[steps] = std::move(sketch);
  // A peer that has restarted may have fewer steps than before.
  std::erase_if(history.sketches, [steps](const auto& entry) {
    return entry.first > steps || entry.first + messages::kMaxLeadSteps <= steps;
  });
}

messages::Observation ConsensusObserver::observe(PeerId peer) {
  const std::uint64_t steps = peers_.at(peer).sketches.rbegin()->first;
  std::vector<std::span<const double>> current;
  std::vector<std::span<const double>> of_step;
  for (const auto& [other, history] : peers_) {
    if (history.excluded || (other != peer && !is_present_(other))) continue;
    current.emplace_back(history.sketches.rbegin()->second);
    if (const auto found = history.sketches.find(steps); found != history.sketches.end())
      of_step.emplace_back(found->second);
  }
  const bool keep_pace = of_step.size() == current.size();
  return {.number = ++observations_, .distance = distance_of_sketches(keep_pace ? of_step : current)};
}

}  // namespace gossamer
