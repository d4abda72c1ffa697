// UpdateRule adjusts a peer's optimizer updates so that gossip training approximates PyTorch's
// DistributedDataParallel (DDP), in which the optimizer sees the mean gradient of all peers.
//
// A "peer" trains one copy of the model. It is a single process or a group of processes, called a "node".
// In gossip training, each peer updates its model with its own gradient, and then averages the model with
// those of some other peers. This "exchange" may still be running during the next step. Each process of a
// node exchanges one part of the model, its "slice".
//
// The rule has six parts (see docs/concepts/how-the-default-works.md for the reasons):
//
//   Clipping        limits the gradient by the estimated norm of the peers' mean gradient.
//   Multipliers     scale the updates of an "adaptive" optimizer: one that divides by the size of its
//                   gradients, such as Adam. The mean of such updates would otherwise be smaller than DDP's.
//                   With the setting `balance`, they also give each update the weight of its batch.
//   Damping         shortens an update in the direction in which a delayed exchange makes it overshoot.
//   Lookahead       sends the model that the momentum predicts for the time when the exchange is applied.
//   Momentum split  applies part of the momentum after the averaging; see momentum_split().
//   Moment sharing  averages Adam's second moments approximately; see take_moment_work().
//
// The caller runs the optimizers. C++ callers use this class through VectorUpdate, and Python callers through
// python/bind_update_rule.cc. A training step looks like this:
//
//   rule.batch().clip(...);                 // see combined_batch.h
//   rule.begin_update(all_groups);
//   for each optimizer:
//     for each of its parameter groups g:
//       split[g] = rule.momentum_split(momentum, is_normalized);
//       scaled[g] = rule.scale(tensors, keys, normalization);  // if the optimizer is adaptive
//     ... run the optimizer with these settings ...
//     for each g with scaled[g].needs_samples:
//       rule.observe(scaled[g], samples);
//       work = rule.take_moment_work(scaled[g]);
//       ... run the work ...
//       rule.observe_moments(work, results);
//     rule.end_update(its_groups, scaled);
//   statistics.end_updates();
//   statistics.end_step();
//   worker.step(lr, loss);
//   rule.report();
//
// A caller may omit the parts that it does not support, subject to the requirements of each method. The two
// calls on `statistics` are required if it uses observe() or batch().
//
// A run may begin with an "exact start": steps in which ExchangeSession::gradient() averages the gradients of
// all peers. In these steps, the rule only clips gradients and collects statistics.
//
// Only clipping and begin_update() can wait for other peers. If that wait fails with an error other than
// invalid_argument, the call succeeds, and the next Worker::step() returns the error or recovers from it.
//
// This class is not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "gossip/update/fragment_rule.h"
#include "gossip/update/parameter_groups.h"
#include "gossip/update/update_statistics.h"
#include "runtime/worker/update/combined_batch.h"

namespace gossamer {

// The values that the caller has read for one update of an adaptive optimizer. The "samples" of a tensor are
// its elements at ParameterTable::sample_positions().
// With SampleArrival::next_step, a GPU may still be writing the values when observe() is called. They are not
// copied, and must not be overwritten until they have been read; see update_statistics.h.
struct UpdateSamples {
  // The gradient samples of all ScaledUpdate::tensors, concatenated in that order. If `steps` is not empty,
  // they are followed by the samples of Adam's second moments after the update, in the same order.
  HostValues values;

  // Adam's count of updates for each tensor, including this update. If empty, the rule derives the counts and
  // second moments from the gradients, so every update must be passed to observe().
  HostValues steps = {};

  // The keys (see UpdateRule::scale()) of the tensors that had no gradient on this peer and were updated with
  // a gradient of zeros instead. `values` must include their samples too.
  std::vector<std::uint32_t> unused_keys = {};
};

// Describes a step in which an adaptive optimizer has run.
struct UpdateReport {
  // The largest Multipliers::lr_scale that scale() has returned since the previous report.
  double lr_scale = 1;

  // The estimated cosine similarity between the peers' mean update and the update that DDP would make,
  // averaged over recent steps. Empty until it has been measured.
  std::optional<double> agreement = {};

  // A message that the caller should show to the user: either the agreement has stayed low, or updates were
  // too large after an unusually large gradient. Only one process of the run receives warnings, and it
  // receives each kind at most once.
  std::optional<std::string> warning = {};
};

class UpdateRule {
 public:
  // `tensors` describes all parameters that this process holds. The other methods identify a tensor by its
  // index in this list. `host` and `statistics` must outlive this object.
  // REQUIRES: `statistics` is what the host's run exchanges (TrainingState::update_statistics()).
  // REQUIRES: `tensors` is not empty, and its entries are disjoint and sorted by offset.
  UpdateRule(UpdateHost& host, UpdateStatistics& statistics, std::vector<ParameterTensor> tensors,
             ClippingOptions clipping = {});

  const ParameterTable& parameters() const { return parameters_; }

  // Returns the object that clips gradients and averages statistics as if the batches of all peers were one.
  CombinedBatch& batch() { return batch_; }

  // Returns the multiplier that is configured as `trainer.optimizer.lr_scale`, or nullopt if that is `auto`.
  std::optional<double> fixed_lr_scale() const;

  // Returns fixed_lr_scale() if there is one. Otherwise returns the square root of the current number of
  // peers, or 1 if the run exchanges gradients instead of models or has an outer optimizer
  // (ExchangeOptions::outer). If the result is 1, scale() returns the optimizer's own settings, unless
  // weighs_updates().
  double nominal_lr_scale() const;

