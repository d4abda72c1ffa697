// Implements `gossamer sweep`: runs every cell of a grid and writes the results.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"

namespace gossamer::sweep {

struct SweepRequest {
  std::string file;
  std::string base;      // config file that replaces the sweep file's `base`
  std::string out;       // output directory; defaults to out/<sweep name>
  std::size_t jobs = 0;  // concurrent trials; 0 means one per core
  bool force = false;    // allow an output directory with unrelated contents
  bool dry_run = false;  // only report the planned runs and their estimated duration
  // "INDEX/COUNT" runs one shard and only fills the trial cache. A later unsharded sweep writes the results.
  std::string shard = {};
};

// Runs the sweep and returns a summary for the terminal. Logs progress to standard error.
Result<std::string> run_sweep(const SweepRequest& request);

}  // namespace gossamer::sweep
