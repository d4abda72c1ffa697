// Enumerates combinations of algorithms and algorithm-independent settings, for `gossamer algorithms` and
// tests.
//
// A combination is the algorithm's preset, overridden by one or more choices. The validator decides
// whether it is supported.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "gossip/algorithms.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// One value of a setting, and the config keys that select it.
struct Choice {
  struct Setting {
    std::string_view key;  // e.g. "synchronization.mode"
    std::string_view value;
  };
  std::string_view knob;   // name of the setting, e.g. "synchronization"
  std::string_view value;  // column title, e.g. "sync"
  std::vector<Setting> settings;
};

// The number of peers in every combination. All algorithms support it.
constexpr std::size_t kCombinedPeers = 8;

// Returns all choices in table order, grouped by `knob`.
std::vector<Choice> choices();

// Formats the settings as a comma-separated list, e.g. "synchronization.mode: sync".
std::string written(const Choice& choice);

// Returns the preset of `algorithm` for kCombinedPeers peers with `selected` applied in order. Reads neither
// files nor the environment.
Result<RunConfig> run_of(const Algorithm& algorithm, std::span<const Choice> selected);

// Checks whether the combination is supported. The error gives the reason.
Result<> combine(const Algorithm& algorithm, std::span<const Choice> selected);

}  // namespace gossamer
