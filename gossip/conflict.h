// Describes settings that do not work together, and the changes that may resolve this.
//
// A rule that rejects a combination sees only a few settings, so it cannot know whether an alternative suits
// the rest of the run. It therefore returns its remedies as data instead of writing them into a message. The
// validator (runtime/config/check_run.h) tries them, and recommends only those that it accepts.
//
//   return Conflict{"a joining peer could receive a partially updated model",
//                   {set_key("membership.mode", "fixed"), remove_key("priority_scheduling")}};
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"

namespace gossamer {

// A change of one config key.
struct KeyChange {
  std::string key;                   // dotted path, such as "membership.mode"
  std::optional<std::string> value;  // the new value as YAML; nullopt removes the key
};

// Changes that the user must make together.
using Remedy = std::vector<KeyChange>;

// These return a remedy that consists of one change.
Remedy set_key(std::string_view key, std::string_view value);
Remedy remove_key(std::string_view key);

struct Conflict {
  std::string reason;                 // what is rejected, and why
  std::vector<Remedy> remedies = {};  // alternatives, with the preferred one first
  std::string advice = {};            // an alternative that is not a config value, such as "add edges"
  Errc code = Errc::invalid_argument;
};

// Lists `advice`, unless it is empty, and the remedies, as in "ADVICE, or set `a: 1`, or remove `c`".
std::string describe_alternatives(const std::string& advice, const std::vector<Remedy>& remedies);

// Like describe_alternatives(), but leaves out the remedies that do not suit the run. Warnings use this.
using Recommend =
    std::function<std::string(const std::string& advice, const std::vector<Remedy>& candidates)>;

// Formats the conflict with all its alternatives, as in "REASON; set `a: 1` and `b: 2`, or remove `c`".
Error to_error(const Conflict& conflict);

}  // namespace gossamer
