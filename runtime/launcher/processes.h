// Process and machine information from /proc.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <string>

namespace gossamer {

// Whether the process is suspended by SIGSTOP or a similar signal.
bool is_paused(pid_t pid);

// Returns the number of OOM kills since boot, including those in containers, or 0 if it is unknown.
std::uint64_t oom_kill_count();

// Identifies the running kernel and the container (PID and network namespace). Empty if /proc is unavailable.
std::string machine_id();

}  // namespace gossamer
