// `gossamer-bench rendezvous`: the CPU time of a real coordinator as the number of clients grows.
#pragma once

#include "cli/command_line.h"

namespace gossamer {

Command rendezvous_command();

}  // namespace gossamer
