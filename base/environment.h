// The environment variables of a process, as a value that tests can replace.
#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "base/log.h"
#include "base/result.h"

namespace gossamer {

using Environment = std::map<std::string, std::string, std::less<>>;

// Those of this process.
Environment own_environment();

// The value, or empty when there is none.
std::string_view value_of(const Environment& environment, std::string_view name);

// Variables that begin with GOSSAMER_ and are no keys of the run file.
inline constexpr std::string_view kReservedVariables[] = {
    "GOSSAMER_RANK", "GOSSAMER_LOCAL_RANK", "GOSSAMER_PEERS", "GOSSAMER_RENDEZVOUS",
    "GOSSAMER_RUN",  "GOSSAMER_OUT",        "GOSSAMER_FORCE", "GOSSAMER_DATA",
    "GOSSAMER_LOG",  "GOSSAMER_KEY_FILE",   "GOSSAMER_SSH"};

// What the children of a launcher get, as "NAME=value".  The launcher has read the variables that stand for
// keys and has written the resolved run file.  The children do not get them, or the variables would win over
// --set flags.  Numerical libraries get their share of `cores`, unless the environment has a number.
std::vector<std::string> child_environment(const Environment& own, std::size_t cores, std::size_t children);

// What GOSSAMER_LOG says (debug, info, warn, error, off); without it, info.
Result<LogLevel> log_level(const Environment& environment);

}  // namespace gossamer
