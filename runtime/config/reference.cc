// Generates the key reference in the documentation.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "gossip/algorithms.h"
#include "runtime/config/option_list.h"

namespace gossamer {
namespace {

// Returns a prefix such as "top-k, random-k: " for a conditional option.
std::string condition_prefix(const Option& option) {
  std::vector<std::string_view> parts;
  for (const Condition& condition : option.conditions)
    // That trainer keys belong to the built-in trainer goes without saying.
    if (!condition.keys.empty() || !option.key.starts_with("trainer.")) parts.push_back(condition.where);
  return parts.empty() ? "" : fmt::format("*{}*: ", fmt::join(parts, "; "));
}

std::string default_text(const Option& option) {
  if (!option.default_text.empty() || !option.value.text) return std::string(option.default_text);
  return option.value.text();
}

std::string key_table(bool trainer) {
  RunConfig run;
  // These keys show what a script without any settings gets.
  const RunConfig script =
      parse_run_config("", "", {.environment = Environment(), .external_loop = true}).value();
  run.compression.codec = script.compression.codec;
  run.overlap = script.overlap;
  run.open = script.open;
  std::string text = "| key | type | default | description |\n|---|---|---|---|\n";
  for (const Option& option : options_of(run))
    if (option.key.starts_with("trainer.") == trainer && !option.help.empty())
      text += fmt::format("|`{}`|{}|{}|{}{}|\n", option.key, option.value.type, default_text(option),
                          condition_prefix(option), option.help);
  return text;
}

std::string algorithm_option_table() {
  std::string text = "| algorithm | key | type | default | description |\n|---|---|---|---|---|\n";
  for (const Algorithm& algorithm : algorithms())
    for (const AlgorithmOption& option : algorithm.options)
      text += fmt::format("|`{}`|`mixing.{}`|{}|{}|{}{}|\n", algorithm.name, option.name,
                          option.valid_values(), option.default_text(),
                          option.applies ? fmt::format("*with {}*: ", option.applies_to) : "", option.help);
  return text;
}

}  // namespace

std::string options_as_markdown(KeyGroup group) {
  return fmt::format(
      "<!-- keys: written by `gossamer keys` -->\n{}<!-- end of keys -->\n",
      group == KeyGroup::algorithms ? algorithm_option_table() : key_table(group == KeyGroup::trainer));
}

}  // namespace gossamer
