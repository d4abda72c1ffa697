// The commands, each from the file that is named after it.
#pragma once

#include "runtime/cli/command_line.h"

namespace gossamer {

Command algorithms_command();
Command report_command();
Command simulate_command();
Command sweep_command();
Command topology_command();
Command watch_command();

}  // namespace gossamer
