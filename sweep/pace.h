// What a cell trains, and how fast that goes on its network.
//
// The peers of a bulk run wait for each other, so what they learn does not depend on the network.  Such a run
// is trained once, and a short simulation with hardly any computing times it on each network.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "base/result.h"
#include "sweep/cells.h"
#include "sweep/sweep_file.h"
#include "sweep/trials.h"

namespace gossamer::sweep {

struct CellTrial {
  Trial trial;
  std::optional<Trial> pace;  // a short one that says how long a step takes; none: `trial` does
};

// One for each cell that is not refused.  Runs short trials to learn budgets; if `times` is false,
// then none only for the times.
Result<std::vector<CellTrial>> prepare(const SweepFile& file, const std::vector<Cell>& cells, Trials& trials,
                                       bool times);

// The result of the trial, with the times and bytes of its network.  REQUIRES: all its trials have run.
TrialResult result_of(const CellTrial& cell, const Trials& trials);

}  // namespace gossamer::sweep
