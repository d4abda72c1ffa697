// The presets and the keys of run files as docs/run-file.md lists them.
#include <fmt/format.h>

#include <bit>

#include "runtime/config/option_list.h"
#include "runtime/config/presets.h"

namespace gossamer {
namespace {

// What the page says about a section beside its keys.
std::string_view about(std::string_view section) {
  if (section == "seeds")
    return "Each source of randomness has a seed of its own, so that an experiment can vary one of them.\n\n";
  if (section == "topology")
    return "[Topologies](topologies.md) describes families, their options, weights, schedules and files.\n\n";
  if (section == "trainer")
    return "[Tasks and data](tasks-and-data.md) describes tasks, formats and partitions.\n\n";
  return section == "timeouts" ? "Nothing waits without one.\n\n" : "";
}

// "top-k, random-k: " where the option belongs to these codecs only.
std::string owners(const Option& option) {
  return option.with.key.empty() || option.with.plain ? "" : fmt::format("{}: ", option.with.values);
}

std::string standard(const Option& option) {
  if (!option.standard.empty() || !option.value.text) return std::string(option.standard);
  return option.value.text();
}

}  // namespace

std::string options_as_markdown() {
  RunConfig run;
  const std::vector<Option> options = options_of(run);
  std::string text =
      "<!-- keys: written by `gossamer keys` -->\n## Presets\n\n"
      "| algorithm | topology | codec | why |\n|---|---|---|---|\n";
  for (const Preset& preset : presets())
    text += fmt::format(
        "| `{}` | {}{} | {} | {} |\n", preset.algorithm, preset.family,
        preset.weights == WeightRule::standard ? "" : fmt::format(", {} weights", name(preset.weights)),
        preset.compression.codec == CodecId::qsgd
            ? fmt::format("qsgd, {} bits", std::bit_width(preset.compression.levels) + 1)
            : std::string(name(preset.compression.codec)),
        preset.why);
  text +=
      "\nEach has 4 peers. `ad-psgd`, `gosgd` and `parameter-server-async` are `synchronization: async`, the "
      "others `sync`.\n\n## Keys\n\n### The run\n";
  const std::string head = "\n| key | value | default | meaning and reason |\n|---|---|---|---|\n";
  text += head;
  std::string section;
  for (const Option& option : options) {
    if (const std::size_t dot = option.key.find('.');
        dot != std::string::npos && option.key.substr(0, dot) != section) {
      section = option.key.substr(0, dot);
      text += fmt::format("\n### `{}`\n\n{}", section, about(section)) + head.substr(1);
    }
    text += fmt::format("| `{}` | {} | {} | {}{} |\n", option.key, option.value.type, standard(option),
                        owners(option), option.help);
  }
  return text + "\n<!-- end of keys -->\n";
}

}  // namespace gossamer
