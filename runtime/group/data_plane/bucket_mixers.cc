#include "runtime/group/data_plane/bucket_mixers.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "gossip/chunked_mixer.h"
#include "runtime/config/composition.h"

namespace gossamer {

BucketMixers::BucketMixers(const ExchangeOptions& options, const SessionEnv& env, PeerId rank,
                           const Topology& topology, const Compressor& compressor, const Layout& layout)
    : options_(options),
      env_(env),
      rank_(rank),
      topology_(topology),
      compressor_(compressor),
      buffers_(std::make_unique<BufferPlan>(options, topology, layout)),
      buckets_(split_into_buckets(options, layout)) {}

MixerSetup BucketMixers::setup_for(const Layout& layout, std::size_t index) const {
  MixerSetup setup = mixer_setup(options_, rank_, topology_, compressor_, layout, index);
  setup.stream = env_.stream.get();
  if (env_.verify_replicas) setup.verify_replicas = true;
  return setup;
}

Result<std::unique_ptr<Mixer>> BucketMixers::make_mixer(const Layout& layout, std::size_t index) const {
  return compose_mixer(options_, setup_for(layout, index));
}

Result<> BucketMixers::reset() {
  fused_.clear();
  mixers_.clear();
  chunks_.clear();
  outer_optimizers_.clear();
  scratch_ = std::make_shared<ScratchPool>();
  if (buffers_->preallocates(env_.stream->kind()))
    for (const std::size_t size : buffers_->temporaries())
      scratch_->put(Buffer<float>(env_.stream.get(), size));
  for (const Bucket& bucket : buckets_) {
    // All chunks use the step size and seed of their bucket, so that chunking does not affect the results.
    MixerSetup setup = setup_for(bucket.layout, mixers_.size());
    setup.pool = scratch_;
    const auto make = [&](const Bucket& chunk) {
      setup.layout = &chunk.layout;
      auto mixer = compose_mixer(options_, setup);
      if (!mixer) return mixer;
      if (auto* const outer = (*mixer)->outer_optimizer())
        outer_optimizers_[bucket.offset + chunk.offset] = outer;
      if (env_.wrap_mixer) *mixer = env_.wrap_mixer(std::move(*mixer), chunk, chunks_.size());
      chunks_.push_back({bucket.offset + chunk.offset, chunk.layout.size(), mixer->get()});
      return mixer;
    };
    GOSSAMER_TRY_ASSIGN(
        auto mixer, make_chunked_mixer(buffers_->chunks(mixers_.size()), make, fragment_schedule(options_)));
    mixers_.push_back(std::move(mixer));
  }
  if (!auto_tuned()) {
    firsts_.resize(buckets_.size());
    std::iota(firsts_.begin(), firsts_.end(), std::size_t{0});
  } else if (firsts_.empty()) {
    firsts_ = plan(std::vector<float>(buckets_.size()), {});
  }
  regroup(firsts_);
  return {};
}

Result<> BucketMixers::split_again() {
  // Only a single bucket can have gossip fragments.
  if (buckets_.size() == 1) buffers_->split_model(buckets_.front().layout);
  return reset();
}

Result<> BucketMixers::plan_again() {
  GOSSAMER_CHECK(buckets_.size() == 1, "only a run without layerwise overlap can change its hops");
  buffers_ = std::make_unique<BufferPlan>(options_, topology_, buckets_.front().layout);
  return reset();
}

void BucketMixers::regroup(std::vector<std::size_t> firsts) {
  for (auto& mixer : std::exchange(fused_, {})) replaced_.push_back(std::move(mixer));
  firsts_ = std::move(firsts);
  groups_.clear();
  for (std::size_t index = 0; index < firsts_.size(); ++index) {
    const std::size_t first = firsts_[index];
    EngineBucket group{buckets_[first].offset, 0, mixers_[first].get()};
    std::vector<FusedBucket> members;
    for (std::size_t bucket = first; bucket < first + group_size(index); ++bucket) {
      group.count += buckets_[bucket].layout.size();
      members.push_back({buckets_[bucket].layout.size(), mixers_[bucket].get()});
    }
    if (members.size() > 1) group.mixer = fused_.emplace_back(fuse(std::move(members))).get();
    groups_.push_back(group);
  }
}

std::size_t BucketMixers::group_of(std::size_t bucket) const {
  return static_cast<std::size_t>(std::ranges::upper_bound(firsts_, bucket) - firsts_.begin()) - 1;
}

std::size_t BucketMixers::group_size(std::size_t group) const {
  const bool is_last = group + 1 == firsts_.size();
  const std::size_t end = is_last ? buckets_.size() : firsts_[group + 1];
  return end - firsts_[group];
}

std::vector<std::size_t> BucketMixers::plan(std::span<const float> ready, const ExchangeCost& cost) const {
  std::vector<BucketCost> costs;
  for (std::size_t i = 0; i < buckets_.size(); ++i)
    costs.push_back(
        {std::llround(static_cast<double>(ready[i]) * 1e9), fused_size(mixers_[i]->payload_capacity())});
  return merge_buckets(costs, cost,
                       {max_concurrent_exchanges(options_, buckets_.size()), payload_size_max()});
}

std::size_t BucketMixers::payload_size_max() const {
  std::size_t total = 0;
  std::size_t largest = 0;
  for (const auto& mixer : mixers_) {
    total += fused_size(mixer->payload_capacity());
    largest = std::max(largest, mixer->payload_capacity());
  }
  if (!auto_tuned()) return largest;
  // All buckets must fit into the concurrent exchanges. Beyond that, groups above 1 MiB gain little and need
  // larger buffers for every neighbour.
  return std::max({fused_size(largest), 2 * total / max_concurrent_exchanges(options_, buckets_.size()) + 1,
                   std::min(total, static_cast<std::size_t>((1 << 20) / env_.size_multiplier))});
}

}  // namespace gossamer
