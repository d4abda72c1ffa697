// Exit codes of the CLI. They are documented in docs/reference/commands.md, and scripts depend on them.
#pragma once

#include <iterator>
#include <string_view>

#include "base/result.h"

namespace gossamer {

// A run has stopped on request, and its checkpoint is committed.
inline constexpr int kSavedExitCode = 130;

// `saved` says that the process has committed a checkpoint for its exit.
inline int exit_code(Errc code, bool saved = false) {
  switch (code) {
    case Errc::ok:
    case Errc::finished: return 0;
    case Errc::internal:
    case Errc::would_block: return 1;
    case Errc::invalid_argument: return 2;
    case Errc::not_found:
    case Errc::corrupt: return 3;
    case Errc::io: return 4;
    case Errc::peer_gone: return 5;
    case Errc::timed_out:
    case Errc::evicted: return 6;
    case Errc::unsupported: return 7;
    case Errc::address_in_use: return 8;
    case Errc::version: return 9;
    case Errc::diverged: return 10;
    case Errc::aborted: return 11;
    case Errc::interrupted: return saved ? kSavedExitCode : 143;
  }
  return 1;
}

// Whether the error is typically a consequence of another peer's failure.
inline bool is_secondary_failure(Errc code) {
  return code == Errc::peer_gone || code == Errc::timed_out || code == Errc::aborted;
}

// Returns a human-readable description of an exit code.
inline std::string_view describe_exit_code(int code) {
  constexpr std::string_view kDescriptions[] = {"success",
                                                "internal error",
                                                "invalid config file, flag or environment variable",
                                                "an input is missing or corrupt",
                                                "operating system error (disk, permissions, limits)",
                                                "a peer was lost",
                                                "a timeout expired",
                                                "not supported by this build or machine",
                                                "a network address is already in use",
                                                "peers have different versions, configs or keys",
                                                "training diverged: a value became NaN or infinite",
                                                "aborted by another peer; see that peer's error"};
  if (code >= 0 && code < static_cast<int>(std::size(kDescriptions))) return kDescriptions[code];
  if (code == 126) return "the program could not be started";
  if (code == exit_code(Errc::interrupted)) return "interrupted without a final checkpoint";
  return code == kSavedExitCode ? "stopped on request" : "unknown exit code";
}

}  // namespace gossamer
