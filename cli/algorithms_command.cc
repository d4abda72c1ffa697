// `gossamer algorithms`: lists the algorithms, and the settings that each of them supports.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cstdio>
#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <utility>
#include <vector>

#include "base/nearest.h"
#include "cli/commands.h"
#include "runtime/config/combinations.h"
#include "runtime/config/presets.h"

namespace gossamer {
namespace {

using Names = std::vector<std::string>;

// Returns the reason why `algorithm` rejects each choice, or "" for supported choices.
Names rejections(const Algorithm& algorithm, const std::vector<Choice>& all) {
  Names errors;
  for (const Choice& choice : all) {
    const auto fits = combine(algorithm, {&choice, 1});
    errors.push_back(fits ? "" : fits.error().message);
  }
  return errors;
}

std::string describe_preset(const Algorithm& algorithm, bool tuned = false) {
  if (tuned && !algorithm.tuned) return "none";
  ExchangeOptions preset;
  preset.tuned = tuned;
  apply_preset(algorithm, preset);
  std::string text = preset.topology.schedule.front().family;
  if (preset.topology.weights != WeightRule::standard)
    text += fmt::format(", {} weights", name(preset.topology.weights));
  const CompressionOptions& codec = preset.compression;
  if (codec.codec == CodecId::qsgd)
    text += fmt::format(", {}-bit qsgd", std::bit_width(codec.levels) + 1);
  else if (codec.codec != CodecId::none)
    text += fmt::format(", {}", name(codec.codec));
  if (const std::uint64_t steps = preset.synchronization.exact_steps)
    text += fmt::format(", {} exact steps", steps);
  return text;
}

// Returns the algorithm's properties and requirements as (heading, text) pairs.
std::vector<std::pair<std::string, std::string>> properties(const Algorithm& algorithm) {
  // In the order of the enumerators of Algorithm::weights and Algorithm::shape.
  constexpr std::string_view kWeights[] = {"any", "column stochastic",
                                           "doubly stochastic, or row stochastic on request",
                                           "doubly stochastic", "doubly stochastic and symmetric"};
  constexpr std::string_view kShapes[] = {"any", "static", "a tree", "a star",
                                          "any; the number of peers must be a power of two"};
  Names options;
  for (const AlgorithmOption& option : algorithm.options)
    options.push_back(fmt::format("mixing.{}", option.name));
  return {{"summary", std::string(algorithm.summary)},
          {"source", std::string(algorithm.source)},
          {"exchanges", algorithm.exchanges == Exchanges::gradient ? "gradients" : "models"},
          {"weights", std::string(kWeights[static_cast<std::size_t>(algorithm.weights)])},
          {"graph", std::string(kShapes[static_cast<std::size_t>(algorithm.shape)])},
          {"optimizer", algorithm.own_momentum ? "sgd without momentum" : "any"},
          {"options", options.empty() ? "none" : fmt::format("{}", fmt::join(options, ", "))},
          {"preset", describe_preset(algorithm)},
          {"tuned", describe_preset(algorithm, /*tuned=*/true)}};
}

// Summarizes which values of one setting are supported.
std::string matrix_cell(const Names& supported, const Names& rejected) {
  if (supported.empty()) return "-";
  if (rejected.empty()) return supported.size() == 1 ? "yes" : "all";
  if (rejected.size() < supported.size()) return fmt::format("all but {}", fmt::join(rejected, ", "));
  return fmt::format("{}", fmt::join(supported, ", "));
}

// Returns the compatibility matrix: a header row, then one row per algorithm with one cell per setting.
std::vector<Names> compatibility_matrix() {
  const std::vector<Choice> all = choices();  // the values of one setting are adjacent
  Names settings;
  for (const Choice& choice : all)
    if (settings.empty() || settings.back() != choice.knob) settings.emplace_back(choice.knob);

  Names header = {"algorithm", "preset"};
  header.insert(header.end(), settings.begin(), settings.end());
  std::vector<Names> rows = {header};
  for (const Algorithm& algorithm : algorithms()) {
    const Names errors = rejections(algorithm, all);
    Names row = {std::string(algorithm.name), describe_preset(algorithm)};
    for (const std::string& setting : settings) {
      Names supported;
      Names rejected;
      for (std::size_t i = 0; i < all.size(); ++i) {
        if (all[i].knob != setting) continue;
        if (errors[i].empty())
          supported.emplace_back(all[i].value);
        else
          rejected.emplace_back(all[i].value);
      }
      row.push_back(matrix_cell(supported, rejected));
    }
    rows.push_back(std::move(row));
  }
  return rows;
}

std::string to_text() {
  std::string text;
  for (const Algorithm& algorithm : algorithms())
    text += fmt::format("{}\n    {}\n    {}\n", algorithm.name, algorithm.summary, algorithm.source);
  return text +
         "\nFor an algorithm's options and the settings that it supports, run: gossamer algorithms NAME\n";
}

std::string to_text(const Algorithm& algorithm) {
  std::string text = fmt::format("{}\n", algorithm.name);
  for (const auto& [head, value] : properties(algorithm)) text += fmt::format("  {:<10} {}\n", head, value);
  const std::vector<Choice> all = choices();
  const Names errors = rejections(algorithm, all);
  for (std::size_t i = 0; i < all.size(); ++i) {
    if (i == 0 || all[i].knob != all[i - 1].knob) text += fmt::format("\n{}\n", all[i].knob);
    text += fmt::format("  {:<17}  {}\n", all[i].value, errors[i].empty() ? "yes" : "no: " + errors[i]);
  }
  return text;
}

nlohmann::ordered_json to_json(const Algorithm& algorithm) {
  nlohmann::ordered_json one;
  one["name"] = algorithm.name;
  for (const auto& [head, value] : properties(algorithm)) one[head] = value;
  one["asynchronous"] = algorithm.asynchronous;
  one["keeps_mean"] = algorithm.keeps_mean;
  one["combines"] = nlohmann::ordered_json::array();
  const std::vector<Choice> all = choices();
  const Names errors = rejections(algorithm, all);
  for (std::size_t i = 0; i < all.size(); ++i) {
    nlohmann::ordered_json settings;
    for (const Choice::Setting& setting : all[i].settings) settings[std::string(setting.key)] = setting.value;
    nlohmann::ordered_json cell = {
        {"knob", all[i].knob}, {"value", all[i].value}, {"settings", settings}, {"yes", errors[i].empty()}};
    if (!errors[i].empty()) cell["why"] = errors[i];
    one["combines"].push_back(std::move(cell));
  }
  return one;
}

// Generates the matrix in docs/concepts/algorithms.md. A test finds it by the enclosing HTML comments.
std::string to_markdown() {
  const std::vector<Names> rows = compatibility_matrix();
  std::string text = fmt::format(
      "<!-- combinations: written by `gossamer algorithms --markdown` -->\n|{}|\n|", fmt::join(rows[0], "|"));
  for (std::size_t column = 0; column < rows[0].size(); ++column) text += "---|";
  text += "\n";
  for (std::size_t row = 1; row < rows.size(); ++row)
    text += fmt::format("|`{}`|{}|\n", rows[row][0], fmt::join(rows[row].begin() + 1, rows[row].end(), "|"));
  return text + "<!-- end of combinations -->\n";
}

struct AlgorithmsFlags {
  std::string name;  // empty selects all algorithms
  bool json = false;
  bool markdown = false;
};

std::string describe_all_algorithms(const AlgorithmsFlags& flags) {
  if (flags.markdown) return to_markdown();
  if (!flags.json) return to_text();
  nlohmann::ordered_json all = nlohmann::ordered_json::array();
  for (const Algorithm& algorithm : algorithms()) all.push_back(to_json(algorithm));
  return all.dump(2) + "\n";
}

Result<std::string> describe_algorithms(const AlgorithmsFlags& flags) {
  if (flags.name.empty()) return describe_all_algorithms(flags);
  const Algorithm* algorithm =
      find_algorithm(flags.name == "auto" ? kDefaultAlgorithm : std::string_view(flags.name));
  if (!algorithm) {
    Names known;
    for (const Algorithm& each : algorithms()) known.emplace_back(each.name);
    return fail(Errc::invalid_argument,
                fmt::format("unknown algorithm {}; {}", flags.name, suggestion(flags.name, known)));
  }
  if (flags.markdown) return fail(Errc::invalid_argument, "--markdown covers all algorithms; omit the name");
  if (flags.json) return to_json(*algorithm).dump(2) + "\n";
  return to_text(*algorithm);
}

}  // namespace

Command algorithms_command() {
  const auto flags = std::make_shared<AlgorithmsFlags>();
  const auto run = [flags] {
    const Result<std::string> text = describe_algorithms(*flags);
    if (!text) return reject("gossamer algorithms", text.error());
    fmt::print("{}", *text);
    return 0;
  };
  return {.name = "algorithms",
          .help = "List the algorithms and the settings that they support",
          .arguments = {{"NAME", &flags->name,
                         "Show one algorithm's requirements and why it rejects certain settings"},
                        {"--json", &flags->json, "Print JSON"},
                        {.name = "--markdown",
                         .value = &flags->markdown,
                         .help = "Print the compatibility matrix as Markdown",
                         .excludes = "--json"}},
          .run = run};
}

}  // namespace gossamer
