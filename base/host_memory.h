// Reads how much more host memory this process can use.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace gossamer {

struct MemoryLimit {
  std::string name;             // "this host" or "cgroup PATH"
  std::uint64_t id = 0;         // equal in all processes that share the limit, even across containers
  std::uint64_t available = 0;  // bytes, including reclaimable caches and the host's free swap
};

// Returns the limits of the host and of each enclosing cgroup (v1 or v2). Omits those that cannot be read.
// Tests set `root` to a directory that replaces /.
std::vector<MemoryLimit> host_memory_limits(const std::string& root = "");

}  // namespace gossamer
