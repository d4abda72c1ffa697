// Expands a sweep's grid into cells: one per combination of axis values and seed.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/result.h"
#include "runtime/config/run_config.h"
#include "sweep/sweep_file.h"

namespace gossamer::sweep {

struct Cell {
  std::vector<std::size_t> at;  // variant index for each axis
  std::uint64_t seed = 0;
  RunConfig run;         // fully resolved config
  std::string rejected;  // validation error if the settings are incompatible, otherwise empty
  std::string tuned;     // tuned values, human-readable
  // Set if one axis overrides another, for example "method RelaySGD has its own topology".
  std::string override_note = {};
};

// Returns all cells. The cells of a combination are contiguous and sorted by seed. Fails if the base config
// or an axis value is invalid, or if every cell is rejected.
Result<std::vector<Cell>> make_cells(const SweepFile& file);

// Builds the config of one combination. `more` takes precedence over the grid. Fails if the settings are
// incompatible.
Result<RunConfig> make_run(const SweepFile& file, const std::vector<std::size_t>& at, std::uint64_t seed,
                           const Overrides& more = {});

// Replaces placeholders such as "{peers}" with the cell's value on that axis.
std::string expand_placeholders(std::string text, const SweepFile& file, const std::vector<std::size_t>& at);

// Returns a label such as "method D-PSGD, alpha 0.1".
std::string combination_label(const SweepFile& file, const std::vector<std::size_t>& at);

}  // namespace gossamer::sweep
