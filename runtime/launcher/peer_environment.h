// The environment variables through which the launcher tells each peer its position in the job.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/environment.h"
#include "runtime/launcher/launch.h"

namespace gossamer {

// Returns the environment of the child `local_rank` after `restarts` restarts: `options.environment`, its own
// variables, GOSSAMER_RANK, GOSSAMER_LOCAL_RANK, GOSSAMER_LOCAL_WORLD_SIZE and, if `options.torchrun` is
// enabled, the variables that torchrun sets. These replace any values inherited from an enclosing launcher.
// A child that is a whole machine or a node assigns the local ranks itself, and its process groups use
// loopback.
Environment peer_environment(const LaunchOptions& options, std::size_t local_rank, std::uint32_t restarts);

}  // namespace gossamer
