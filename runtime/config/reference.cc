// Generates the key reference in the documentation.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "gossip/algorithms.h"
#include "runtime/config/option_list.h"

namespace gossamer {
namespace {

// The name of a choice, such as "top-k", speaks for itself. A number needs its key.
std::string describe(const Condition& condition) {
  const bool is_number = condition.where.find_first_not_of("0123456789") == std::string::npos;
  if (!is_number) return condition.where;
  return fmt::format("with `{}: {}`", condition.keys.front(), condition.where);
}

// Returns a prefix such as "top-k, random-k: " for a conditional option.
std::string condition_prefix(const Option& option) {
  std::vector<std::string> parts;
  for (const Condition& condition : option.conditions)
    // That trainer keys belong to the built-in trainer goes without saying.
    if (!condition.keys.empty() || !option.key.starts_with("trainer.")) parts.push_back(describe(condition));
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
  run.open = script.open;
  std::string text = "| key | type | default | description |\n|---|---|---|---|\n";
  for (const Option& option : options_of(run))
    if (option.key.starts_with("trainer.") == trainer && !option.help.empty())
      text += fmt::format("|`{}`|{}|{}|{}{}|\n", option.key, option.value.type, default_text(option),
                          condition_prefix(option), option.help);
  return text;
}

// Most tuned presets leave an option at its default, but some choose their hops (runtime/config/defaults.cc).
std::string algorithm_default_text(const Algorithm& algorithm, const AlgorithmOption& option) {
  if (option.name != "hops" || !algorithm.tuned || !algorithm.tuned->adapts_to_peers)
    return option.default_text();
  return fmt::format("[by the number of peers](../concepts/algorithms.md#hops) if tuned, otherwise {}",
                     option.default_text());
}

std::string algorithm_option_table() {
  std::string text = "| algorithm | key | type | default | description |\n|---|---|---|---|---|\n";
  for (const Algorithm& algorithm : algorithms())
    for (const AlgorithmOption& option : algorithm.options)
      text += fmt::format("|`{}`|`mixing.{}`|{}|{}|{}{}|\n", algorithm.name, option.name,
                          option.valid_values(), algorithm_default_text(algorithm, option),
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
