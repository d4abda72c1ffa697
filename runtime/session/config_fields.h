// What must be equal at all peers of a run, as facts that an error can name.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "runtime/config/run_config.h"
#include "runtime/control/control.h"

namespace gossamer {

// "trainer.steps" is 20, and so on, without what each host may call otherwise: files, networks.
std::vector<ConfigField> settings_of(RunConfig run);

// Of something that is too long to be told.
ConfigField fingerprint(std::string name, std::string_view content);

std::uint64_t hash_of(const std::vector<ConfigField>& facts);

}  // namespace gossamer
