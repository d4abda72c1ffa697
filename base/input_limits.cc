#include "base/input_limits.h"

#include <fmt/format.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>

#include "base/environment.h"
#include "base/host_memory.h"
#include "base/text.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kSmallSize = std::uint64_t{64} << 20;  // not worth reading the limits

// Returns the bytes that the host, the cgroups and `ulimit -v` leave to this process.
std::uint64_t available_memory() {
  std::uint64_t available = std::uint64_t{1} << 40;  // in case no limit can be read
  for (const MemoryLimit& limit : host_memory_limits()) available = std::min(available, limit.available);
  if (rlimit limit{}; ::getrlimit(RLIMIT_AS, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY) {
    std::uint64_t pages = 0;
    std::ifstream("/proc/self/statm") >> pages;
    const std::uint64_t mapped = pages * static_cast<std::uint64_t>(::sysconf(_SC_PAGESIZE));
    available = std::min<std::uint64_t>(available, std::max<std::uint64_t>(limit.rlim_cur, mapped) - mapped);
  }
  return available;
}

}  // namespace

Result<> check_json_depth(std::string_view text) {
  std::size_t depth = 0;
  bool in_string = false;
  for (std::size_t i = 0; i < text.size(); ++i) {
    const char next = text[i];
    if (next == '"') {
      in_string = !in_string;
    } else if (in_string) {
      if (next == '\\') ++i;
    } else if (next == '[' || next == '{') {
      if (++depth > kJsonDepthMax)
        return fail(Errc::corrupt, fmt::format("its JSON is nested more than {} levels deep", kJsonDepthMax));
    } else if ((next == ']' || next == '}') && depth > 0) {
      --depth;
    }
  }
  return {};
}

Result<> check_announced_size(std::uint64_t size, std::string_view what) {
  if (size <= kSmallSize) return {};
  const std::uint64_t available = available_memory();
  if (size <= available) return {};
  return fail(Errc::corrupt,
              fmt::format("{} would take {}, but only {} of memory are available; free some memory, or check "
                          "the source of the data",
                          what, format_bytes(static_cast<double>(size)),
                          format_bytes(static_cast<double>(available))));
}

Result<> check_memory_need(double bytes, std::string_view what, std::string_view remedy) {
  if (bytes <= static_cast<double>(kSmallSize)) return {};
  const auto available = static_cast<double>(available_memory());
  if (bytes <= available) return {};
  return fail(Errc::unsupported,
              fmt::format("out of memory: {} needs at least {}, but only {} are available; {}", what,
                          format_bytes(bytes), format_bytes(available), remedy));
}

bool has_foreign_members() { return process_environment().contains(kInvitedVariable); }

}  // namespace gossamer
