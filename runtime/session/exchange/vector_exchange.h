// Runs the rounds in which a session exchanges its whole model or gradient, and decides when a step waits.
//
// A round begins when the peer publishes its vector to the engine. Its result is a correction, which is added
// to the vector. There are three modes:
// - Blocking: the step waits for its own round and applies the correction at once.
// - Late: the correction is applied at the next exchange. With `overlap: delayed`, the round runs in the
//   background until then.
// - Free-running (stale and asynchronous algorithms): several rounds may be open, and each step applies the
//   corrections that have arrived.
//
// ExchangeSession calls reduce_gradient() or mix_model() once per round. Methods that take no vector work on
// DataPlane::model(), and `lr` is the learning rate of the step.
//
// Not thread-safe. The methods acquire the engine's lock themselves, unless their comment requires it.
#pragma once

#include <algorithm>
#include <utility>

#include "base/state_archive.h"
#include "gossip/vector_io.h"
#include "kernels/buffer.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/group/wait_loop.h"
#include "runtime/session/exchange/update_copy.h"

namespace gossamer {

class VectorExchange final : private MonitoredPeer {
 public:
  // The arguments must outlive this object.
  VectorExchange(const SessionOptions& session, const Clock& clock, const SessionPosition& position,
                 DataPlane& data, WaitLoop& wait);
  ~VectorExchange();

  // Allocates the buffers for vectors with this layout. Call it after DataPlane::open(), and again if the
  // plan changes the overlap. REQUIRES: the engine's lock is held.
  void reserve(const Layout& layout);

  // These verify that every step reduces a gradient. A loop may learn only after the next reduction that a
  // step is over, so up to two can be pending. take_reduction() ends a step, and returns whether it had one.
  void count_reduction() { reductions_ = std::min(reductions_ + 1, 2); }
  bool take_reduction() {
    if (reductions_ == 0) return false;
    --reductions_;
    return true;
  }

  // Replaces the gradient with the average. With delayed overlap that is the previous step's average, and
  // zero in the first step.
  Result<> reduce_gradient(VectorView gradient, double lr);
  // Whether begin_update() may be called.
  bool sees_updates() const { return update_ && update_->is_needed(); }
  // Copies the model before the optimizer changes it. With lookahead, it first applies the delayed round's
  // result, and no round may be open.
  void begin_update(std::span<const MomentumRange> momentum);
  // Damps and scales the updates since begin_update(). Does nothing if the step had no such call.
  void end_update(std::span<const TensorUpdate> updates, std::uint64_t rounding);
  // Starts a round with the model, and waits as far as the mode requires. It applies the remedy of
  // stability(), if there is one. Errors: diverged.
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
  void save(Engine& engine, const StateWriter& to) const;
  Result<> load(Engine& engine, const StateReader& from);
  void discard_pending();  // Engine::set_buckets() drops the engine's corrections

  Stability& stability() { return stability_; }

 private:
  // MonitoredPeer
  std::size_t model_size() const override { return data_.model().size(); }
  bool exchanges_gradients() const override { return data_.exchanges_gradients(); }
  bool is_excluded() const override { return data_.is_excluded(); }
  Rounds rounds() const override;
  std::vector<float> checked_magnitudes() const override { return data_.checked_magnitudes(); }
  std::vector<double> scales() const override;
  Round sample_model(std::span<float> sample) override;
  void announce_stage(std::uint8_t stage) override { data_.lock()->announce_stage(stage); }

  bool looks_ahead() const { return options_.mixing.lookahead; }
  bool is_delayed() const { return options_.overlap == Overlap::delayed; }
  bool keeps_correction() const {
    return applies_late(options_) && !free_running_ && !data_.exchanges_gradients();
  }
  Result<> publish(VectorView vector, double lr);
  Result<> start_round(VectorView vector, double lr);
  Result<> stabilizing_round(double lr);
  void watch_skipped_exchanges();
  Stabilizer::Remedy remedy() const { return stability_.remedy(); }

  const ExchangeOptions& options_;
  const Clock& clock_;
  DataPlane& data_;
  WaitLoop& wait_;
  Log* const log_;
  const Recommend& recommend_;
  const bool free_running_;
  int reductions_ = 0;              // pending; see count_reduction()
  bool outstanding_ = false;        // a published round has not been applied
  Buffer<float> delayed_gradient_;  // the previous step's gradient; its average once the round has closed
  VectorSwap swap_;

  std::optional<UpdateCopy> update_;  // set by reserve()
  Stability stability_;

  // The steps in which watch_skipped_exchanges() is counting.
  struct SkipWindow {
    Round length = 20;
    Round steps = 0;
    Round skipped_before = 0;  // EngineStats::skipped at its start
    Time first_step = {};
  };
  SkipWindow skip_window_;
  bool reported_skips_ = false;
};

}  // namespace gossamer
