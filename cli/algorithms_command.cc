#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdio>
#include <memory>
#include <nlohmann/json.hpp>
#include <regex>
#include <string>
#include <utility>
#include <vector>

#include "base/nearest.h"
#include "cli/commands.h"
#include "runtime/config/combinations.h"
#include "runtime/config/presets.h"
#include "runtime/report/table.h"

namespace gossamer {
namespace {

using Names = std::vector<std::string>;

// Why the algorithm does not go with each of `all`; empty where it does.
Names rejections(const Algorithm& algorithm, const std::vector<Choice>& all) {
  Names why;
  for (const Choice& choice : all) {
    const auto fits = combine(algorithm, {&choice, 1});
    why.push_back(fits ? "" : fits.error().message);
  }
  return why;
}

// What an algorithm is and needs, each fact with its heading.
std::vector<std::pair<std::string, std::string>> facts(const Algorithm& algorithm) {
  constexpr std::string_view kWeights[] = {
      "any", "what each peer keeps and gives away sums to 1", "rows and columns sum to 1",
      "rows and columns sum to 1, and both directions of an edge weigh the same"};
  constexpr std::string_view kShapes[] = {"any", "the same in every round", "a tree", "a star",
                                          "any, of a power of two of peers"};
  const Preset* preset = find_preset(algorithm.name);
  return {{"summary", std::string(algorithm.summary)},
          {"source", std::string(algorithm.source)},
          {"exchanges", algorithm.exchanges == Exchanges::gradient ? "gradients" : "models"},
          {"weights", std::string(kWeights[static_cast<std::size_t>(algorithm.weights)])},
          {"graph", std::string(kShapes[static_cast<std::size_t>(algorithm.shape)])},
          {"optimizer", algorithm.own_momentum ? "sgd without momentum" : "any"},
          {"preset", preset ? std::string(preset->why) : "the simplest graph that it can work with"}};
}

// All algorithms with all choices.
struct Grid {
  std::vector<Choice> columns = choices();
  std::vector<Names> why;  // by algorithm and choice

  Grid() {
    for (const Algorithm& algorithm : algorithms()) why.push_back(rejections(algorithm, columns));
  }

