// The registry of config options.
//
// The parser, the YAML writer, the reference page, the environment variables, the comparison between peers
// and the settings in a checkpoint are all derived from this list. To add an option, add a struct field and
// one entry in options_of(), with its scope and the conditions under which it has an effect. Options of
// individual algorithms are declared by them (gossip/algorithm_option.h).
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "base/yaml.h"
#include "base/yaml_writer.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// Base directories for relative paths.
struct Paths {
  std::string data_directory;  // GOSSAMER_DATA, or empty
  bool check = false;          // require files to exist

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

// A requirement for an option to have an effect. Setting the option when it is not met is an error.
struct Condition {
  std::vector<std::string_view> keys;  // the options that decide it; they must be read earlier
  // Without `holds`, the values that the only key must have, e.g. "top-k, random-k". That key must itself
  // apply. With `holds`, a phrase that completes "applies only", e.g. "with a dataset".
  std::string where;
  std::function<bool()> holds = {};
  bool by_command = false;  // the command decides it, with the precedence of a flag

  // Returns the values that `where` lists. REQUIRES: `holds` is not set.
  std::vector<std::string_view> values() const;
};

// Where an option must have the same value. Each scope includes the ones before it.
enum class OptionScope : std::uint8_t {
  // Each process may have its own value, such as a path, a network interface or a flag for one start.
  process,
  // The peers compare their values when they meet. A job that resumes may have another value. The peers of a
  // training script compare only the fields of ExchangeOptions.
  job,
  // The saved state of the algorithm depends on the value, so checkpoints record it. A job that resumes with
  // another value starts from the averaged model. The field must be one of ExchangeOptions, and its default
  // must keep the behaviour of the releases before it.
  checkpoint,
};

struct Option {
  OptionScope scope;
  std::string key;        // dotted path, e.g. "trainer.optimizer.momentum"
  OptionValue value;      // `set` and `text` are empty for topology keys, which read_topology() parses
  std::string_view help;  // empty for an option that algorithms declare and describe
  std::vector<Condition> conditions = {};
  std::string_view default_text = {};  // "required", or a description of the default
};

// Returns all options in output order. They refer to `run` and must not outlive it. The `trainer` section is
// read first, and the others in this order.
std::vector<Option> options_of(RunConfig& run);

// REQUIRES: `all` has the key.
const Option& option_for(std::string_view key, const std::vector<Option>& all);

// Returns a condition that prevents `option` from having an effect, or null.
const Condition* unmet_condition(const Option& option, const std::vector<Option>& all);

// Returns the keys that have an effect in `run` and at least the given scope, with their values, in output
// order. REQUIRES: the topology is valid.
std::vector<YamlEntry> entries_in_scope(RunConfig run, OptionScope scope);

// Validates each value in isolation. Does not build topologies.
Result<> check_values(const OverrideLayer& layer);

enum class KeyGroup : std::uint8_t { general, algorithms, trainer };

// Returns one table of the key reference, as it appears in the documentation.
std::string options_as_markdown(KeyGroup group);

}  // namespace gossamer
