// Averaging by gossip alone, for more peers than fit into memory with an engine each.
//
// A peer with an engine, a transport and mailboxes takes tens of kilobytes.  Here each peer is a row of one
// array.  The topologies are the same objects, and the arithmetic is that of gossip/mixers/dpsgd.cc.  The
// models therefore have the same bits as those of a run with engines, and a test compares them.  There is no
// time, no network and no training.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"

namespace gossamer::sim {

struct ConsensusSetup {
  const Topology* topology = nullptr;
  std::size_t dimension = 1;
  std::uint64_t rounds = 20;
  std::uint64_t seed = 1;  // of the starting vectors: independent standard normals
};

struct ConsensusOutcome {
  std::vector<double>
      distance;  // sqrt of the mean over peers of |x_i - start's mean|^2, before and after each round
  double mean_drift = 0;       // |mean at the end - mean at the start|
  std::uint64_t payloads = 0;  // that a real run would have sent
  std::vector<float> models;   // peers * dimension, row by row
};

// The starting vector of one peer.
void consensus_start(std::uint64_t seed, PeerId peer, std::span<float> model);

// Errors: invalid_argument if the weights of some round do not keep the mean.
Result<ConsensusOutcome> run_consensus(const ConsensusSetup& setup);

}  // namespace gossamer::sim
