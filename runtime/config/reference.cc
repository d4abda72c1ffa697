// Generates the preset and key reference of docs/configuration.md.
#include <fmt/format.h>

#include <bit>

#include "runtime/config/option_list.h"
#include "runtime/config/presets.h"

namespace gossamer {
namespace {

// Returns the introductory paragraph of a section.
std::string_view section_intro(std::string_view section) {
  if (section == "seeds")
    return "Each source of randomness has its own seed, so that experiments can vary them independently.\n\n";
  if (section == "topology")
    return "[Topologies](topologies.md) describes families, their options, weights, schedules and files.\n\n";
  if (section == "trainer")
    return "[Tasks and data](tasks-and-data.md) describes tasks, formats and partitions.\n\n";
  return section == "timeouts" ? "Durations need a unit, e.g. `500 ms`, `10 s` or `2 min`.\n\n" : "";
}

// Returns a prefix such as "top-k, random-k: " for a conditional option.
std::string condition_prefix(const Option& option) {
  return option.condition.key.empty() || option.condition.hidden
             ? ""
             : fmt::format("{}: ", option.condition.values);
}

std::string default_text(const Option& option) {
  if (!option.default_text.empty() || !option.value.text) return std::string(option.default_text);
  return option.value.text();
}

}  // namespace

std::string options_as_markdown() {
  RunConfig run;
  const std::vector<Option> options = options_of(run);
  std::string text =
      "<!-- keys: written by `gossamer keys` -->\n## Presets\n\n| algorithm | topology | codec | rationale "
      "|\n|---|---|---|---|\n";
  for (const Preset& preset : presets())
    text += fmt::format(
        "| `{}` | {}{} | {} | {} |\n", preset.algorithm, preset.family,
        preset.weights == WeightRule::standard ? "" : fmt::format(", {} weights", name(preset.weights)),
        preset.compression.codec == CodecId::qsgd
            ? fmt::format("qsgd, {} bits", std::bit_width(preset.compression.levels) + 1)
            : std::string(name(preset.compression.codec)),
        preset.rationale);
  text +=
      "\nAll presets use 4 peers. `ad-psgd`, `gosgd` and `parameter-server-async` use `synchronization.mode: "
      "async`, and the others use `sync`.\n\n## Keys\n\n### Top-level keys\n";
  const std::string head = "\n| key | type | default | description |\n|---|---|---|---|\n";
  text += head;
  std::string section;
  for (const Option& option : options) {
    if (const std::size_t dot = option.key.find('.');
        dot != std::string::npos && option.key.substr(0, dot) != section) {
      section = option.key.substr(0, dot);
      text += fmt::format("\n### `{}`\n\n{}", section, section_intro(section)) + head.substr(1);
    }
    text += fmt::format("| `{}` | {} | {} | {}{} |\n", option.key, option.value.type, default_text(option),
                        condition_prefix(option), option.help);
  }
  return text + "\n<!-- end of keys -->\n";
}

}  // namespace gossamer
