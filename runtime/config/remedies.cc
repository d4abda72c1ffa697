#include "runtime/config/remedies.h"

#include <algorithm>
#include <deque>
#include <utility>

namespace gossamer {
namespace {

// Each trial loads and validates a whole config, so this bounds the time that an error takes.
constexpr int kMaxCombinedTrials = 200;

// Returns the changes of both remedies, or nullopt if `second` would undo or repeat a change of `first`.
std::optional<Remedy> join_remedies(Remedy first, const Remedy& second) {
  for (const KeyChange& change : second) {
    if (std::ranges::count(first, change.key, &KeyChange::key) > 0) return std::nullopt;
    first.push_back(change);
  }
  return first;
}

class RemedySearch {
 public:
  RemedySearch(const RunConfig& run, ConflictFinder find) : run_(run), find_(find) {}

  // Returns the remedy, with the removals that it implies, if the result is valid. If it reveals another
  // conflict, queues its combinations with the remedies of that one.
  std::optional<Remedy> try_remedy(const Remedy& remedy) {
    const Result<ChangedConfig> changed = reload_with_changes(run_, remedy);
    if (!changed) return std::nullopt;

    if (!changed->ineffective_keys.empty()) {
      Remedy removals;
      for (const std::string& key : changed->ineffective_keys) removals.push_back({key, std::nullopt});
      const std::optional<Remedy> extended = join_remedies(remedy, removals);
      if (!extended) return std::nullopt;
      return try_remedy(*extended);
    }

    const std::optional<Conflict> next = find_(changed->run);
    if (!next) return remedy;
    for (const Remedy& further : next->remedies) {
      std::optional<Remedy> combined = join_remedies(remedy, further);
      if (combined) combinations_.push_back(*std::move(combined));
    }
    return std::nullopt;
  }

  // Returns the first queued combination that is valid. The search is breadth-first, to find a short one.
  std::optional<Remedy> try_combinations() {
    for (int trial = 0; trial < kMaxCombinedTrials && !combinations_.empty(); ++trial) {
      const Remedy combination = std::move(combinations_.front());
      combinations_.pop_front();
      if (std::optional<Remedy> accepted = try_remedy(combination)) return accepted;
    }
    return std::nullopt;
  }

 private:
  const RunConfig& run_;
  ConflictFinder find_;
  std::deque<Remedy> combinations_;
};

}  // namespace

std::vector<Remedy> accepted_remedies(const RunConfig& run, const std::vector<Remedy>& candidates,
                                      ConflictFinder find) {
  RemedySearch search(run, find);
  std::vector<Remedy> accepted;
  for (const Remedy& candidate : candidates) {
    if (std::optional<Remedy> remedy = search.try_remedy(candidate)) accepted.push_back(*std::move(remedy));
  }
  if (accepted.empty()) {
    if (std::optional<Remedy> remedy = search.try_combinations()) accepted.push_back(*std::move(remedy));
  }
  return accepted;
}

}  // namespace gossamer
