// The options of a run file, each described once.
//
// Reader, writer, reference page, environment variables and programs that offer the options in another form
// go through this list.  A new option is a field of a struct and one line in options_of().
#pragma once

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "base/yaml.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// The folders to which relative paths refer.
struct Paths {
  std::string data_directory;         // GOSSAMER_DATA, or empty
  std::string layers_directory = {};  // of Overrides::layers
  bool check = false;              // files must exist

  // The absolute path for a value of the file, of a variable or of a flag.
  std::string resolve(const YamlValue& value) const;
  // Where a relative path of that value starts; empty: the current folder.
  std::string directory_of(const YamlValue& value) const;
};

// A field of a run, as text.
struct OptionValue {
  std::string type;                                         // "in (0, 1]", for people
  std::function<void(const YamlValue&, const Paths&)> set;  // REQUIRES: the value is present
  std::function<std::string()> text;                        // as YAML; empty where there is nothing to write
};

struct Option {
  std::string key;    // "trainer.optimizer.momentum"
  OptionValue value;  // set and text are empty for the parts of `topology`, which is read as a whole
  std::string_view help;
  // The option means something only where another one has a value of this list.
  struct With {
    std::string_view key;
    std::string_view values;  // "top-k, random-k"
    bool plain = false;       // so plain that the reference does not say it
  } with = {};
  std::string_view standard = {};  // "required", or what the reference has instead of the default value
};

// In the order in which they are written.  The options refer to `run` and must not outlive it.
std::vector<Option> options_of(RunConfig& run);

// The option whose value makes `option` meaningless, or null.  REQUIRES: both are of `all`.
const Option* ruled_out_by(const Option& option, const std::vector<Option>& all);

// Whether each value can be read by itself, whatever the others are.  Topologies are not built.
Result<> check_values(const OverrideLayer& layer);

// Presets and keys as docs/run-file.md lists them.
std::string options_as_markdown();

}  // namespace gossamer
