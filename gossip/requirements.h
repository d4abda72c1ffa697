// Validates a combination of algorithm, topology, codec and synchronization mode.
#pragma once

#include "base/result.h"

namespace gossamer {

struct Algorithm;
struct MixerSetup;

// Checks the edges of setup.self over one period, up to 64 rounds. Only rank 0 checks global properties, such
// as being a tree. Fails with invalid_argument and suggests a supported alternative.
Result<> check_requirements(const Algorithm& algorithm, const MixerSetup& setup);

}  // namespace gossamer
