// Flattens a config into named fields, for consistency checks between peers and against saved state.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "runtime/config/run_config.h"
#include "runtime/control/control.h"

namespace gossamer {

// Returns the settings on which the peers must agree (OptionScope::job), such as {"trainer.steps", "20"}.
std::vector<ConfigField> settings_of(const RunConfig& run);
// Likewise for the part of a config that a session knows.
std::vector<ConfigField> exchange_settings(const ExchangeOptions& options);

// Returns the settings that saved algorithm state depends on (OptionScope::checkpoint), and the model's
// shapes. Those that are left to the run's plan are `auto`.
std::vector<ConfigField> algorithm_settings(const ExchangeOptions& options, const Layout& layout);
// Likewise with the values in use, for the options of a session that has applied its plan.
std::vector<ConfigField> algorithm_fields(ExchangeOptions options, const Layout& layout);

// The form in which a checkpoint keeps such fields: their values by name.
using SavedSettings = std::map<std::string, std::string>;
SavedSettings by_name(const std::vector<ConfigField>& fields);

struct ChangedSetting {
  std::string name;
  std::string saved;
  std::string current;
};
// Returns the first setting that keeps a job from continuing the saved algorithm state, if there is one.
// A config key that `saved` lacks counts as having had its default, because the release that saved may not
// have known it. The default of a new key must therefore keep the earlier behaviour.
std::optional<ChangedSetting> find_changed_setting(const SavedSettings& saved, const SavedSettings& current);

// Returns a field that holds a hash of `content`, for values that are too long to display.
ConfigField fingerprint(std::string name, std::string_view content);

std::uint64_t hash_of(const std::vector<ConfigField>& fields);

}  // namespace gossamer
