// Parsers, formatters and type descriptions for option values. Internal to option_list.cc.
#pragma once

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <initializer_list>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/option_list.h"

namespace gossamer::option_values {

// Generic value types.

inline OptionValue flag(bool& field) {
  return {"true, false", [&field](const YamlValue& value, const Paths&) { field = value.boolean(); },
          [&field] { return std::string(field ? "true" : "false"); }};
}

template <class T>
OptionValue count(T& field, CountRange range = {}) {
  const bool is_unbounded = range.min == 0 && range.max >= 0xffffffff;
  return {
      is_unbounded ? "integer" : format_range(range),
      [&field, range](const YamlValue& value, const Paths&) { field = static_cast<T>(value.count(range)); },
      [&field] { return fmt::format("{}", field); }};
}

inline OptionValue number(double& field, NumberRange range = {}, std::string_view type = "") {
  return {type.empty() ? format_range(range) : std::string(type),
          [&field, range](const YamlValue& value, const Paths&) { field = value.number(range); },
          [&field] { return yaml_number(field); }};
}

inline OptionValue duration(Duration& field, NumberRange seconds) {
  return {"duration",
          [&field, seconds](const YamlValue& value, const Paths&) { field = value.duration(seconds); },
          [&field] { return yaml_duration(field); }};
}

inline OptionValue text(std::string& field, std::string type = "text") {
  return {std::move(type), [&field](const YamlValue& value, const Paths&) { field = value.text(); },
          [&field] { return field.empty() ? "" : yaml_text(field); }};
}

inline OptionValue path(std::string& field) {
  return {"path", [&field](const YamlValue& value, const Paths& paths) { field = paths.resolve(value); },
          text(field).text};
}

// The directory need not exist on every host.
inline OptionValue directory(std::string& field) {
  return {"path", [&field](const YamlValue& value, const Paths&) { field = Paths().resolve(value); },
          text(field).text};
}

template <class T>
OptionValue list(std::vector<T>& field, std::string type) {
  return {std::move(type),
          [&field](const YamlValue& value, const Paths&) {
            field.clear();
            for (const YamlValue& item : value.items())
              if constexpr (std::is_floating_point_v<T>)
                field.push_back(item.number(kPositive));
              else
                field.push_back(item.count({.min = 1, .max = 1 << 20}));
          },
          [&field] { return fmt::format("[{}]", fmt::join(field, ", ")); }};
}

// One of several names, each mapped to a value of T.
template <class T>
OptionValue choice(T& field, std::vector<std::pair<std::string_view, T>> choices) {
  std::vector<std::string_view> names;
  for (const auto& each : choices) names.push_back(each.first);
  return {fmt::format("{}", fmt::join(names, ", ")),
          [&field, names, choices](const YamlValue& value, const Paths&) {
            const std::size_t index = value.choice(names);
            if (index < choices.size()) field = choices[index].second;
          },
          [&field, choices] {
            const auto known = std::find_if(choices.begin(), choices.end(),
                                            [&](const auto& each) { return each.second == field; });
            return known == choices.end() ? std::string() : yaml_text(known->first);
          }};
}

inline OptionValue choice(std::string& field, std::initializer_list<std::string_view> names) {
  std::vector<std::pair<std::string_view, std::string>> choices;
  for (const std::string_view name : names) choices.emplace_back(name, name);
  return choice(field, std::move(choices));
}

// Any enumerator for which name() is defined, in numeric order.
template <class E>
OptionValue choice(E& field) {
  std::vector<std::pair<std::string_view, E>> choices;
  for (std::underlying_type_t<E> number = 0; number < 32; ++number)
    if (const E value{number}; name(value) != "unknown") choices.emplace_back(name(value), value);
  return choice(field, std::move(choices));
}

// Value types of individual options.

inline OptionValue algorithm(std::string& field) {
  std::vector<std::pair<std::string_view, std::string>> choices;
  for (const Algorithm& each : algorithms()) choices.emplace_back(each.name, each.name);
  choices.emplace_back(kCustomAlgorithm, kCustomAlgorithm);
  choices.emplace_back("auto", ExchangeOptions{}.algorithm);
  OptionValue value = choice(field, std::move(choices));
  value.type = "see `gossamer algorithms`";
  return value;
}

// An option that algorithms declare. It is parsed as the run's algorithm declares it, or else as `fallback`.
inline OptionValue algorithm_option(ExchangeOptions& run, const AlgorithmOption& fallback) {
  const auto declared = [&run, &fallback]() -> const AlgorithmOption& {
    const Algorithm* algorithm = find_algorithm(run.algorithm);
    const AlgorithmOption* option = algorithm ? algorithm->find_option(fallback.name) : nullptr;
    return option ? *option : fallback;
  };
  AlgorithmSettings& settings = run.mixing.options;
  const auto set = [&settings, declared](const YamlValue& value, const Paths&) {
    using Type = AlgorithmOption::Type;
    const AlgorithmOption& option = declared();
    const std::string key(option.name);
    if (option.automatic && value.is_scalar() && value.text() == "auto") return;
    if (option.type == Type::number) settings[key] = value.number(option.range);
    if (option.type == Type::flag) settings[key] = value.boolean();
    if (option.type == Type::choice && value.choice(option.choices) < option.choices.size())
      settings[key] = value.text();
    if (option.type == Type::integer) {
      const auto bound = [](double limit) {
        return static_cast<std::uint64_t>(std::clamp(limit, 0., 0x1p53));
      };
      settings[key] = static_cast<double>(value.count({bound(option.range.min), bound(option.range.max)}));
    }
  };
  const auto text = [&settings, declared]() -> std::string {
    const AlgorithmOption& option = declared();
    const auto found = settings.find(option.name);
    // An override of the graph or codec may make a conditional option inapplicable, so its default is
    // omitted.
    if (found == settings.end()) return option.applies ? "" : option.default_text();
    if (const double* number = std::get_if<double>(&found->second)) {
      if (option.type == AlgorithmOption::Type::integer) return fmt::format("{:.0f}", *number);
      return yaml_number(*number);
    }
    if (const bool* flag = std::get_if<bool>(&found->second)) return *flag ? "true" : "false";
    return yaml_text(std::get<std::string>(found->second));
  };
  return {fallback.valid_values(), set, text};
}

inline OptionValue bits(std::uint32_t& levels) {
  return {"2, 4, 8",
          [&levels](const YamlValue& value, const Paths&) {
            // count() returns 0 for an invalid value.
            const std::uint64_t bits = std::max<std::uint64_t>(value.count({.min = 2, .max = 8}), 2);
            if (!std::has_single_bit(bits)) value.fail("must be 2, 4 or 8");
            levels = (std::uint32_t{1} << (bits - 1)) - 1;
          },
          [&levels] { return fmt::format("{}", std::bit_width(levels) + 1); }};
}

// A seed option. It is omitted from the YAML output if it equals the top-level seed `all`.
inline OptionValue seed(std::uint64_t& field, const std::uint64_t& all) {
  OptionValue value = count(field);
  value.text = [&field, &all] { return field == all ? "" : fmt::format("{}", field); };
  return value;
}

inline OptionValue number_or_auto(double& field, NumberRange range) {
  const OptionValue given = number(field, range);
  return {"auto, or " + given.type,
          [&field, given](const YamlValue& value, const Paths& paths) {
            if (value.is_scalar() && value.text() == "auto")
              field = 0;
            else
              given.set(value, paths);
          },
          [&field] { return field == 0 ? "auto" : yaml_number(field); }};
}

// Accepts a duration ("10 min"), a step count ("500 steps") or "never".
inline OptionValue checkpoint_interval(CheckpointOptions& options) {
  return {"auto, duration, `N steps`, or never",
          [&options](const YamlValue& value, const Paths&) {
            const std::string text = value.text();
            options = {.keep = options.keep};
            if (text == "auto") return;
            options.automatic = false;
            options.every = {};
            if (text == "never") return;
            char* rest = nullptr;
            const std::uint64_t steps = std::strtoull(text.c_str(), &rest, 10);
            while (*rest == ' ') ++rest;
            if (rest == std::string_view("steps") || rest == std::string_view("step")) {
              if (steps == 0 || text.find('-') != std::string::npos)
                value.fail("must be at least 1 step; use `never` to disable checkpoints");
              options.every_steps = steps;
            } else {
              options.every = value.duration({.min = 0, .max = 31'536'000, .exclusive_min = true});
            }
          },
          [&options] {
            if (options.automatic && options.enabled()) return std::string("auto");
            if (options.every_steps > 0) return fmt::format("{} steps", options.every_steps);
            return options.enabled() ? yaml_duration(options.every) : std::string("never");
          }};
}

template <class T>
OptionValue straggler_value(OptionValue value, const T& straggler) {
  return {value.type, value.set,
          [&straggler, text = value.text] { return straggler.factor > 1 ? text() : ""; }};
}

}  // namespace gossamer::option_values
