// Alternative spellings of config keys: deprecated names, and shorthands such as `topology=ring`.
#pragma once

#include <string>
#include <string_view>

#include "base/yaml.h"

namespace gossamer {

// Returns the current name of a key or section, e.g. "timeouts.heartbeat" for "deadlines.silence".
// Other keys are returned unchanged.
std::string canonical_key(std::string_view key);
// The inverse of canonical_key().
std::string deprecated_key(std::string_view key);
// Returns the current spelling of `value` for the canonical `key`.
std::string canonical_value(std::string_view key, std::string_view value);

inline constexpr YamlAliases kConfigAliases{canonical_key, canonical_value};

// Prints a deprecation warning to stderr, once per process, because a config may be parsed many times.
void print_deprecation(const std::string& warning);

// Sections that can be set to a scalar: `topology=ring` means `topology.family=ring`.
inline constexpr std::string_view kShorthandSections[] = {"topology", "compression", "transport",
                                                          "synchronization", "membership"};

// Returns the key within `section` that the scalar `value` sets, or "" if the section has no shorthand.
std::string shorthand_key(std::string_view section, std::string_view value);

// Returns the full key that `--set key=value` sets.
std::string expand_shorthand(const std::string& key, std::string_view value);

}  // namespace gossamer
