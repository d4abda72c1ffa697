#include "runtime/launcher/encoding.h"

#include <fmt/format.h>

#include <charconv>

namespace gossamer {

wire::LauncherPolicy encode_policy(const RestartPolicy& policy) {
  wire::LauncherPolicy message;
  message.set_elastic(policy.elastic);
  message.set_restarts(policy.restarts);
  message.set_restart_after(policy.restart_after.count());
  message.set_stop_timeout(policy.stop_timeout.count());
  message.set_heartbeat_timeout(policy.heartbeat_timeout.count());
  return message;
}

RestartPolicy decode_policy(const wire::LauncherPolicy& message) {
  return {.elastic = message.elastic(),
          .restarts = message.restarts(),
          .restart_after = Duration(message.restart_after()),
          .stop_timeout = Duration(message.stop_timeout()),
          .heartbeat_timeout = Duration(message.heartbeat_timeout())};
}

std::string to_hex_line(std::string_view bytes) {
  std::string line;
  for (const unsigned char byte : bytes) line += fmt::format("{:02x}", byte);
  return line;
}

std::optional<std::string> from_hex_line(std::string_view line) {
  if (line.size() % 2 != 0) return std::nullopt;
  std::string bytes;
  for (; !line.empty(); line.remove_prefix(2)) {
    const char* end = line.data() + 2;
    unsigned char byte = 0;
    if (std::from_chars(line.data(), end, byte, 16).ptr != end) return std::nullopt;
    bytes.push_back(static_cast<char>(byte));
  }
  return bytes;
}

}  // namespace gossamer
