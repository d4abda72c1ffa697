#include "base/yaml_writer.h"

#include <fmt/format.h>

#include <algorithm>

namespace gossamer {
namespace {

// Ends each line with a newline, and indents it by `depth` levels.
std::string indent_lines(std::string_view lines, std::size_t depth) {
  std::string text;
  while (!lines.empty()) {
    const std::string_view line = lines.substr(0, lines.find('\n'));
    text += fmt::format("{:{}}{}\n", "", 2 * depth, line);
    lines.remove_prefix(std::min(line.size() + 1, lines.size()));
  }
  return text;
}

}  // namespace

std::string yaml_mapping(std::span<const YamlEntry> entries) {
  std::string text;
  std::string_view previous;
  for (const YamlEntry& entry : entries) {
    const std::string_view key = entry.key;
    std::size_t depth = 0;
    std::size_t begin = 0;  // of the part of the key at that depth
    for (std::size_t dot = key.find('.'); dot != key.npos; dot = key.find('.', begin)) {
      const bool is_open = previous.starts_with(key.substr(0, dot + 1));
      if (!is_open) text += indent_lines(fmt::format("{}:", key.substr(begin, dot - begin)), depth);
      begin = dot + 1;
      ++depth;
    }
    if (entry.is_block()) {
      text += indent_lines(fmt::format("{}:", key.substr(begin)), depth);
      text += indent_lines(entry.value, depth + 1);
    } else {
      text += indent_lines(fmt::format("{}: {}", key.substr(begin), entry.value), depth);
    }
    previous = key;
  }
  return text;
}

std::string yaml_list_item(std::string_view value) { return indent_lines(value, 1).replace(0, 1, "-"); }

}  // namespace gossamer
