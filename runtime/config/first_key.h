// Sections of a run file that one word can stand for: `topology=ring` is {family: ring}.
#pragma once

#include <string>
#include <string_view>

namespace gossamer {

inline constexpr std::string_view kShorthandSections[] = {"topology", "compression", "transport", "synchronization",
                                                          "membership"};

// The key of `section` that the word `value` is for; empty if the section has none.
inline std::string first_key(std::string_view section, std::string_view value) {
  if (section == "topology") return value.ends_with(".yaml") || value.ends_with(".yml") ? "file" : "family";
  if (section == "compression") return "codec";
  if (section == "transport") return "backend";
  if (section == "synchronization" || section == "membership") return "mode";
  return {};
}

// The key that `--set section=value` means.
inline std::string full_key(const std::string& key, std::string_view value) {
  const std::string first = value.find('{') == std::string_view::npos ? first_key(key, value) : std::string();
  return first.empty() ? key : key + "." + first;
}

}  // namespace gossamer
