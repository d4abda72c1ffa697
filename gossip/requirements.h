// Checks whether an algorithm, a topology, a codec and a synchronization fit together.
#pragma once

#include "base/result.h"

namespace gossamer {

struct Algorithm;
struct MixerSetup;

// Checks the edges of setup.self over one period, at most 64 rounds.  Only peer 0 checks properties of the
// whole graph, such as being a tree.  Errors: invalid_argument with the reason and the nearest choice that
// works.
Result<> check_requirements(const Algorithm& algorithm, const MixerSetup& setup);

}  // namespace gossamer
