// How the command ends.  Documented in docs/commands.md; scripts depend on the numbers.
#pragma once

#include <iterator>
#include <string_view>

#include "base/result.h"

namespace gossamer {

inline int exit_code(Errc code) {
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
    case Errc::interrupted: return 130;
  }
  return 1;
}

// Whether a peer that ends like this has only noticed the end of another.
inline bool is_secondary_failure(Errc code) {
  return code == Errc::peer_gone || code == Errc::timed_out || code == Errc::aborted;
}

// What such a number means, for people.
inline std::string_view describe_exit_code(int code) {
  constexpr std::string_view kWords[] = {
      "ended well",
      "an error inside of the program",
      "a file, flag or environment variable asks for something that makes no sense",
      "an input is missing or damaged",
      "the operating system refused (disk, permission, limits)",
      "a peer was lost",
      "a deadline passed",
      "this build or this machine lacks what the run needs",
      "a network address is already in use",
      "peers have different versions, run files or keys",
      "training diverged: a value became NaN or infinite",
      "another peer ended with an error of its own, which that peer names"};
  if (code >= 0 && code < static_cast<int>(std::size(kWords))) return kWords[code];
  if (code == 126) return "the program could not be started";
  return code == 130 ? "stopped by a signal" : "an exit code that is not one of Gossamer's";
}

}  // namespace gossamer
