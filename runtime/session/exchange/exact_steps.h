// Runs the steps that average the gradients of all peers, as DistributedDataParallel (DDP) does, instead of
// mixing models with neighbours. These are the first `exact_steps` steps of a gossip run, called the exact
// start, and all steps of `all-reduce` with `overlap: backward`. An elastic `all-reduce` is an exact start
// that never ends.
//
// ExchangeSession::gradient() and exchange() call this class themselves. A training loop needs it only to ask
// what kind of step it is in, or to start the average during the backward pass:
//
//   ExactSteps& exact = session.exact_steps();
//   if (exact.overlaps_gradient(size)) exact.begin_gradient(layout);
//   for (...) exact.add_gradient(part);  // as each part becomes ready
//   session.gradient(gradient, lr);      // waits, and replaces the gradient with the mean
//
// Not thread-safe.
//
// Averaging. Each average involves a small reduction on the control plane, which tells all peers what the
// others are doing (exchange.proto). If all have a gradient, they average it on the data plane. Peers that
// have finished training contribute zeros, as with DDP's join().
//
// Overlap. begin_gradient() starts to average a copy of the gradient before that reduction, without knowing
// whether the others do the same. A peer discards its copy if a part changes again, or if it blocks in
// another call. Unless all peers have a complete copy in the end, they average their final gradients in
// place. Both ways give the same bits.
//
// The remaining paragraphs apply only to the exact start.
//
// Skipped updates. Gossip lets a peer skip an update, so these steps must too. A step in which some peer has
// no gradient ends with the average of the models instead. The optimizers' states may differ from then on, so
// later steps compare the models and average them if necessary. Peers that have finished, or have joined with
// older state, copy another peer's model after each step.
//
// Divergence. In all other cases, equal gradients must keep the models equal. That is verified, because a
// loop might replace the averaged gradient with a local one (replica_check.h). Every reduction compares short
// digests. The whole models are compared in steps 1, 4, 16, ..., at the end of the exact start or of the run,
// and before a peer copies one.
//
// Bad gradients. In an elastic run, one peer's bad gradient must not end the job. A peer contributes zeros if
// its gradient is non-finite or far above the median. If most are non-finite, so is the mean, which lets loss
// scalers back off.
//
// Ending early. The first reduction of a step also carries the time of the computation, if the plan needs it
// (planner.h). Where exact steps turn out to be expensive, gradient() may then end the exact start instead of
// averaging. The gradient stays local, and the rest of the step is that of a gossip step.
//
// No gossip rounds run during the exact start. After its last step, the algorithm starts from the common
// model.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/layout.h"
#include "runtime/config/options.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/vector.h"

namespace gossamer {

class CallChecker;
class Collectives;
class DataPlane;
class GradientCopy;
class GradientFormat;
class PeerTracker;
class Planner;
class ReplicaCheck;
class WaitLoop;
struct ExactStepStatus;

namespace wire {
class ExactStepFlags;
}

class ExactSteps {
 public:
  // The references must outlive this object.
  ExactSteps(const ExchangeOptions& options, const Layout& layout, SessionPosition& position, DataPlane& data,
             PeerTracker& peers, CallChecker& calls, WaitLoop& wait, Collectives& collectives,
             Planner& planner);
  ~ExactSteps();

  // Whether the current step is one of the first `exact_steps`. ExchangeSession::gradient() then averages,
  // and may be called any number of times, with segments, and with any size that is equal on all peers. A
  // step without that call ends with the exact average of the models.
  bool in_exact_start() const { return position_.step < length(); }
  // Whether gradient() works like that in the current step: in the exact start, or with `overlap: backward`.
  bool averages_exactly() const { return all_reduces_ || in_exact_start(); }

  // Whether this step of the exact start cannot detect diverging replicas by their weights, because the
  // optimizers' states may differ. The caller should then call applied_gradient().
  bool compares_gradients() const { return in_exact_start() && !optimizers_agree(); }
  // Takes the largest magnitude in each gradient tensor, just before each optimizer runs. Does nothing unless
  // compares_gradients().
  void applied_gradient(std::span<const float> magnitudes);

  // Declares that the following gradients begin with `size` elements of other data, such as the model's
  // buffers, which `exact_dtype` must not round. It must be equal on all peers, and must not change between
  // begin_gradient() and gradient().
  void set_header_size(std::size_t size) { header_size_ = size; }

