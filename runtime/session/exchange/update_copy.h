// Keeps the model from before a step's update, in order to damp and scale that update
// (gossip/update/damping.h), and to mix its midpoint in an unstable run (gossip/update/stabilizer.h).
//
// VectorExchange has one, and so does each peer of the simulator's lockstep. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "gossip/chunk_store.h"
#include "gossip/update/damping.h"
#include "gossip/update/lookahead.h"
#include "gossip/update/stabilizer.h"
#include "runtime/config/options.h"

namespace gossamer {

// Returns the momentum from which a round with `remedy` predicts a model of `size` elements.
std::vector<MomentumRange> lookahead_with(Stabilizer::Remedy remedy, std::span<const MomentumRange> momentum,
                                          std::size_t size);

class UpdateCopy {
 public:
  // `options` and `stream` must outlive this object. Throws std::bad_alloc.
  UpdateCopy(const ExchangeOptions& options, const Layout& layout, Stream& stream);

  // Whether the run damps or looks ahead. If not, it must not begin an update.
  bool is_needed() const { return damps_ || options_.mixing.lookahead; }
  // Empty with lookahead. Its contents matter only within a step that gossips.
  std::span<float> memory() { return copy_.span(); }
  UpdateAdjuster& adjuster() { return adjuster_; }
  const UpdateAdjuster& adjuster() const { return adjuster_; }

  // Call one of these before the optimizer. The second takes SnapshotStore::prepare_lookahead()'s copy.
  void begin(VectorView model);
  void begin_with(std::vector<VectorSegment> copy);
  // Whether an update has begun since the last forget().
  bool has_begun() const { return !before_update_.empty(); }
  // Damps and scales the updates since then. REQUIRES: has_begun().
  void adjust(std::span<const TensorUpdate> updates, VectorView model, std::uint64_t rounding);
  // Call when anything but the optimizer changes the model.
  void forget() { before_update_.clear(); }

  // Whether the next two calls must surround a blocking round with this remedy. They do what lookahead_with()
  // does for a run with lookahead. In between, the copy holds the second half of the update.
  bool mixes_midpoint(Stabilizer::Remedy remedy) const;
  void move_to_midpoint(VectorView model);
  void return_from_midpoint(VectorView model);

 private:
  const ExchangeOptions& options_;
  Stream& stream_;
  const bool damps_;
  UpdateAdjuster adjuster_;
  std::optional<ChunkStore> format_;  // of `copy_`
  Buffer<float> copy_;
  std::vector<VectorSegment> before_update_;  // in either copy
};

}  // namespace gossamer
