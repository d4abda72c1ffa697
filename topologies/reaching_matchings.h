// The family `matchings` with the option `reaches_all`.
#pragma once

#include <cstddef>
#include <memory>

#include "topologies/topology.h"

namespace gossamer {

// Returns a schedule of matchings in one period of which every model reaches every peer. Each peer has at
// most ceil(log2 peers) neighbours. That is also the period, which is one round longer if `peers` is odd.
std::unique_ptr<Topology> make_reaching_matchings(std::size_t peers);

}  // namespace gossamer
