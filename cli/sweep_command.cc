#include <fmt/format.h>

#include <memory>

#include "cli/commands.h"
#include "sweep/sweep.h"

namespace gossamer {

Command sweep_command() {
  const auto request = std::make_shared<sweep::SweepRequest>();
  return {.name = "sweep",
          .help = "Run a grid of settings and seeds, and compare the results",
          .arguments = {{"SWEEP_FILE", &request->file, "What to compare (docs/sweep.md)", "", true},
                        {"--base", &request->base,
                         "The run file that all runs start from, instead of the sweep's `base`", "FILE"},
                        {"--out", &request->out,
                         "Output folder; default out/<name>. The same again goes on there", "DIR"},
                        {.name = "--jobs",
                         .value = &request->jobs,
                         .help = "Runs at the same time; default one for each core",
                         .type = "N",
                         .least = 1},
                        {"--force", &request->force, "Write into a folder that holds something else"},
                        {"--dry-run", &request->dry_run,
                         "Only say what would run, how long, and what is refused"}},
          .run = [request] {
            const auto found = sweep::run_sweep(*request);
            if (!found) return reject("gossamer sweep", found.error());
            fmt::print("{}", *found);
            return 0;
          }};
}

}  // namespace gossamer
