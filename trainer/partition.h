// Partitions the training set across peers.
//
// Every sample is assigned to exactly one peer. The result is deterministic, so each peer computes the full
// partition locally and keeps its own shard.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/result.h"
#include "trainer/data.h"

namespace gossamer {

// Returns the sorted sample indices of each peer.
//
//   iid        shuffles the data and splits it into shards whose sizes differ by at most one
//   by-label   sorts by label (shuffled within a label), splits into peers * shards parts and assigns
//              them randomly, so each peer sees about `shards` classes (McMahan et al. 2017)
//   dirichlet  splits each class by proportions drawn from Dirichlet(alpha) (Hsu et al. 2019)
//   equal-dirichlet  draws each peer's proportions of the classes instead, and fills shards of equal size
// Samples are then moved from the largest shard until every peer has at least min_samples.
// Errors: invalid_argument if there are fewer than peers * min_samples samples, or if a class-based scheme is
// used with a regression dataset.
Result<std::vector<std::vector<std::uint32_t>>> partition(const Dataset& data,
                                                          const PartitionOptions& options, std::size_t peers,
                                                          std::uint64_t seed);

}  // namespace gossamer
