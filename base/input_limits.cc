#include "base/input_limits.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/environment.h"
#include "base/host_memory.h"
#include "base/text.h"

namespace gossamer {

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
  constexpr std::uint64_t kSmallSize = std::uint64_t{64} << 20;  // not worth reading the limits
  if (size <= kSmallSize) return {};
  std::uint64_t available = std::uint64_t{1} << 40;  // in case no limit can be read
  for (const MemoryLimit& limit : host_memory_limits()) available = std::min(available, limit.available);
  if (size <= available) return {};
  return fail(Errc::corrupt,
              fmt::format("{} would take {}, but only {} of memory are available; free some memory, or check "
                          "the source of the data",
                          what, format_bytes(static_cast<double>(size)),
                          format_bytes(static_cast<double>(available))));
}

bool has_foreign_members() { return process_environment().contains(kInvitedVariable); }

}  // namespace gossamer
