// Turns cells into trials, and times them on each cell's network.
//
// The result of synchronous training does not depend on the network. Such a run is therefore trained once,
// and timed on each network by a short simulation that does almost no computation.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "base/result.h"
#include "sweep/cells.h"
#include "sweep/sweep_file.h"
#include "sweep/trial_runner.h"

namespace gossamer::sweep {

struct CellTrial {
  Trial trial;
  std::optional<Trial> timing;  // short trial that measures step times; if unset, `trial` provides them
};

// Returns a trial for each accepted cell. Runs the timing trials needed to convert byte and time budgets into
// steps and, if `times` is true, also those needed only to report times.
Result<std::vector<CellTrial>> prepare_trials(const SweepFile& file, const std::vector<Cell>& cells,
                                              TrialRunner& trials, bool times);

// Returns the trial's result with the times of the cell's network. REQUIRES: the cell's trials have run.
TrialResult cell_result(const CellTrial& cell, const TrialRunner& trials);

}  // namespace gossamer::sweep
