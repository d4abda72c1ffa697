// The subcommands of `gossamer`. Each is defined in the file of the same name. For `run` and `peer`, see
// run_command.h.
#pragma once

#include "cli/command_line.h"

namespace gossamer {

Command algorithms_command();
Command doctor_command();
Command report_command();
Command simulate_command();
Command stop_command();
Command topology_command();
Command watch_command();

// Executes the launch request on standard input. Returns the exit code.
int host_command();

}  // namespace gossamer
