// Computes a round of uncompressed D-PSGD on a dense graph, with bitwise the results of its mixers.
//
// The mixers take one peer at a time, so each reads all its neighbours' models from a distant cache. This
// function takes a block of columns at a time, which stays in the core's own cache for all peers.
#pragma once

#include <span>

#include "base/result.h"
#include "runtime/config/options.h"
#include "simulator/lockstep/peer_threads.h"
#include "topologies/topology.h"

namespace gossamer::sim {

struct DenseRow {
  std::span<float> values;
  std::span<const Edge> in;
  double* squared_norm = nullptr;  // the square of the correction is added to it
};

// Whether a round is nothing but one weighted average of the neighbours' exact models.
bool only_averages_models(const ExchangeOptions& options);

// Mixes the rows in place. They are by rank, and have the same size. Errors: diverged, out of memory.
Result<> mix_dense_rows(PeerThreads& threads, std::span<const DenseRow> rows);

}  // namespace gossamer::sim
