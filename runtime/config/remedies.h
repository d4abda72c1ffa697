// Finds out which remedies of a conflict lead to a valid config. Only the validator (check_run.h) uses this.
#pragma once

#include <optional>
#include <vector>

#include "gossip/conflict.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// Returns the first conflict in a config, or nullopt if it is valid.
using ConflictFinder = std::optional<Conflict> (*)(const RunConfig&);

// Returns those `candidates` after which `run` loads without an error and `find` reports no conflict. A
// result also removes the keys that would no longer have an effect.
//
// If every candidate only reveals another conflict, returns one remedy that resolves those as well. The
// search for it is bounded, so the result may be empty.
std::vector<Remedy> accepted_remedies(const RunConfig& run, const std::vector<Remedy>& candidates,
                                      ConflictFinder find);

}  // namespace gossamer
