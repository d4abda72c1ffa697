#include "runtime/launcher/processes.h"

#include <fmt/format.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <string>
#include <string_view>

#include "base/file.h"

namespace gossamer {

bool is_paused(pid_t pid) {
  const auto stat = read_file(fmt::format("/proc/{}/stat", pid), 4096);
  if (!stat) return false;
  const std::size_t name_end = stat->rfind(')');  // the process name may contain ')'
  return name_end != std::string::npos && stat->compare(name_end, 3, ") T") == 0;
}

std::uint64_t oom_kill_count() {
  constexpr std::string_view kKey = "\noom_kill ";
  const auto counts = read_file("/proc/vmstat", std::size_t{1} << 20);
  if (!counts) return 0;
  const std::size_t at = counts->find(kKey);
  if (at == std::string::npos) return 0;
  return std::strtoull(counts->c_str() + at + kKey.size(), nullptr, 10);
}

std::string machine_id() {
  std::string id;
  if (!(std::ifstream("/proc/sys/kernel/random/boot_id") >> id)) return {};
  for (const char* link : {"/proc/self/ns/pid", "/proc/self/ns/net"}) {
    std::error_code error;
    id += " " + std::filesystem::read_symlink(link, error).string();
    if (error) return {};
  }
  return id;
}

}  // namespace gossamer
