// Chooses settings by short trainings: as many for each method, judged on a part of the training set that
// these trainings do not see.  The test set stays untouched.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/cells.h"
#include "sweep/trials.h"

namespace gossamer::sweep {

// Cells that get the same choice.
struct TunedGroup {
  struct Candidate {
    Sets sets;
    std::uint64_t steps = 0;  // of its longest trial
    double score = 0;         // of that: mean accuracy of the peers' own models, or minus the loss
    std::string failed;
    std::vector<Trial> trials = {};  // one for each seed, as long as the runs
  };
  std::vector<std::size_t> at;  // the combination that is trained
  std::vector<Tunable> keys;
  std::vector<Candidate> candidates;  // the best first, once they are judged
  std::uint64_t steps_least = 1;      // until all of them have exchanged once, exactly if they ever do
};

class Tuning {
 public:
  // Without anything to tune, the functions do nothing.  `file` outlives it.
  Tuning(const SweepFile& file, const std::vector<Cell>& cells);

  // Chooses if all trials have results from earlier; returns whether that is so.
  Result<bool> known(Trials& trials);
  // After known(): the trials of the first stage; with `halving` later stages have fewer and longer ones.
  std::vector<Trial> first() const { return trials_of(0); }
  // After known(): trains, and chooses.
  Result<> run(Trials& trials);

  // Sentences about methods of which not all combinations are tried; known before the trials.
  std::vector<std::string> untried() const;

  // Gives the cells the settings that were chosen for them.
  void apply(std::vector<Cell>& cells) const;

  // Sentences about optima at the edge of their values, and about methods with fewer trials than others.
  std::vector<std::string> warnings() const;
  // Every candidate, one a row.
  std::string csv() const;

 private:
  std::vector<Trial> trials_of(std::size_t stage) const;
  Result<> make_trials(Trials& trials);
  Trial trial_of(const TunedGroup& group, std::size_t candidate, std::size_t seed, std::size_t stage) const;
  void judge(TunedGroup& group, std::size_t stage, const Trials& trials);
  std::size_t going_on(const TunedGroup& group, std::size_t stage) const;
  std::string words_of(const TunedGroup& group) const;
  std::string method_of(const TunedGroup& group) const;
  const TunedGroup* group_of(const std::vector<std::size_t>& at) const;

  const SweepFile& file_;
  std::size_t budget_ = 0;  // candidates of each group
  std::size_t stages_ = 1;
  std::vector<TunedGroup> groups_;
};

}  // namespace gossamer::sweep
