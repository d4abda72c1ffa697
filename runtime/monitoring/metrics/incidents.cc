#include "runtime/monitoring/metrics/incidents.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <sstream>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/json.h"

namespace gossamer {

std::optional<Incident::Kind> Incident::find_kind(std::string_view name) {
  const auto found = std::ranges::find(kKindNames, name);
  if (found == kKindNames.end()) return std::nullopt;
  return static_cast<Kind>(found - kKindNames.begin());
}

std::string to_json_line(const Incident& incident) {
  const nlohmann::ordered_json object = {{"kind", incident.kind_name()},
                                         {"peer", incident.peer},
                                         {"step", incident.step},
                                         {"seconds", incident.seconds},
                                         {"text", incident.text}};
  return object.dump(-1, ' ', false, nlohmann::ordered_json::error_handler_t::replace);
}

Result<Incident> parse_incident(std::string_view line) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(line));
  Incident incident;
  std::string kind;
  ObjectReader reader(object);
  reader("kind", kind);
  reader("peer", incident.peer);
  reader("step", incident.step);
  reader("seconds", incident.seconds);
  reader("text", incident.text);
  GOSSAMER_TRY(reader.done());
  const std::optional<Incident::Kind> known = Incident::find_kind(kind);
  if (!known) return fail(Errc::corrupt, fmt::format("unknown incident kind '{}'", kind));
  incident.kind = *known;
  return incident;
}

Result<> append_incident(const std::string& directory, const Incident& incident) {
  const std::string path = directory + "/" + kIncidentFile;
  const FileDescriptor file(::open(path.c_str(), O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0666));
  if (!file) return system_failure("cannot write", path, errno);
  // A truncated last line must not swallow this one.
  char last = 0;
  const bool truncated =
      ::lseek(file.number(), -1, SEEK_END) >= 0 && ::read(file.number(), &last, 1) == 1 && last != '\n';
  return write_all(file.number(), (truncated ? "\n" : "") + to_json_line(incident) + "\n", path);
}

Result<std::vector<Incident>> read_incidents(const std::string& directory) {
  const auto text = read_file(directory + "/" + kIncidentFile);
  if (!text && text.error().code != Errc::not_found) return Failure(text.error());
  std::vector<Incident> incidents;
  std::istringstream lines(text.value_or(""));
  for (std::string line; std::getline(lines, line);)
    if (auto incident = parse_incident(line)) incidents.push_back(std::move(*incident));
  return incidents;
}

}  // namespace gossamer
