// Measures the links of the data plane; see Group::measure_links().
#pragma once

#include <vector>

#include "runtime/session/group/collectives.h"

namespace gossamer {

// Collective. Requires fixed membership.
Result<std::vector<LinkEstimate>> probe_links(const SessionWorld& world, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives);

}  // namespace gossamer
