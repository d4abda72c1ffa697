// Exchanges buckets while the backward pass is still running (overlap: layerwise). A bucket is a range of
// consecutive tensors of the model.
//
// In a step in which active() is true, call gradient() as soon as each bucket's gradient is ready. If
// ExchangeSession::exchanges_gradients(), end the step with ExchangeSession::gradient(). Otherwise apply the
// optimizer to each bucket, publish() it, and end the step with ExchangeSession::exchange().
//
// `bucket` is an index into buckets(), each vector covers only that bucket, and `lr` is the learning rate. A
// wrong index, size or order of calls fails with invalid_argument.
//
// Obtain it from ExchangeSession::layerwise(). Not thread-safe.
#pragma once

#include <map>
#include <span>
#include <string_view>

#include "base/layout.h"
#include "runtime/config/options.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/vector.h"

namespace gossamer {

class BucketTuner;
class DataPlane;
class PeerTracker;
class TopologyUpdater;
class WaitLoop;

class BucketExchange {
 public:
  // The references must outlive this object.
  BucketExchange(const ExchangeOptions& options, SessionPosition& position, DataPlane& data,
                 PeerTracker& peers, WaitLoop& wait, TopologyUpdater& topology);
  BucketExchange(const BucketExchange&) = delete;
  BucketExchange& operator=(const BucketExchange&) = delete;

  // Whether the current step exchanges buckets.
  bool active() const;
  std::span<const Bucket> buckets() const;

  // Corrects a bucket's gradient in place, and sends it if the algorithm exchanges gradients.
  Result<> gradient(std::size_t bucket, Vector gradient, double lr);
  // Starts sending a bucket's updated weights. Buckets that `bucket_mib: auto` has fused into one message are
  // sent when the last of them is published. Errors: diverged if the weights are non-finite or have exploded.
  Result<> publish(std::size_t bucket, Vector range, double lr);
  // With priority_scheduling, a step ends without waiting. The next step must call this for each bucket, in
  // order, before using it. It waits for the bucket's exchange and applies the result to `range`, a part of
  // the gradient if the algorithm exchanges those. Other exchanges fail until all buckets are complete.
  Result<> wait_bucket(std::size_t bucket, Vector range);

  // For the session and its components only.

  // `tuner` may be null, and must otherwise outlive this object.
  void set_tuner(BucketTuner* tuner) { tuner_ = tuner; }
  // Whether a bucket of the current step has been published.
  bool in_step() const { return position_.has_published_bucket; }
  // Waits for all buckets and applies the result to `vector`, or leaves them pending until wait_bucket().
  Result<> end_step(VectorView vector);
  // Errors: invalid_argument if a bucket of the previous step still needs its wait_bucket().
  Result<> require_none_pending() const;

 private:
  // A group of fused buckets, of which only some have been published.
  struct PartialGroup {
    float* begin = nullptr;  // start of the group in the caller's vector
    std::size_t published = 0;
  };

  Result<> check_call(std::string_view call, bool allowed, std::size_t bucket, Vector range) const;
  Result<> send(std::size_t bucket, VectorView range, double lr);
  std::size_t next_pending() const { return buckets().size() - pending_; }

  const ExchangeOptions& options_;
  SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  TopologyUpdater& topology_;
  BucketTuner* tuner_ = nullptr;  // optional
  std::map<std::size_t, PartialGroup> partial_;
  std::size_t pending_ = 0;
};

}  // namespace gossamer
