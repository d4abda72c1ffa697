// Says on which of a PyTorch task's samples each peer trains and tests. The samples stay in Python, and a
// *row* is an index into the user's training set or test set.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "trainer/batches.h"
#include "trainer/data.h"

namespace gossamer {

struct TorchSamples {
  Split sets;  // has no features, only Dataset::rows, and any class labels and owners
  // A user's metric need not be a mean over samples, so a subset of them would not estimate it.
  bool has_metrics = false;
};

struct TestRows {
  bool are_held_out = false;        // from the training set
  std::vector<std::uint32_t> rows;  // empty for the whole test set
  std::uint64_t count = 0;
};

// Immutable, and so thread-safe.
class TorchData {
 public:
  // Errors: those of split() and partition(); invalid_argument if the run does not suit the user's division
  // of the samples.
  static Result<TorchData> create(const RunConfig& run, const TorchSamples& samples, std::size_t peers);

  // Without the samples that are held out for validation, which replace the test set.
  const Split& sets() const { return sets_; }
  const std::vector<std::uint32_t>& shard(PeerId peer) const { return shards_.at(peer); }
  Batches batches(PeerId peer) const { return {shard(peer), batch_size_, peer, seed_}; }

  // `max_samples` is as in Task::evaluate().
  TestRows test_rows(PeerId peer, std::uint64_t max_samples) const;
  TestRows all_test_rows() const;

  // For the random layers and transforms of an evaluation, and of a batch.
  std::uint64_t test_seed(PeerId peer) const;
  std::uint64_t batch_seed(PeerId peer, std::uint64_t batch) const;

 private:
  using RowsByPeer = std::vector<std::vector<std::uint32_t>>;

  Split sets_;
  bool holds_out_ = false;
  bool has_metrics_ = false;
  RowsByPeer shards_;
  RowsByPeer own_tests_;  // empty if the peers share the test set
  std::size_t batch_size_ = 0;
  std::uint64_t seed_ = 0;
};

}  // namespace gossamer
