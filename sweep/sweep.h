// `gossamer sweep`: runs every cell of a grid, and writes tables of the results.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"

namespace gossamer::sweep {

struct SweepRequest {
  std::string file;
  std::string base;      // run file that the runs start from, instead of the one that the sweep names
  std::string out;       // folder; empty: out/<name of the file>
  std::size_t jobs = 0;  // processes at once; 0: one for each core
  bool force = false;    // write into a folder that holds something else
  bool dry_run = false;  // only say what would run, and for how long
};

// What it found, for the terminal.  Progress goes to standard error.
Result<std::string> run_sweep(const SweepRequest& request);

}  // namespace gossamer::sweep