  // Whether this step can average a gradient of `size` elements while the backward pass computes it. That
  // requires averages_exactly(), a large model, fixed membership and an algorithm that runs in the
  // background.
  bool overlaps_gradient(std::size_t size) const;
  // Optional, at the start of a backward pass. Does not wait for other peers. Starts an average that
  // gradient() completes, with the same result as without this call. Only the sizes and types of `layout` are
  // used. Errors: invalid_argument unless overlaps_gradient().
  Result<> begin_gradient(VectorView layout);
  // Copies the next part of the gradient, and does not wait. Parts arrive from back to front, as the backward
  // pass computes them, and without gaps. Does nothing if no average is waiting for parts.
  Result<> add_gradient(Vector part);
  // Call before gradient() if a part has changed since it was added. Any call that waits implies it.
  void discard_gradient();

  // For the session and its components only. The calls that communicate require averages_exactly(), and
  // end_step() requires in_exact_start().

  // The number of averages that `all-reduce` has completed, including those of finish().
  std::uint64_t all_reduce_rounds() const { return all_reduce_rounds_; }
  // Whether all optimizers are known to have the same state. A checkpoint keeps this.
  bool optimizers_agree() const { return common_steps_ == position_.step; }
  void set_optimizers_agree() { common_steps_ = position_.step; }

  // Replaces the gradient with the mean, unless some peer has skipped the step. Fails with invalid_argument
  // on all peers if one ends the step after fewer gradients, because they may have been paired wrongly.
  Result<> average_gradient(VectorView gradient);
  // Averages one number. Fails with invalid_argument on all peers unless all others do so or have finished.
  Result<> average_statistic(std::span<const float> own, std::span<float> mean);
  // Makes DataPlane::model() equal on all peers, if necessary, and counts the step. REQUIRES: a
  // check_update() of that model has just passed. This call, and any other that communicates, fails with
  // invalid_argument on all peers if the replicas have diverged.
  Result<> end_step();
  // Takes part in the steps of the other peers, until the start is over or they have finished too.
  Result<> finish();

 private:
  using Flags = wire::ExactStepFlags;
  using Status = ExactStepStatus;

  std::uint64_t length() const { return options_.synchronization.exact_steps; }
  GradientFormat format_to_send(VectorView gradient) const;
  Result<Status> agree(const Flags& own, VectorView gradient = {}, float magnitude = 0);
  Result<> check_summary(const Status& status, const Flags& own, std::size_t own_size) const;
  Result<> check_calls_match(const Flags& any) const;
  Result<Status> agree_on_gradient(VectorView gradient, float magnitude, bool has_copy);
  void record(const Status& status);
  bool may_copy() const;
  bool is_overlapping() const;
  Result<> begin_copy(VectorView layout);
  bool complete_copy(VectorView gradient);
  Result<float> magnitude_of(VectorView gradient);
  bool compares_models() const;
  Failure diverged(std::uint64_t step, std::string_view difference) const;
  Result<> agree_on_end();
  Result<> contribute_zero_statistic();
  Result<Status> complete_step(Flags own);
  Result<> reconcile_models(const Status& status, const Flags& own);
  Result<> compare_models(PeerId source, bool takes_part, std::uint64_t step);
  Result<> average_models();
  Result<> start_gossip_before_update(PeerId source);
  Result<> start_gossip();

  const ExchangeOptions& options_;
  const bool all_reduces_;  // all steps are exact (overlap: backward)
  const bool may_copy_;     // the settings allow overlap
  SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  CallChecker& calls_;
  WaitLoop& wait_;
  Collectives& collectives_;
  Planner& planner_;
  const std::unique_ptr<ReplicaCheck> replicas_;
  const std::unique_ptr<GradientCopy> copy_;
  std::size_t header_size_ = 0;
  bool began_copy_ = false;          // since the last reduction
  std::uint64_t wasted_copies_ = 0;  // consecutive reductions in which the peers did not use their copies
  std::uint64_t all_reduce_rounds_ = 0;
  bool has_gradient_ = false;       // this peer has passed a gradient in this step
  bool averaged_ = false;           // this step has averaged a gradient
  bool ends_alone_ = false;         // the peers have agreed that this step ends without another reduction
  std::uint64_t common_steps_ = 0;  // steps in which all optimizers received the same gradient, or none
};

}  // namespace gossamer
