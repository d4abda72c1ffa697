#include "runtime/session/bucket_exchange.h"

#include <fmt/format.h>

namespace gossamer {

Result<> BucketExchange::publish(std::size_t bucket, VectorView range, double lr) {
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
    in_step_ = true;
    if (++partial.published < mixers.group_size(index)) return {};
    partial.published = 0;
    range = std::span(begin, group.count);
  }
  in_step_ = true;
  auto guard = data_.lock();
  data_.engine().publish(index, range, lr);
  return wait_.progress(std::move(guard));
}

Result<> BucketExchange::complete_step(VectorView vector) {
  GOSSAMER_TRY(wait_.for_rounds());
  in_step_ = false;
  const auto guard = data_.lock();
  data_.engine().apply(vector);
  return {};
}

void BucketExchange::defer_step() {
  in_step_ = false;
  pending_ = data_.mixers().buckets().size();
}

Result<> BucketExchange::wait_bucket(std::size_t bucket, VectorView range) {
  if (pending_ == 0)
    return fail(Errc::invalid_argument, "wait_bucket() was called, but no bucket is pending");
  if (bucket != next_pending())
    return fail(Errc::invalid_argument,
                fmt::format("wait_bucket() must be called in order; the next bucket is {}", next_pending()));
  GOSSAMER_TRY(wait_.for_engine([&] { return data_.engine().open_rounds(bucket) == 0; }));
  const auto guard = data_.lock();
  data_.engine().apply(bucket, range);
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
