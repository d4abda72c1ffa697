// Creates and owns the mixers of a session. A Mixer implements the algorithm for one range of the model.
//
// The model is divided in three ways:
// - A bucket is a range of tensors that the backward pass completes together. Each has one mixer.
// - A chunk is a part of a bucket that is mixed on its own, which bounds the memory of large models.
// - A group is a run of adjacent buckets that the engine exchanges as one payload. It has a single bucket,
//   unless BucketTuner has fused several.
//
// Not thread-safe. Hold the engine's lock to use or replace the mixers.
#pragma once

#include <map>
#include <memory>
#include <vector>

#include "gossip/algorithms.h"
#include "gossip/engine.h"
#include "gossip/fusion.h"
#include "gossip/outer_optimizer.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/options.h"
#include "runtime/group/data_plane/session_env.h"

namespace gossamer {

class BucketMixers {
 public:
  // The references must outlive this object.
  BucketMixers(const ExchangeOptions& options, const SessionEnv& env, PeerId rank, const Topology& topology,
               const Compressor& compressor, const Layout& layout);

  // Creates fresh mixers. Must be called before all other methods, and again to discard the algorithm state.
  // Frees the previous mixers first, so pass groups() to the engine before it runs again.
  Result<> reset();
  // Likewise with new chunks, after the number of gossip fragments in the options has changed.
  Result<> split_again();
  // Likewise with a new BufferPlan, after the hops or the overlap have changed.
  Result<> plan_again();
  // Starts a group at each of the bucket indices in `firsts`.
  void regroup(std::vector<std::size_t> firsts);
  // Frees the mixers that regroup() replaced. Call it once the engine uses the new groups().
  void release_replaced() { replaced_.clear(); }

  std::span<const Bucket> buckets() const { return buckets_; }
  const BufferPlan& buffers() const { return *buffers_; }
  Mixer& mixer(std::size_t bucket) const { return *mixers_[bucket]; }
  std::span<const EngineBucket> groups() const { return groups_; }
  // The mixer of each chunk, with its offset in the model.
  std::span<const EngineBucket> chunks() const { return chunks_; }
  // The temporaries that the mixers share.
  const std::shared_ptr<ScratchPool>& scratch() const { return scratch_; }
  // The outer optimizer of each chunk, by offset. Empty with synchronization.average_every.
  const std::map<std::size_t, OuterOptimizer*>& outer_optimizers() const { return outer_optimizers_; }
  std::size_t group_of(std::size_t bucket) const;
  std::size_t group_size(std::size_t group) const;

  // Whether the groups are chosen from measurements (bucket_mib: auto).
  bool auto_tuned() const { return options_.overlap == Overlap::layerwise && options_.bucket_mib == 0; }
  // Returns the argument for regroup(), given the time in seconds at which each gradient becomes ready.
  std::vector<std::size_t> plan(std::span<const float> ready, const ExchangeCost& cost) const;
  // The largest payload of any group, in bytes.
  std::size_t payload_size_max() const;

  Result<std::unique_ptr<Mixer>> make_mixer(const Layout& layout, std::size_t index) const;

 private:
  MixerSetup setup_for(const Layout& layout, std::size_t index) const;

  const ExchangeOptions& options_;
  const SessionEnv& env_;
  PeerId rank_;
  const Topology& topology_;
  const Compressor& compressor_;
  std::unique_ptr<BufferPlan> buffers_;
  std::vector<Bucket> buckets_;
  std::shared_ptr<ScratchPool> scratch_;
  std::vector<std::unique_ptr<Mixer>> mixers_;    // by bucket
  std::vector<std::unique_ptr<Mixer>> fused_;     // of the groups that have several buckets
  std::vector<std::unique_ptr<Mixer>> replaced_;  // see release_replaced()
  std::vector<std::size_t> firsts_;               // the first bucket of each group
  std::vector<EngineBucket> groups_;
  std::vector<EngineBucket> chunks_;
  std::map<std::size_t, OuterOptimizer*> outer_optimizers_;
};

}  // namespace gossamer
