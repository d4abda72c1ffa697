// What Linux tells of the processes on this machine.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <string>

namespace gossamer {

// Stopped by SIGSTOP or a similar signal.
bool is_paused(pid_t pid);

// How many processes Linux has killed since it started, because the machine or their container had no memory
// left; 0 if it does not say.
std::uint64_t killed_for_memory();

// Identifies the running kernel and the container (PID and network namespace). Empty if /proc is unavailable.
std::string machine_id();

}  // namespace gossamer
