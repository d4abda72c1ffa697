// The cells of a sweep: each combination of the grid's values, once for each seed.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "runtime/config/run_config.h"
#include "sweep/sweep_file.h"

namespace gossamer::sweep {

struct Cell {
  std::vector<std::size_t> at;  // the variant of each axis
  std::uint64_t seed = 0;
  RunConfig run;          // every setting
  std::string rejected;  // why these settings do not fit together; else empty
  std::string tuned;    // what was chosen for it, for people
  // If a value of one axis wins over that of another: "method RelaySGD has its own topology".
  std::string own = {};
};

// Cells of one combination are neighbours, and ascend by seed.  Errors: the base or a value cannot be read,
// or every cell is refused.
Result<std::vector<Cell>> make_cells(const SweepFile& file);

// The run of one combination.  `more` lies over its own settings.  Errors: settings that do not fit together.
Result<RunConfig> make_run(const SweepFile& file, const std::vector<std::size_t>& at, std::uint64_t seed,
                         const Sets& more = {});

// Replaces "{peers}" by the value that the cell has on the axis `peers`.
std::string filled(std::string text, const SweepFile& file, const std::vector<std::size_t>& at);

// "method D-PSGD, alpha 0.1"
std::string words_for(const SweepFile& file, const std::vector<std::size_t>& at);

}  // namespace gossamer::sweep
