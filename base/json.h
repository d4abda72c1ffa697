// Typed JSON accessors. Include this header only from .cc files, because nlohmann/json is slow to compile.
#pragma once

#include <fmt/format.h>

#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <string>
#include <string_view>

#include "base/input_limits.h"
#include "base/result.h"

namespace gossamer {

inline Result<nlohmann::json> parse_json_object(std::string_view text) {
  GOSSAMER_TRY(check_json_depth(text));
  try {
    nlohmann::json value = nlohmann::json::parse(text);
    if (!value.is_object()) return fail(Errc::corrupt, "expected a JSON object");
    return value;
  } catch (const nlohmann::json::exception& problem) {
    return fail(Errc::corrupt, problem.what());
  }
}

// JSON has no literals for infinities, so they become the strings "Infinity" and "-Infinity". NaN becomes
// null.
inline nlohmann::json real_to_json(double value) {
  if (std::isinf(value)) return value > 0 ? "Infinity" : "-Infinity";
  return value;
}
inline bool is_real(const nlohmann::json& value) {
  return value.is_number() || value.is_null() || value == "Infinity" || value == "-Infinity";
}
// REQUIRES: is_real(value).
inline double real_from_json(const nlohmann::json& value) {
  if (value.is_string()) return value == "Infinity" ? HUGE_VAL : -HUGE_VAL;
  return value.is_null() ? std::numeric_limits<double>::quiet_NaN() : value.get<double>();
}

// Reads members by key and records the first type error. A missing key leaves its output unchanged.
class ObjectReader {
 public:
  using Json = nlohmann::json;

  explicit ObjectReader(const Json& object) : object_(object) {}

  void operator()(const char* key, double& to) {
    if (const Json* value = find(key, "a number or null", is_real)) to = real_from_json(*value);
  }
  void operator()(const char* key, std::map<std::string, double>& to) {
    const Json* values = object(key);
    if (!values) return;
    ObjectReader inner(*values);
    for (const auto& item : values->items()) inner(item.key().c_str(), to[item.key()]);
    if (problem_.empty()) problem_ = inner.problem_;
  }
  template <class T>
  requires std::is_unsigned_v<T>
  void operator()(const char* key, T& to) {
    const auto fits = [](const Json& value) {
      return value.is_number_unsigned() && value.get<std::uint64_t>() <= std::numeric_limits<T>::max();
    };
    if (const Json* value = find(key, "a non-negative integer", fits)) to = value->get<T>();
  }
  void operator()(const char* key, bool& to) {
    if (const Json* value = find(key, "a boolean", &Json::is_boolean)) to = value->get<bool>();
  }
  void operator()(const char* key, std::string& to) {
    if (const Json* value = find(key, "a string", &Json::is_string)) to = value->get<std::string>();
  }
  // Returns null if `key` is missing or has the wrong type. Only the latter is an error.
  const Json* object(const char* key) { return find(key, "an object", &Json::is_object); }
  const Json* array(const char* key) { return find(key, "an array", &Json::is_array); }

  Result<> done() const { return problem_.empty() ? Result<>() : fail(Errc::corrupt, problem_); }

 private:
  template <class Fits>
  const Json* find(const char* key, std::string_view wanted, Fits fits) {
    const auto at = object_.find(key);
    if (at == object_.end()) return nullptr;
    if (std::invoke(fits, *at)) return &*at;
    if (problem_.empty()) problem_ = fmt::format("'{}' should be {}", key, wanted);
    return nullptr;
  }

  const Json& object_;
  std::string problem_;
};

}  // namespace gossamer
