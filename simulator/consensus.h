// Lightweight gossip averaging for very large peer counts, without time, network or training.
//
// A full peer needs tens of kilobytes; here it is one row of an array. The arithmetic matches
// gossip/mixers/dpsgd.cc, so the results are bitwise identical to the engine's.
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
  std::uint64_t seed = 1;  // seeds the initial vectors (i.i.d. standard normal)
};

struct ConsensusOutcome {
  std::vector<double> distance;  // RMS distance to the initial mean, at the start and after each round
  double mean_drift = 0;         // |mean at the end - mean at the start|
  std::uint64_t payloads = 0;    // payloads that a real run would have sent
  std::vector<float> models;     // [peers, dimension], row-major
};

// Writes the initial vector of `peer`.
void consensus_start(std::uint64_t seed, PeerId peer, std::span<float> model);

// Fails with invalid_argument unless the weights of every round are doubly stochastic.
Result<ConsensusOutcome> run_consensus(const ConsensusSetup& setup);

}  // namespace gossamer::sim
