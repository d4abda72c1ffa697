// Distributes the initial model over the data transport.
#pragma once

#include <span>

#include "runtime/session/collectives.h"

namespace gossamer {

// Collective, before the first round. Copies rank 0's `buffers` to all peers along a pipelined chain in rank
// order. If a peer of an elastic run fails, the peers that lack data form a new chain.
Result<> broadcast_model(std::span<const std::span<std::byte>> buffers, DataPlane& data, PeerTracker& peers,
                         WaitLoop& wait, Collectives& collectives);

}  // namespace gossamer
