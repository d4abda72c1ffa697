// Exchanges the full vector once per round: blocking, wholly or partly delayed by one exchange, or
// free-running.
//
// Methods that take no vector work on DataPlane::model().
#pragma once

#include <algorithm>
#include <utility>

#include "gossip/chunk_store.h"
#include "gossip/update/damping.h"
#include "kernels/buffer.h"
#include "runtime/session/group/wait_loop.h"

namespace gossamer {

class VectorExchange {
 public:
  // The arguments must outlive this object. `log` may be null.
  VectorExchange(const ExchangeOptions& options, DataPlane& data, WaitLoop& wait, Log* log);
  ~VectorExchange();

  // Allocates the buffers for vectors with this layout. Call it once, after DataPlane::open().
  void reserve(const Layout& layout);

  // Match the steps with the reductions. A loop may learn only after a step's reduction that the previous
  // step is over, so one reduction can be carried into the next step. take_reduction() ends a step, and
  // returns whether it had one.
  void count_reduction() { reductions_ = std::min(reductions_ + 1, 2); }
  bool take_reduction() { return std::exchange(reductions_, std::max(reductions_ - 1, 0)) > 0; }

  // Replaces the gradient with the average. With delayed overlap that is the previous step's average, and
  // zero in the first step.
  Result<> reduce_gradient(VectorView gradient, double lr);
  // Whether begin_update() may be called.
  bool sees_updates() const { return looks_ahead_ || damps_; }
  // Copies the model before the optimizer changes it. With lookahead, it first applies the delayed round's
  // result, and no round may be open.
  void begin_update(std::span<const MomentumRange> momentum);
  // Damps and scales the updates since begin_update(). Does nothing if the step had no such call.
  void end_update(std::span<const TensorUpdate> updates, std::uint64_t rounding);
  // If the distances to the neighbours keep growing, a run that damps stops delaying its rounds. Errors:
  // diverged if the growth goes on in a free-running one, which cannot wait.
  Result<> mix_model(double lr);
  // Lets an asynchronous peer that has not exchanged yet reply to its neighbours. Otherwise it does nothing.
  Result<> offer_model();
  // Blocks until the next round can start.
  Result<> wait_until_ready();
  // Lets an asynchronous exchange in flight continue for as long as the GPU is busy with the caller's
  // `stream`. A host that runs ahead would otherwise queue it behind the step's kernels, and skip the next
  // round.
  void use_idle_time(void* stream);

  // Whether a round has been published and not yet drained or applied.
  bool outstanding() const { return outstanding_; }

  // Runs one round to completion, whatever the overlap mode.
  Result<> blocking_round(VectorView vector, double lr);
  // Completes the rounds in flight and applies them to the model. A delayed gradient is dropped.
  Result<> drain(double lr);
  // Like drain() and prepare_save() together, for an asynchronous algorithm. Returns false at `deadline`.
  Result<bool> settle(double lr, Time deadline);
  // Applies the corrections that are ready.
  void apply(VectorView vector);

  // Waits for the rounds in flight, but keeps delayed results pending, so that saving does not affect
  // training.
  Result<> prepare_save();
  // Save, restore or drop the delayed results. REQUIRES: the engine's lock is held and no round is open.
  void save(Engine& engine, Writer& to) const;
  void load(Engine& engine, Reader& from);
  void discard_pending();  // Engine::set_buckets() drops the engine's corrections

 private:
  bool keeps_correction() const { return late_ && !free_running_ && !data_.exchanges_gradients(); }
  Result<> publish(VectorView vector, double lr);
  Result<> start_round(VectorView vector, double lr);
  void watch_distances();

  DataPlane& data_;
  WaitLoop& wait_;
  Log* const log_;
  const bool free_running_, late_, delayed_, looks_ahead_, damps_, watches_;
  int reductions_ = 0;              // that no step has taken
  bool outstanding_ = false;        // a published round has not been applied
  Buffer<float> delayed_gradient_;  // the previous step's gradient; its average once the round has closed
  Buffer<float> swap_block_;

  UpdateAdjuster adjuster_;
  std::optional<ChunkStore> copy_format_;  // of `copy_`, which exists unless the engine has one for lookahead
  Buffer<float> copy_;
  std::vector<VectorSegment> before_update_;  // either copy, from begin_update() until the next round
  DistanceWatch distances_;
  std::optional<double> unwatched_lr_;  // of the last round, until `distances_` has seen it
  bool unstable_ = false;               // the distances have kept growing
};

}  // namespace gossamer
