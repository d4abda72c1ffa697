// Notices the exit of another process on this host.
#pragma once

#include <sys/types.h>

#include "base/file_descriptor.h"
#include "base/result.h"

namespace gossamer {

// Returns a descriptor that becomes readable when all threads of the process have exited, and then stays
// readable. Use it only with poll() or epoll, and close it to stop watching. The process need not be a child,
// and is not reaped.
//
// The descriptor is a pidfd where the kernel allows it (Linux 5.3). Elsewhere, as on RHEL 8 or under an old
// seccomp profile, a background thread watches /proc, and reports the exit up to 20 ms late.
//
// Fails with Errc::peer_gone if this PID namespace has no such process. Thread-safe.
Result<FileDescriptor> watch_process(pid_t process);

}  // namespace gossamer
