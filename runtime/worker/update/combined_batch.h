// The part of the UpdateRule that clips gradients and averages statistics, such as token counts, as if the
// batches of all peers were one.
//
// Under gossip no peer has the mean gradient, so its norm is estimated from earlier steps
// (gossip/update/batch_statistics.h). Only a peer with a spike, which is an unusually large gradient, waits
// for the others' current values (runtime/coordination/statistics/norm_exchange.h). The front end does all
// work on tensors:
//
//   const ClippingCall call = batch.begin_clipping(tensors, max_norm);
//   HostValues sketch = ...;  // from sketch_gradient() in kernels/gradient_sketch.h
//   const Result<Clipping> clipping = batch.clip(call, tensors, sketch);
//   ...                       // multiply the gradients by clipping->factor
//
// A front end that must not wait for a GPU evaluates call.plan() there (kernels/clipping.h), and passes the
// sketch to observe(). That clips a spike by its own norm. In the next step, when the results have reached
// the host, settle() tells the factor that the spike should have had, and the front end makes up the
// difference.
//
// As with collectives, the calls of different peers are matched by their order within a step. The processes
// of a node all have the node's gradient, and clip it independently. If they have only shards of it, they
// must all make the same calls, and local rank 0 decides. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "gossip/update/update_statistics.h"
#include "kernels/device/clipping_kernels.h"
#include "runtime/worker/update/update_host.h"

namespace gossamer {

// One request for a statistic of the combined batch. It tells the front end how to obtain the result.
struct StatisticCall {
  // No estimate is needed: a gradient is already the mean over all peers, and a mean can use an all-reduce.
  bool is_exact = false;
  // Otherwise, this gives the result as a function of this peer's value.
  BatchStatistics::Estimate estimate = {};
  // Later estimates need this process's value; see CombinedBatch::observe().
  bool needs_value = false;
  BatchObservation observation = {};  // what observe() records, apart from the values
};

// The statistic of such a call is the squared norm of the gradient.
struct ClippingCall : StatisticCall {
  double max_norm = 0;
  bool watches_spikes = false;
  double spike_limit = std::numeric_limits<double>::infinity();  // a larger squared norm is a spike
  // Nothing else in a step of this run waits for a GPU, and the peers can match calls that they settle late.
  // In the exact start, it tells whether that will hold afterwards.
  bool may_settle_late = false;

  // A spike is clipped to `spike_norm`, or to max_norm if that is less. The processes of a sharded node must
  // all evaluate the plan of local rank 0, at the sum of their sketches.
  device::ClippingPlan plan(double spike_norm) const;
};

struct Clipping {
  double norm = 0;    // of the peers' mean gradient, before clipping
  double factor = 1;  // for this peer's gradient; at most 1, or NaN if the norm is
  // For a spike, the argument for UpdateStatistics::add_spike() in the step whose update it affects.
  std::optional<double> spike_share = {};
};

struct ClippingOptions {
  // For algorithms that send gradients with error feedback or a delay: clips each peer's own gradient to
  // max_norm / sqrt(peers), as published for Deep Gradient Compression (Lin et al., ICLR 2018).
  bool clips_sent_gradients_locally = false;
  // Optional. Called before other peers can see a gradient, so that a simulation can first advance its clock
  // to the end of the backward pass.
  std::function<void()> before_offer = {};
};

class CombinedBatch {
 public:
  // The references must outlive this object.
  CombinedBatch(UpdateHost& host, UpdateStatistics& statistics, ClippingOptions options);

  // Whether this step must clip after ExchangeSession::gradient(), because that call averages the gradients.
  // Otherwise it must clip before, because an algorithm that remembers gradients has to see the clipped ones.
  bool clips_after_reduction() const;
  // Whether the gradient that this step clips covers the batches of all peers.
  bool is_exact() const;
  // The number of members whose batches it combines.
  std::size_t peers() const;

  // Begins to clip the gradients of the trainable `tensors`. An infinite `max_norm` only measures them. Calls
  // made while `evaluating` the model are counted separately, and never wait.
  ClippingCall begin_clipping(std::span<const std::uint32_t> tensors, double max_norm,
                              bool evaluating = false);
  // Completes the call. `tensors` are those that have a gradient. `sketch` is their squared norm followed by
  // their sketch, and must be complete. If the run fails during a wait, Worker::step() handles the error.
  Result<Clipping> clip(const ClippingCall& call, std::span<const std::uint32_t> tensors,
                        const HostValues& sketch);
  // The part of clip() that involves the other peers: offers them the sketch, and waits for theirs if the
  // `decision` is about a spike. `name` identifies the call among those that are settled in this step.
  Result<Clipping> settle(const std::string& name, double max_norm, std::span<const float> sketch,
                          const device::ClippingDecision& decision);
  // Tells the peers that settle the call `name` in this step not to wait for a sketch from this one.
  Result<> decline(const std::string& name);

  // Returns BatchStatistics::past_squared_norms() of the first call that clips exactly these `tensors` in a
  // step. It changes nothing, so a single process may ask.
  std::vector<std::pair<double, double>> clipped_norms(std::span<const std::uint32_t> tensors) const;

  // Begins to average the number `name` over the peers. In a node, only local rank 0 gets an estimate.
  // Errors: invalid_argument if a step with `balance` repeats a name, as for each of its micro-batches.
  Result<StatisticCall> begin_mean(const std::string& name, bool evaluating = false);
  // Completes a call whose result the front end computes itself, so that it need not wait for a GPU. If the
  // call `watches_spikes`, settle() must follow. `values` are this peer's value and any sketch, and may still
  // be in transit; see UpdateStatistics.
  void observe(const StatisticCall& call, HostValues values);

  // Call before anything within a step that all peers do, and that may wait for another process. It tells
  // peers with a spike not to wait for a gradient that this one has not clipped.
  Result<> enter_barrier();

 private:
  bool keeps_norms() const;
  std::uint32_t tag_of_shares() const;
  double growth_of_share() const;
  double spike_allowance() const;
  Result<> offer(const std::string& name, std::span<const float> sketch);
  Result<double> measure_spike(double estimate);

  UpdateHost& host_;
  UpdateStatistics& statistics_;
  const ClippingOptions options_;
  const bool algorithm_reduces_;  // clips_after_reduction() holds after the exact start too
};

}  // namespace gossamer
