#include "base/host_memory.h"

#include <sys/stat.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <optional>
#include <sstream>

#include "base/random.h"

namespace gossamer {
namespace {

struct CgroupFiles {
  const char *mount, *limit, *usage, *stat_prefix;
};
constexpr CgroupFiles kCgroupV1{"/sys/fs/cgroup/memory", "/memory.limit_in_bytes", "/memory.usage_in_bytes",
                                "total_"};
constexpr CgroupFiles kCgroupV2{"/sys/fs/cgroup", "/memory.max", "/memory.current", ""};

// Returns the number that follows `key` at the start of a line.
std::optional<std::uint64_t> read_counter(const std::string& path, const std::string& key = "") {
  std::ifstream file(path);
  for (std::string line; std::getline(file, line);)
    if (std::uint64_t value = 0;
        line.starts_with(key) && std::istringstream(line.substr(key.size())) >> value)
      return value;
  return std::nullopt;
}

std::optional<std::uint64_t> available_in_cgroup(const std::string& directory, const CgroupFiles& files) {
  constexpr std::uint64_t kUnlimitedV1 = std::uint64_t{1} << 62;
  const auto limit = read_counter(directory + files.limit), usage = read_counter(directory + files.usage);
  if (!limit || !usage || *limit >= kUnlimitedV1) return std::nullopt;
  std::uint64_t used = *usage;
  for (const std::string cache : {"active_file ", "inactive_file ", "slab_reclaimable "})
    used -= std::min(used, read_counter(directory + "/memory.stat", files.stat_prefix + cache).value_or(0));
  return *limit - std::min(*limit, used);
}

}  // namespace

std::vector<MemoryLimit> host_memory_limits(const std::string& root) {
  std::string boot_id;
  if (!(std::ifstream(root + "/proc/sys/kernel/random/boot_id") >> boot_id)) return {};
  std::uint64_t host = 0;
  for (const char digit : boot_id) host = mix_seed(host, static_cast<std::uint64_t>(digit));

  std::vector<MemoryLimit> limits;
  const std::string meminfo = root + "/proc/meminfo";
  if (const auto kib = read_counter(meminfo, "MemAvailable:"))
    limits.push_back({"this host", host, (*kib + read_counter(meminfo, "SwapFree:").value_or(0)) << 10});

  std::ifstream cgroups(root + "/proc/self/cgroup");
  for (std::string line; std::getline(cgroups, line);) {
    const bool v2 = line.starts_with("0::/");
    if (!v2 && line.find(":memory:/") == std::string::npos) continue;
    const CgroupFiles& files = v2 ? kCgroupV2 : kCgroupV1;
    // In a container, only the root of the mount may exist.
    for (std::filesystem::path group = line.substr(line.find('/'));; group = group.parent_path()) {
      const std::string directory = root + files.mount + group.string();
      struct stat status {};
      if (const auto available = available_in_cgroup(directory, files);
          available && ::stat(directory.c_str(), &status) == 0)
        limits.push_back({"cgroup " + group.string(), mix_seed(host, status.st_ino), *available});
      if (!group.has_relative_path()) break;
    }
  }
  return limits;
}

}  // namespace gossamer
