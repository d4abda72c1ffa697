#include <fmt/format.h>

#include <memory>

#include "cli/commands.h"
#include "sweep/sweep.h"

namespace gossamer {

Command sweep_command() {
  const auto request = std::make_shared<sweep::SweepRequest>();
  return {
      .name = "sweep",
      .help = "Run a grid of settings and seeds, and compare the results",
      .arguments = {{"SWEEP_FILE", &request->file, "YAML sweep definition (see docs/sweep.md)", "", true},
                    {"--base", &request->base,
                     "Config file that all runs start from; overrides the sweep's `base`", "FILE"},
                    {"--out", &request->out,
                     "Output directory; default out/<name>. Rerun the command to resume", "DIR"},
                    {.name = "--jobs",
                     .value = &request->jobs,
                     .help = "Number of parallel runs; default one per core",
                     .type = "N",
                     .min = 1},
                    {"--shard", &request->shard,
                     "Run only shard I (zero-based) of N; run again without it to merge the results", "I/N"},
                    {"--force", &request->force, "Allow an output directory that contains other files"},
                    {"--dry-run", &request->dry_run,
                     "List the planned runs, estimated time and invalid combinations, then exit"}},
      .run = [request] {
        const auto found = sweep::run_sweep(*request);
        if (!found) return reject("gossamer sweep", found.error());
        fmt::print("{}", *found);
        return 0;
      }};
}

}  // namespace gossamer
