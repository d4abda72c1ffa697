// Divides the training samples among the peers.
//
// Every sample belongs to exactly one peer. A partition is a pure function of its arguments, so every peer
// computes the whole partition and takes its own shard.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/result.h"
#include "trainer/data.h"

namespace gossamer {

// Checks the range of the options; needs no data.
Result<> validate(const PartitionOptions& options);

// The sample indices of each peer, ascending.
//
//   iid        a shuffled set cut into pieces whose sizes differ by at most one
//   by-label   the set sorted by label (shuffled within a label), cut into peers * shards pieces, which are
//              dealt at random (McMahan et al. 2017): each peer sees about `shards` classes
//   dirichlet  each class is divided by proportions drawn from Dirichlet(alpha) (Hsu et al. 2019)
//
// Every peer gets at least min_samples samples: while a peer has fewer, the peer with the most samples gives
// it one. Errors: invalid_argument if there are fewer than peers * min_samples samples, or if the scheme
// needs classes and the set has none.
Result<std::vector<std::vector<std::uint32_t>>> partition(const Dataset& data,
                                                          const PartitionOptions& options, std::size_t peers,
                                                          std::uint64_t seed);

}  // namespace gossamer
