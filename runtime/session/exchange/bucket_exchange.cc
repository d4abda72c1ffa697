#include "runtime/session/exchange/bucket_exchange.h"

#include <fmt/format.h>

#include "runtime/group/data_plane/stream_guard.h"
#include "runtime/group/topology_updater.h"
#include "runtime/session/exchange/bucket_tuner.h"

namespace gossamer {

BucketExchange::BucketExchange(const ExchangeOptions& options, SessionPosition& position, DataPlane& data,
                               PeerTracker& peers, WaitLoop& wait, TopologyUpdater& topology)
    : options_(options), position_(position), data_(data), peers_(peers), wait_(wait), topology_(topology) {}

bool BucketExchange::active() const {
  const SynchronizationOptions schedule = position_.schedule(options_.synchronization);
  return options_.overlap == Overlap::layerwise && position_.step >= schedule.exact_steps &&
         (data_.exchanges_gradients() || schedule.exchanges_after(position_.step + 1));
}

std::span<const Bucket> BucketExchange::buckets() const { return data_.mixers().buckets(); }

Result<> BucketExchange::check_call(std::string_view call, bool allowed, std::size_t bucket,
                                    Vector range) const {
  GOSSAMER_TRY(position_.require(SessionStage::training, call));
  if (!allowed || bucket >= buckets().size())
    return fail(Errc::invalid_argument,
                fmt::format("{} is not valid for bucket {} in this step; check active() and buckets()", call,
                            bucket));
  return data_.check_vector(range, buckets()[bucket].layout.size());
}

Result<> BucketExchange::gradient(std::size_t bucket, Vector gradient, double lr) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("gradient()", active(), bucket, gradient));
  if (position_.stage == SessionStage::dry_run) return {};
  const StreamGuard stream(data_, gradient);
  position_.has_gradient = true;
  position_.mixers_used = true;
  if (tuner_) GOSSAMER_TRY(tuner_->gradient_ready(bucket, !in_step()));
  // Views change only between rounds, so events are not handled once the first bucket is published.
  if (!in_step()) {
    GOSSAMER_TRY(require_none_pending());
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(wait_.for_engine([](Engine& engine) { return engine.can_publish(); }));
    peers_.set_publishing(true);
  }
  if (gradient.segments.empty()) {
    const LockedEngine engine = data_.lock();
    data_.mixers().mixer(bucket).gradient(
        data_.stream(), {.round = engine->next_round(), .learning_rate = lr}, gradient.span());
  }
  if (!data_.exchanges_gradients()) return {};
  return send(bucket, gradient.view(), lr);
}

Result<> BucketExchange::publish(std::size_t bucket, Vector range, double lr) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("publish()", active() && !data_.exchanges_gradients(), bucket, range));
  const StreamGuard stream(data_, range);
  GOSSAMER_TRY(data_.check_update(range.view(), buckets()[bucket].offset, /*wait=*/false));
  GOSSAMER_TRY(topology_.prepare_round());
  return send(bucket, range.view(), lr);
}

Result<> BucketExchange::send(std::size_t bucket, VectorView range, double lr) {
  peers_.set_publishing(true);
  const BucketMixers& mixers = data_.mixers();
  const std::size_t index = mixers.group_of(bucket);
  if (mixers.group_size(index) > 1) {
    const EngineBucket& group = mixers.groups()[index];
    float* const begin = range.flat().data() - (mixers.buckets()[bucket].offset - group.offset);
    PartialGroup& partial = partial_[index];
    if (partial.published == 0) partial.begin = begin;
    if (partial.begin != begin)
      return fail(Errc::invalid_argument,
                  "bucket_mib: auto requires all buckets to be ranges of one contiguous vector");
    position_.has_published_bucket = true;
    if (++partial.published < mixers.group_size(index)) return {};
    partial.published = 0;
    range = std::span(begin, group.count);
  }
  position_.has_published_bucket = true;
  LockedEngine engine = data_.lock();
  engine->publish(index, range, lr);
  return wait_.progress(std::move(engine));
}

Result<> BucketExchange::end_step(VectorView vector) {
  peers_.set_publishing(false);
  if (options_.priority_scheduling) {
    position_.has_published_bucket = false;
    pending_ = buckets().size();
    return {};
  }
  GOSSAMER_TRY(wait_.for_rounds());
  position_.has_published_bucket = false;
  data_.lock()->apply(vector);
  if (tuner_) return tuner_->round_completed();
  return {};
}

Result<> BucketExchange::wait_bucket(std::size_t bucket, Vector range) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("wait_bucket()", true, bucket, range));
  const StreamGuard stream(data_, range);
  if (pending_ == 0)
    return fail(Errc::invalid_argument, "wait_bucket() was called, but no bucket is pending");
  if (bucket != next_pending())
    return fail(Errc::invalid_argument,
                fmt::format("wait_bucket() must be called in order; the next bucket is {}", next_pending()));
  GOSSAMER_TRY(wait_.for_engine([&](Engine& engine) { return engine.open_rounds(bucket) == 0; }));
  data_.lock()->apply(bucket, range.view());
  --pending_;
  return {};
}

Result<> BucketExchange::require_none_pending() const {
  if (pending_ == 0) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("bucket {} of the previous step is still pending; call wait_bucket() for every bucket",
                  next_pending()));
}

}  // namespace gossamer
