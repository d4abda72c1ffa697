// The names of the keys in a topology file.
#pragma once

#include "base/yaml.h"

namespace gossamer {

// Records an error for a key that no topology has, in the root mapping of a topology or in one of its graphs.
// Which keys apply depends on the others, so reading the graph first could blame one that is spelled
// correctly.
void reject_misspelled_topology_keys(const YamlMap& topology);

}  // namespace gossamer
