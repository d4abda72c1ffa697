// Hyperparameter search with an equal number of trials per method. Candidates are scored on a validation
// split of the training set; the test set is never used.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/cells.h"
#include "sweep/trial_runner.h"

namespace gossamer::sweep {

// Cells that share one set of tuned values.
struct TunedGroup {
  struct Candidate {
    Overrides sets;
    std::uint64_t steps = 0;  // length of the candidate's longest trial
    double score = 0;         // mean local accuracy, or negated loss, in that trial
    std::string failed;
    std::vector<Trial> trials = {};  // one full-length trial per seed
  };
  std::vector<std::size_t> at;  // the combination used for tuning
  std::vector<Tunable> keys;
  std::vector<Candidate> candidates;  // sorted best first after scoring
  // Minimum trial length, so that every candidate reaches its first exchange and any first global average.
  std::uint64_t min_steps = 1;
};

class Tuning {
 public:
  // All methods are no-ops if there is nothing to tune. `file` must outlive this object.
  Tuning(const SweepFile& file, const std::vector<Cell>& cells);

  // Drops the groups that `cells` do not need. The remaining groups keep the candidates of the full sweep.
  void restrict_to(const std::vector<Cell>& cells);

  // Selects the best candidates from cached results. Returns false if any result is missing.
  Result<bool> load_cached(TrialRunner& trials);
  // Returns the trials of the first successive-halving stage. REQUIRES: load_cached() was called.
  std::vector<Trial> first_stage() const { return trials_of(0); }
  // Runs the trials and selects the best candidates. REQUIRES: load_cached() was called.
  Result<> run(TrialRunner& trials);

  // Returns a warning for each method whose search space is only sampled. Available before run().
  std::vector<std::string> sampling_warnings() const;

  // Applies the selected values to the cells.
  void apply(std::vector<Cell>& cells) const;

  // Returns warnings about optima on the boundary of the search space, and about methods with fewer trials
  // than others.
  std::vector<std::string> warnings() const;
  // Returns a CSV table with one row per candidate.
  std::string csv() const;

 private:
  std::vector<Trial> trials_of(std::size_t stage) const;
  Result<> make_trials(TrialRunner& trials);
  Trial trial_of(const TunedGroup& group, std::size_t candidate, std::size_t seed, std::size_t stage) const;
  void score_candidates(TunedGroup& group, std::size_t stage, const TrialRunner& trials);
  std::size_t survivor_count(const TunedGroup& group, std::size_t stage) const;
  std::string group_label(const TunedGroup& group) const;
  std::string method_of(const TunedGroup& group) const;
  const TunedGroup* group_of(const std::vector<std::size_t>& at) const;

  const SweepFile& file_;
  std::size_t budget_ = 0;  // candidates per group
  std::size_t stages_ = 1;
  std::vector<TunedGroup> groups_;
};

}  // namespace gossamer::sweep
