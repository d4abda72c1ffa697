// Runs across sites: `gossamer run --invite` on the first machine, and its invitation on the others.
//
// Each machine has its own launcher, which starts the command once, as one peer. The launchers do not depend
// on each other, so any machine of an elastic run may fail. See docs/guides/sites.md.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "cli/run_command.h"
#include "runtime/launcher/launch_request.h"

namespace gossamer {

// This machine's place in the run. It must outlive the command.
struct Site {
  PeerId rank = 0;
  Environment variables;  // for the command; they contain no secret
  FileInMemory key;
  std::shared_ptr<void> reservation;      // see OfferedRank
  std::shared_ptr<void> invitation_file;  // removes the file when it is destroyed
};

// Whether the flags or the variables ask for a run across sites.
bool uses_invitation(const RunArguments& arguments, const Environment& environment);

// With --invite, tells the user how the other machines join. Otherwise waits until the run offers a rank,
// if possible the one that this machine had before, unless GOSSAMER_RANK names one. If the job may start
// without its first machine, and nobody answers, it takes its former rank by itself. `peers` is the number of
// machines, if the flags or the config give it.
// Errors: invalid_argument, timed_out, and those of request_rank() and check_path().
Result<Site> find_site(const RunArguments& arguments, const RunConfig& run, std::optional<std::size_t> peers,
                       const Environment& environment);

}  // namespace gossamer
