#include "base/environment.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>

#include "base/nearest.h"

namespace gossamer {

Environment process_environment() {
  Environment result;
  for (char** variable = ::environ; variable != nullptr && *variable != nullptr; ++variable) {
    const std::string_view text = *variable;
    const std::size_t equals = text.find('=');
    if (equals != std::string_view::npos) result.emplace(text.substr(0, equals), text.substr(equals + 1));
  }
  return result;
}

std::string_view value_of(const Environment& environment, std::string_view name) {
  const auto it = environment.find(name);
  return it == environment.end() ? std::string_view() : std::string_view(it->second);
}

std::vector<std::string> child_environment(const Environment& parent, std::optional<std::size_t> cores,
                                           std::size_t children) {
  std::vector<std::string> result;
  for (const auto& [name, value] : parent) {
    if (name.starts_with("GOSSAMER_") && name != "GOSSAMER_DATA" && name != "GOSSAMER_LOG" &&
        name != "GOSSAMER_KEY_FILE")
      continue;
    result.push_back(name + "=" + value);
  }
  // Numerical libraries default to one thread per core in every process, which oversubscribes the CPU.
  const std::size_t share = std::max<std::size_t>(1, cores.value_or(0) / std::max<std::size_t>(1, children));
  for (const char* name : {"OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"})
    if (cores && !parent.contains(name)) result.push_back(fmt::format("{}={}", name, share));
  return result;
}

Result<LogLevel> log_level(const Environment& environment) {
  const std::string_view value = value_of(environment, "GOSSAMER_LOG");
  if (value.empty()) return LogLevel::info;
  if (value == "warning") return LogLevel::warn;  // as the log prints it
  const std::vector<std::string> names = {"debug", "info", "warn", "error", "off"};
  const auto it = std::find(names.begin(), names.end(), value);
  if (it == names.end())
    return fail(Errc::invalid_argument,
                fmt::format("environment variable GOSSAMER_LOG: unknown log level `{}`; {}", value,
                            suggestion(value, names)));
  return static_cast<LogLevel>(it - names.begin());
}

}  // namespace gossamer