  // A table for each knob: its head, and then a row for each algorithm.
  std::vector<std::vector<Names>> tables() const {
    std::vector<std::vector<Names>> all;
    for (std::size_t column = 0; column < columns.size(); ++column) {
      if (column == 0 || columns[column].knob != columns[column - 1].knob) {
        all.push_back({{std::string(columns[column].knob)}});
        for (const Algorithm& algorithm : algorithms()) all.back().push_back({std::string(algorithm.name)});
      }
      all.back()[0].emplace_back(columns[column].value);
      for (std::size_t row = 0; row < why.size(); ++row)
        all.back()[row + 1].emplace_back(why[row][column].empty() ? "yes" : "-");
    }
    return all;
  }
};

std::string to_text() {
  std::string text;
  for (const Algorithm& algorithm : algorithms())
    text += fmt::format("{}\n    {}\n    {}\n", algorithm.name, algorithm.summary, algorithm.source);
  for (const std::vector<Names>& table : Grid().tables())
    text += "\n" + text_table(table.front(), {table.begin() + 1, table.end()});
  return text + "\nWhy not: gossamer algorithms NAME\n";
}

std::string to_text(const Algorithm& algorithm) {
  std::string text = fmt::format("{}\n", algorithm.name);
  for (const auto& [head, fact] : facts(algorithm)) text += fmt::format("  {:<10} {}\n", head, fact);
  const std::vector<Choice> all = choices();
  const Names why = rejections(algorithm, all);
  for (std::size_t i = 0; i < all.size(); ++i) {
    if (i == 0 || all[i].knob != all[i - 1].knob) text += fmt::format("\n{}\n", all[i].knob);
    text += fmt::format("  {:<17}  {}\n", all[i].value, why[i].empty() ? "yes" : "no: " + why[i]);
  }
  return text;
}

nlohmann::ordered_json to_json(const Algorithm& algorithm) {
  nlohmann::ordered_json one;
  one["name"] = algorithm.name;
  for (const auto& [head, fact] : facts(algorithm)) one[head] = fact;
  one["asynchronous"] = algorithm.asynchronous;
  one["keeps_mean"] = algorithm.keeps_mean;
  one["combines"] = nlohmann::ordered_json::array();
  const std::vector<Choice> all = choices();
  const Names why = rejections(algorithm, all);
  for (std::size_t i = 0; i < all.size(); ++i) {
    nlohmann::ordered_json settings;
    for (const Choice::Setting& setting : all[i].settings) settings[std::string(setting.key)] = setting.value;
    nlohmann::ordered_json cell = {
        {"knob", all[i].knob}, {"value", all[i].value}, {"settings", settings}, {"yes", why[i].empty()}};
    if (!why[i].empty()) cell["why"] = why[i];
    one["combines"].push_back(std::move(cell));
  }
  return one;
}

// The sentence with "it" instead of the name, so that one sentence can stand for several algorithms.
std::string about_it(const std::string& sentence, std::string_view name) {
  const std::regex whole_word(fmt::format("(^|[^A-Za-z0-9-]){}(?![A-Za-z0-9-])", name));
  return std::regex_replace(sentence, whole_word, "$1it");
}

// For docs/algorithms.md, between the two comments that a test looks for.
std::string to_markdown() {
  const Grid grid;
  std::string text = "<!-- combinations: written by `gossamer algorithms --markdown` -->\n";
  for (const std::vector<Names>& table : grid.tables()) {
    text += fmt::format("| {} |\n|", fmt::join(table[0], " | "));
    for (std::size_t column = 0; column < table[0].size(); ++column) text += "---|";
    for (std::size_t row = 1; row < table.size(); ++row)
      text += fmt::format("\n| `{}` | {} |", table[row][0],
                          fmt::join(table[row].begin() + 1, table[row].end(), " | "));
    text += "\n\n";
  }
  text += "| | algorithms | why not |\n|---|---|---|\n";
  for (std::size_t column = 0; column < grid.columns.size(); ++column) {
    std::vector<std::pair<std::string, std::string>> reasons;  // sentence, algorithms
    for (std::size_t row = 0; row < grid.why.size(); ++row) {
      if (grid.why[row][column].empty()) continue;
      const std::string name(algorithms()[row].name), sentence = about_it(grid.why[row][column], name);
      const auto same = std::ranges::find(reasons, sentence, &std::pair<std::string, std::string>::first);
      if (same == reasons.end())
        reasons.emplace_back(sentence, name);
      else
        same->second += ", " + name;
    }
    for (const auto& [sentence, names] : reasons)
      text += fmt::format("| {}: {} | {} | {} |\n", grid.columns[column].knob, grid.columns[column].value,
                          names, sentence);
  }
  return text + "<!-- end of combinations -->\n";
}

}  // namespace

Command algorithms_command() {
  struct Flags {
    std::string name;
    bool json = false, markdown = false;
  };
  const auto flags = std::make_shared<Flags>();
  const auto run = [flags] {
    const auto rejected = [](const std::string& why) {
      return reject("gossamer algorithms", {Errc::invalid_argument, why});
    };
    const Algorithm* one = find_algorithm(flags->name);
    if (!flags->name.empty() && !one) {
      Names known;
      for (const Algorithm& algorithm : algorithms()) known.emplace_back(algorithm.name);
      return rejected(
          fmt::format("there is no algorithm {}; {}", flags->name, suggestion(flags->name, known)));
    }
    if (one && flags->markdown) return rejected("--markdown is about all algorithms; leave the name away");
    if (flags->json) {
      nlohmann::ordered_json all = nlohmann::ordered_json::array();
      if (!one)
        for (const Algorithm& algorithm : algorithms()) all.push_back(to_json(algorithm));
      fmt::print("{}\n", (one ? to_json(*one) : all).dump(2));
    } else {
      fmt::print("{}", flags->markdown ? to_markdown() : one ? to_text(*one) : to_text());
    }
    return 0;
  };
  return {
      .name = "algorithms",
      .help = "The algorithms, and which settings go with which of them",
      .arguments = {{"NAME", &flags->name,
                     "Only this one: what it needs, and why it does not go with what it does not go with"},
                    {"--json", &flags->json, "For programs"},
                    {.name = "--markdown",
                     .value = &flags->markdown,
                     .help = "The tables of docs/algorithms.md, of all algorithms",
                     .excludes = "--json"}},
      .run = run};
}

}  // namespace gossamer
