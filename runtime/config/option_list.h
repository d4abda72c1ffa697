// The registry of config options.
//
// The parser, the YAML writer, the reference page and the environment variables are all derived from this
// list. To add an option, add a struct field and one entry in options_of().
#pragma once

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "base/yaml.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// Base directories for relative paths.
struct Paths {
  std::string data_directory;         // GOSSAMER_DATA, or empty
  std::string layers_directory = {};  // for values from Overrides::layers
  bool check = false;                 // require files to exist

  // Returns `value` as an absolute path. Errors are recorded in its document.
  std::string resolve(const YamlValue& value) const;
  // Returns the directory that `value` is relative to; empty means the working directory.
  std::string directory_of(const YamlValue& value) const;
};

// Parses and formats one field of a RunConfig.
struct OptionValue {
  std::string type;                                         // for the reference, e.g. "in (0, 1]"
  std::function<void(const YamlValue&, const Paths&)> set;  // REQUIRES: the value is present
  std::function<std::string()> text;                        // returns YAML, or "" to omit the key
};

struct Option {
  std::string key;    // dotted path, e.g. "trainer.optimizer.momentum"
  OptionValue value;  // `set` and `text` are empty for topology keys, which read_topology() parses
  std::string_view help;
  // Restricts the option to configs in which `key` has one of `values`.
  struct Condition {
    std::string_view key;
    std::string_view values;  // comma-separated, e.g. "top-k, random-k"
    bool hidden = false;      // omit the condition from the reference
  } condition = {};
  std::string_view default_text = {};  // "required", or a description of the default
};

// Returns all options in output order. They refer to `run` and must not outlive it.
std::vector<Option> options_of(RunConfig& run);

// Returns the option whose value makes `option` inapplicable, or null. REQUIRES: `option` is in `all`.
const Option* ruled_out_by(const Option& option, const std::vector<Option>& all);

// Validates each value in isolation. Does not build topologies.
Result<> check_values(const OverrideLayer& layer);

// Returns the preset and key reference of docs/configuration.md.
std::string options_as_markdown();

}  // namespace gossamer
