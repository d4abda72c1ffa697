// Writes nested YAML from a flat list of keys. base/yaml.h formats the scalars.
#pragma once

#include <span>
#include <string>
#include <string_view>

namespace gossamer {

struct YamlEntry {
  std::string key;  // dotted path, e.g. "trainer.optimizer.momentum"
  // YAML on one line without a newline, or a block of list items from yaml_list_item().
  std::string value;

  bool is_block() const { return value.ends_with('\n'); }
};

// Returns a block mapping with the entries in their order. REQUIRES: the keys of a section are adjacent.
std::string yaml_mapping(std::span<const YamlEntry> entries);

// Returns an item of a block list. `value` is YAML on one line, or the result of yaml_mapping().
std::string yaml_list_item(std::string_view value);

}  // namespace gossamer
