// `gossamer stop`: makes all peers of a job save and exit.
#include <fmt/format.h>

#include <memory>

#include "cli/commands.h"
#include "runtime/coordination/job_stop.h"
#include "runtime/worker/jobs/job_directories.h"

namespace gossamer {

Command stop_command() {
  const auto directory = std::make_shared<std::string>();
  return {.name = "stop",
          .help = "Make all peers of a job save and exit",
          .arguments = {{"DIR", directory.get(), "Output directory of the job on this machine", "", true}},
          .run = [directory] {
            const Result<> requested = request_job_stop(directories_of_jobs(*directory), SteadyClock());
            if (!requested) return reject("gossamer stop", requested.error());
            fmt::print("the job in {} is stopping; each peer saves and exits after its step\n", *directory);
            return 0;
          }};
}

}  // namespace gossamer
