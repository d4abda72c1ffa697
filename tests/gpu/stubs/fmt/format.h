// Minimal fmt::format for hosts without fmt. Supports only plain "{}" fields, which is all that kernels/
// uses.
#pragma once

#include <cstdio>
#include <sstream>
#include <string>
#include <string_view>

namespace fmt {

template <class... Arguments>
std::string format(std::string_view text, const Arguments&... arguments) {
  std::ostringstream to;
  const auto put = [&](const auto& argument) {
    const std::size_t at = text.find("{}");
    to << text.substr(0, at) << argument;
    text.remove_prefix(at == std::string_view::npos ? text.size() : at + 2);
  };
  (put(arguments), ...);
  to << text;
  return to.str();
}

template <class... Arguments>
void print(std::FILE* file, std::string_view text, const Arguments&... arguments) {
  std::fputs(fmt::format(text, arguments...).c_str(), file);
}

template <class... Arguments>
void print(std::string_view text, const Arguments&... arguments) {
  fmt::print(stdout, text, arguments...);
}

}  // namespace fmt
