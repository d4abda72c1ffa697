// Exchanges buckets while the backward pass is still running (overlap: layerwise).
#pragma once

#include <map>

#include "runtime/session/wait_loop.h"

namespace gossamer {

class BucketExchange {
 public:
  // The references must outlive this object.
  BucketExchange(DataPlane& data, WaitLoop& wait) : data_(data), wait_(wait) {}

  // Whether a bucket of the current step has been published.
  bool in_step() const { return in_step_; }
  // Fused buckets are sent when the last one of their group is published.
  Result<> publish(std::size_t bucket, VectorView range, double lr);

  // Ends the step by waiting for all buckets and applying the result to `vector`.
  Result<> complete_step(VectorView vector);
  // Ends the step without waiting. Each bucket is then pending until wait_bucket().
  void defer_step();
  Result<> wait_bucket(std::size_t bucket, VectorView range);
  Result<> require_none_pending() const;

 private:
  struct PartialGroup {
    float* begin = nullptr;  // start of the group in the caller's vector
    std::size_t published = 0;
  };

  std::size_t next_pending() const { return data_.mixers().buckets().size() - pending_; }

  DataPlane& data_;
  WaitLoop& wait_;
  std::map<std::size_t, PartialGroup> partial_;
  bool in_step_ = false;
  std::size_t pending_ = 0;
};

}  // namespace gossamer
