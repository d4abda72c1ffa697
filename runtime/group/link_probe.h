// Measures the links of the data plane; see Group::measure_links().
#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "runtime/group/collectives.h"

namespace gossamer {

// Sends this many bytes, and returns the seconds until an empty reply has arrived.
using ProbeRoundTrip = std::function<Result<double>(std::size_t bytes)>;

// Measures a link's latency and sustained throughput in at most 16 round trips. The probes grow from
// `first` to at most `largest` bytes, but only until they take long enough, so a slow link costs little time.
Result<LinkEstimate> measure_link(const ProbeRoundTrip& round_trip, std::size_t first, std::size_t largest);

// Collective. Requires fixed membership.
Result<std::vector<LinkEstimate>> probe_links(const SessionEnv& env, const DataPlane& data,
                                              const PeerTracker& peers, Collectives& collectives);

// Measures the link from this peer to `partner`, which names this peer in its own call. All peers must call
// it, and one without a partner passes its own rank. Returns nullopt if the partner is absent, cannot be
// reached, or fails.
Result<std::optional<ProbedLink>> probe_partner(const SessionEnv& env, const DataPlane& data,
                                                const PeerTracker& peers, Collectives& collectives,
                                                PeerId partner);

}  // namespace gossamer
