#include "gossip/algorithm_option.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>

#include "gossip/algorithms.h"

namespace gossamer {
namespace {

template <class T>
const T* find_setting(const AlgorithmSettings& settings, std::string_view name) {
  const auto found = settings.find(name);
  return found == settings.end() ? nullptr : std::get_if<T>(&found->second);
}

}  // namespace

double AlgorithmOption::number(const MixerSetup& setup) const {
  if (const double* value = find_setting<double>(setup.options, name)) return *value;
  return automatic ? automatic(setup) : default_value;
}

bool AlgorithmOption::flag(const MixerSetup& setup) const {
  const bool* value = find_setting<bool>(setup.options, name);
  return value != nullptr && *value;
}

std::string_view AlgorithmOption::choice(const MixerSetup& setup) const {
  const std::string* value = find_setting<std::string>(setup.options, name);
  return value ? *value : choices.front();
}

Result<> AlgorithmOption::check(const AlgorithmSettings& settings) const {
  if (!settings.contains(name)) return {};
  const double* value = find_setting<double>(settings, name);
  const std::string* text = find_setting<std::string>(settings, name);
  bool valid = false;
  switch (type) {
    case Type::number: valid = value && range.contains(*value); break;
    case Type::integer: valid = value && range.contains(*value) && *value == std::floor(*value); break;
    case Type::flag: valid = find_setting<bool>(settings, name) != nullptr; break;
    case Type::choice: valid = text && std::ranges::count(choices, *text) > 0; break;
  }
  if (valid) return {};
  return fail(Errc::invalid_argument,
              fmt::format("mixing.{} is invalid; valid values: {}", name, valid_values()));
}

std::string AlgorithmOption::valid_values() const {
  if (type == Type::flag) return "true, false";
  if (type == Type::choice) return fmt::format("{}", fmt::join(choices, ", "));
  std::string text;
  if (automatic) text += "auto, or ";
  if (type == Type::integer) text += "integer ";
  return text + format_range(range);
}

std::string AlgorithmOption::default_text() const {
  if (type == Type::flag) return "false";
  if (type == Type::choice) return std::string(choices.front());
  return automatic ? "auto" : yaml_number(default_value);
}

}  // namespace gossamer
