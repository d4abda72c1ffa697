// Compares what an algorithm declares in its Algorithm entry with the topology, codec and synchronization
// mode of a mixer. The validator (runtime/config/check_run.h) applies these rules before a run starts.
#pragma once

#include <optional>
#include <string_view>

#include "gossip/algorithms.h"
#include "gossip/conflict.h"

namespace gossamer {

// Returns an adjective such as "doubly stochastic".
std::string_view describe(Weights weights);

// Whether one peer's edges in one round meet a requirement on W.
bool satisfies(const Neighbourhood& edges, Weights weights);

// Returns the first requirement that `setup` does not meet. Checks the edges of setup.self over one period,
// up to 64 rounds. Only rank 0 checks global properties, such as being a tree.
std::optional<Conflict> unmet_requirement(const Algorithm& algorithm, const MixerSetup& setup);

}  // namespace gossamer
