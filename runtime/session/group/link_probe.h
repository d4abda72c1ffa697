// Measures the links of the data plane; see Group::measure_links().
#pragma once

#include <optional>
#include <vector>

#include "runtime/session/group/collectives.h"

namespace gossamer {

// Collective. Requires fixed membership.
Result<std::vector<LinkEstimate>> probe_links(const SessionWorld& world, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives);

// Measures the link from this peer to `partner`, which names this peer in its own call. All peers must call
// it, and one without a partner passes its own rank. The probes grow only until they take a tenth of a
// second, so a slow link costs little time. Returns nullopt if the partner is absent, cannot be reached, or
// fails.
Result<std::optional<ProbedLink>> probe_partner(const SessionWorld& world, const DataPlane& data,
                                                const PeerTracker& peers, Collectives& collectives,
                                                PeerId partner);

}  // namespace gossamer
