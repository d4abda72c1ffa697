// Mini-batch sampler. Internal to trainer/.
//
// Each epoch shuffles the shard based on (seed, peer, epoch) and drops the last incomplete batch, like
// drop_last=True in PyTorch. If the shard is smaller than the batch size, every batch is the whole shard.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "base/ids.h"

namespace gossamer {

class Batches {
 public:
  // REQUIRES: the shard is not empty, and batch_size > 0.
  Batches(std::vector<std::uint32_t> shard, std::size_t batch_size, PeerId peer, std::uint64_t seed);

  // Returns the sample indices for `step`, valid until the next call. The result does not depend on earlier
  // calls. Sequential access shuffles once per epoch and does not allocate.
  std::span<const std::uint32_t> at(std::uint64_t step);

  PeerId peer() const { return peer_; }
  std::size_t batch_size() const { return batch_size_; }
  std::uint64_t steps_per_epoch() const { return shard_.size() / batch_size_; }
  std::uint64_t samples() const { return shard_.size(); }

 private:
  void shuffle(std::uint64_t epoch);

  std::vector<std::uint32_t> shard_;
  std::size_t batch_size_;
  PeerId peer_;
  std::uint64_t seed_;
  std::vector<std::uint32_t> order_;  // permutation for epoch_
  std::uint64_t epoch_ = 0;
};

// The number of samples that Task::evaluate() takes from a test set of size `total`.
inline std::size_t evaluation_size(std::size_t total, std::uint64_t max_samples) {
  return max_samples == 0 || max_samples > total ? total : static_cast<std::size_t>(max_samples);
}

// Returns the index of the i-th of those `count` samples. They are evenly spaced, and so remain
// representative if the set is sorted by class. Each peer has its own offset, so that a mean over peers
// covers more samples.
inline std::size_t evaluation_sample(std::size_t i, std::size_t count, std::size_t total, PeerId peer) {
  return i * total / count + peer % (total / count);
}

}  // namespace gossamer
