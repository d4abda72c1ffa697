// Flattens a config into named fields, for consistency checks between peers and against saved state.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "runtime/config/run_config.h"
#include "runtime/control/control.h"

namespace gossamer {

// Returns fields such as {"trainer.steps", "20"}. Omits host-specific values such as paths and interfaces.
std::vector<ConfigField> settings_of(RunConfig run);

// Returns the settings that saved algorithm state depends on, apart from the rank and the number of peers.
// Those that are left to the run's plan are `auto`.
std::vector<ConfigField> algorithm_settings(const ExchangeOptions& options, const Layout& layout);
// Likewise with the values in use, for the options of a session that has applied its plan.
std::vector<ConfigField> algorithm_fields(ExchangeOptions options, const Layout& layout);

// Returns a field that holds a hash of `content`, for values that are too long to display.
ConfigField fingerprint(std::string name, std::string_view content);

std::uint64_t hash_of(const std::vector<ConfigField>& fields);

}  // namespace gossamer
