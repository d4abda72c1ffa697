// The validator's rules about the graph of a run (see check_run.h). `topology` must be built from
// `run.topology`.
//
// Graphs with millions of edges per period are checked only in part, so that a run starts promptly.
#pragma once

#include <optional>

#include "gossip/conflict.h"
#include "runtime/config/options.h"
#include "topologies/topology.h"

namespace gossamer {

// Rejects weights that the algorithm does not support.
std::optional<Conflict> mixing_weights_conflict(const ExchangeOptions& run, const Topology& topology);

// Rejects a graph that is not strongly connected, unless the topology allows that.
std::optional<Conflict> connectivity_conflict(const ExchangeOptions& run, const Topology& topology);

// Rejects a connected graph on which the models oscillate or diverge, such as an even ring without self
// weights.
std::optional<Conflict> consensus_conflict(const Topology& topology);

}  // namespace gossamer