  // Returns true if the multipliers depend on this peer's share of the micro-batches; see
  // gossip/update/moment_weight.h. An averaged gradient, and an optimizer such as SGD, need no such factor.
  bool weighs_updates() const;

  // Returns the weight of this step's gradient: this peer's micro-batches over the mean of all peers if
  // weighs_updates(), and otherwise 1.
  double gradient_weight() const;

  // Returns true if scale() derives this step's multipliers from gradient samples. That is the case after the
  // exact start if there is no fixed_lr_scale() and nominal_lr_scale() is greater than 1.
  bool measures_local_gradients() const;

  // Returns the settings for one update of one parameter group of an adaptive optimizer. Call it after
  // clipping. For this update only, the caller multiplies the learning rate and epsilon, but not the amount
  // of weight decay, by `multipliers.lr_scale`, and uses `multipliers.second_moment` as Adam's beta2. These
  // settings apply to the whole group; end_update() applies the remaining factor of each tensor.
  //
  // `tensors` lists the group's tensors that have a dense gradient. `keys[i]` identifies the pair of
  // `tensors[i]` and this optimizer, and must be the same on all peers and in all steps. If each tensor has
  // only one optimizer, its index can be its key. `normalization` holds the optimizer's unmodified settings.
  // REQUIRES: keys.size() == tensors.size().
  ScaledUpdate scale(std::vector<std::uint32_t> tensors, std::vector<std::uint32_t> keys,
                     const Normalization& normalization);

  // Records the samples from which later multipliers are computed. Call it for each result of scale() whose
  // `needs_samples` is true, even in the exact start. Returns invalid_argument if the sizes of `samples` do
  // not match `update.tensors`.
  Result<> observe(const ScaledUpdate& update, UpdateSamples samples);

  // Returns what to do with Adam's second moments now that `update` has been made and observed. Unless its
  // `tensors` are empty, the caller must run the work, and pass its results to observe_moments().
  //
  // There is work only in a synchronous run without `mixing.optimizer_state_every`: with a tuned preset,
  // or once the agreement with DDP has stayed poor, which the run logs. A caller that omits this call gets a
  // longer memory from scale(). See gossip/update/moment_sharing.h.
  Result<MomentWork> take_moment_work(const ScaledUpdate& update);

  // A GPU may still be writing the `results`; see update_statistics.h.
  // REQUIRES: they are the first `work.result_size` values of the workspace.
  void observe_moments(const MomentWork& work, const HostValues& results);

  // Returns true if begin_update() and end_update() have an effect in this step. It is false, for example, in
  // the exact start, with several steps per exchange, or if the run uses neither lookahead nor damping.
  bool sees_update() const;

  // A run with lookahead can divide each slice into contiguous "fragments", and exchange only one per step.
  // Returns their number, which can change between steps, or 1 if this step does not use them.
  std::uint32_t fragments() const;

  // Returns the settings that replace `momentum` (Adam's beta1, or that of SGD or Muon) in this step, or
  // nullopt if the optimizer should keep it, as it always does with fewer than four fragments.
  // `is_normalized` is ParameterGroup::normalizes_momentum.
  //
  // A caller that uses the result must call both begin_update() and end_update(), which apply the rest of the
  // momentum. In both calls, the ParameterGroup must have `accepts_split` set and the original `momentum`.
  std::optional<MomentumSplit> momentum_split(float momentum, bool is_normalized) const {
    return split_momentum(fragments(), momentum, is_normalized);
  }

  // Copies this process's slice, so that the update can later be computed as the difference from the copy.
  // With lookahead, it first waits for the previous exchange and applies the result to the model. Call it
  // before the step's first optimizer, when the backward pass no longer needs the weights. `groups` are the
  // parameter groups of all optimizers.
  //
  // This method and end_update() change only this process's slice, and are not collective within a node.
  //
  // Each momentum must be from 0 to 1. Returns invalid_argument if one that is used for this slice is
  // negative or greater than 1 (greater than kMaxLookahead in a run with fragments).
  Result<> begin_update(std::span<const ParameterGroup> groups);

  // Adjusts the weights that one optimizer has just updated: applies damping, each tensor's factor in
  // Multipliers::residuals, and the momentum split. `groups` list the tensors that the optimizer has updated
  // with a dense gradient. `scaled` holds its results of scale(), and is empty if it is not adaptive.
  //
  // Does nothing if begin_update() was not called in this step, or if a wait for other peers has failed in
  // it. If several optimizers update the same tensor in one step, only the first update is adjusted.
  Result<> end_update(std::span<const ParameterGroup> groups, std::span<const ScaledUpdate> scaled);

  // Call after Worker::step(). Returns nullopt if scale() has not been called since the previous report.
  // Otherwise logs `lr_scale` and, if known, `agreement` as metrics of the worker, and returns the report.
  std::optional<UpdateReport> report();

 private:
  bool measures_multipliers() const;
  double moment_memory(double beta2) const;
  bool can_share_moments() const;
  std::uint64_t steps_per_turn() const { return statistics_.lr_scale().moments().steps_per_turn(); }
  bool shares_without_skew() const;
  bool shares_moments(const ScaledUpdate& update) const;
  double share_factor(const ScaledUpdate& update);
  Result<std::uint64_t> moment_period();

  UpdateHost& host_;
  UpdateStatistics& statistics_;
  ParameterTable parameters_;
  CombinedBatch batch_;
  std::optional<double> largest_lr_scale_;  // since the last report()

  MomentSchedule moment_schedule_;
  std::optional<double> payload_bytes_;  // of all tensors, for one neighbour
  bool has_announced_skew_ = false;
};

}  // namespace gossamer
