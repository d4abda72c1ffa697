// Reads and writes incidents.jsonl, the log of a run's faults, recoveries and checkpoints.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

inline constexpr const char* kIncidentFile = "incidents.jsonl";

struct Incident {
  // docs/reference/monitoring.md describes the kinds.
  enum class Kind : std::uint8_t {
    failure,
    departure,
    stall,
    hang,
    quorum_loss,
    bad_update,
    drift,
    checkpoint_failure,
    stop,
    // Recoveries
    join,
    stall_end,
    reconnect,
    resume,
    checkpoint,
  };
  static constexpr std::array<std::string_view, 14> kKindNames = {
      "failure", "departure",          "stall", "hang", "quorum_loss", "bad_update",
      "drift",   "checkpoint_failure", "stop",  "join", "stall_end",   "reconnect",
      "resume",  "checkpoint"};

  Kind kind = Kind::failure;
  PeerId peer = 0;  // the affected peer; for incidents of the whole run, the reporting peer
  std::string text;
  std::uint64_t step = 0;  // of the reporting peer, or of the checkpoint
  double seconds = 0;      // training time at which a peer noticed it

  // The inverse of kind_name(). Returns no value for an unknown name.
  static std::optional<Kind> find_kind(std::string_view name);
  std::string_view kind_name() const { return kKindNames[static_cast<std::size_t>(kind)]; }
  bool is_fault() const { return kind < Kind::join; }
};

// Serializes an incident as one line of JSON, without the trailing newline.
std::string to_json_line(const Incident& incident);
// Errors: corrupt.
Result<Incident> parse_incident(std::string_view line);

// Appends a line to the log in `directory`. Errors: io.
Result<> append_incident(const std::string& directory, const Incident& incident);
// Returns the log in `directory`, which need not exist. Skips lines that a crash has truncated. Errors: io.
Result<std::vector<Incident>> read_incidents(const std::string& directory);

}  // namespace gossamer
