// The update rule makes the local updates of gossiping peers add up to the update that one optimizer would
// make with their mean gradient, as under DistributedDataParallel (DDP). docs/update-rule.md explains why.
//
//   Clipping     uses the norm of the peers' mean gradient, and not that of the local one.
//   Multiplier   enlarges the updates of an adaptive optimizer such as Adam, which averaging shortens.
//   Damping      shortens an update in the direction in which a delayed exchange makes it overshoot.
//   Lookahead    sends the model that the momentum predicts for the time when the exchange is applied.
//   Momentum     is partly applied after the mixing, if each step exchanges only a fragment of the model.
//
// All front ends use this class: the built-in trainer and the C++ library through VectorUpdate, and PyTorch
// and NumPy through the binding. They describe their optimizers, read tensors and apply the settings that it
// returns. Every call of a step is optional, and the rule does without the part that is missing:
//
//   rule.batch().clip(...);                     // see combined_batch.h
//   rule.begin_update(groups);                  // before the step's first optimizer
//   for each optimizer:
//     scaled = rule.scale(tensors, keys, ...);  // if it is adaptive, for each group
//     ...                                       // run it with scaled.multipliers
//     rule.observe(scaled, samples);
//     rule.end_update(its_groups, scaled);
//   statistics.end_updates();                   // these two are required after observe() or clipping
//   statistics.end_step();
//   worker.step(lr, loss);
//   rule.report();
//
// In the exact start, which is the first steps of a run, the peers average their gradients. The rule then
// only clips, and collects statistics.
//
// Only clipping and begin_update() can wait for other peers. If the run fails meanwhile, they succeed, and
// Worker::step() returns the error or recovers from it. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "gossip/update/fragment_rule.h"
#include "gossip/update/parameter_groups.h"
#include "gossip/update/update_statistics.h"
#include "runtime/worker/combined_batch.h"

namespace gossamer {

class Worker;

// What a front end has read from one update, at ParameterTable::sample_positions().
struct UpdateSamples {
  // The gradients of ScaledUpdate::tensors in turn. With `steps`, Adam's second moments after the update
  // follow.
  HostValues values;
  // Optional: Adam's count of updates for each tensor. Otherwise, the rule derives the optimizer's state from
  // the gradients, and so must see every update.
  HostValues steps = {};
  // The keys of the tensors whose gradients are zeros in place of missing ones.
  std::vector<std::uint32_t> unused_keys = {};
};

// Describes a step in which an adaptive optimizer has run.
struct UpdateReport {
  double lr_scale = 1;                   // the largest multiplier of any group
  std::optional<double> agreement = {};  // the cosine between the peers' mean update and DDP's, once known
  std::optional<std::string> warning =
      {};  // for the user; only one process of the run gets it, and only once
};

class UpdateRule {
 public:
  // `statistics` must be the worker's TrainingState::update_statistics(). Both must outlive this object.
  // `tensors` describes all parameters that this process holds, and must not be empty.
  UpdateRule(Worker& worker, UpdateStatistics& statistics, std::vector<ParameterTensor> tensors,
             ClippingOptions clipping = {});

  const ParameterTable& parameters() const { return parameters_; }

  // Clipping, and other statistics of the peers' combined batch.
  CombinedBatch& batch() { return batch_; }

  // The setting `lr_scale`, unless it is `auto`.
  std::optional<double> fixed_lr_scale() const;
  // That setting, or else the multiplier that gradients of pure noise need with the current members. If it is
  // 1, scale() changes nothing.
  double nominal_lr_scale() const;
  // Whether this step's multipliers are measured from gradients that differ between the peers.
  bool measures_local_gradients() const;

  // Returns the settings for one update of an adaptive optimizer. Call it after clipping. `tensors` are those
  // with a dense gradient. `keys` has a number for each, which identifies the pair of the tensor and this
  // optimizer on all peers; with one optimizer per tensor, that can be the tensor's index.
  ScaledUpdate scale(std::vector<std::uint32_t> tensors, std::vector<std::uint32_t> keys,
                     const Normalization& normalization);
  // Records an update that `needs_samples`, for later multipliers. Errors: invalid_argument for wrong sizes.
  Result<> observe(const ScaledUpdate& update, UpdateSamples samples);

  // Whether the algorithm uses begin_update() and end_update() in this step. If not, they do nothing.
  bool sees_update() const;
  // The number of fragments of which this step exchanges one.
  std::uint32_t fragments() const;
  // Returns what SGD or Adam should use in this step instead of the script's `momentum`, if anything. A front
  // end that follows it must set ParameterGroup::accepts_split.
  std::optional<MomentumSplit> momentum_split(float momentum) const {
    return split_momentum(fragments(), momentum);
  }
  // Copies the model, so that the update can be told from it. With lookahead, it first waits for the previous
  // exchange and applies its result to the model. `groups` are those of all optimizers. This and end_update()
  // change only this process's slice, so the processes of a node may call them independently.
  // Errors: invalid_argument unless each momentum is from 0 to 1.
  Result<> begin_update(std::span<const ParameterGroup> groups);
  // Damps one optimizer's update in place, and gives each tensor its own multiplier. `groups` list the
  // tensors that it has updated with a dense gradient, and `scaled` are its results of scale().
  Result<> end_update(std::span<const ParameterGroup> groups, std::span<const ScaledUpdate> scaled);

  // Call once the step is counted. If it has called scale(), adds the result to the metrics and returns it.
  std::optional<UpdateReport> report();

 private:
  bool in_exact_start() const;
  bool measures_multipliers() const;

  Worker& worker_;
  UpdateStatistics& statistics_;
  ParameterTable parameters_;
  CombinedBatch batch_;
  std::optional<double> largest_lr_scale_;  // since the last report()
};

}  // namespace gossamer
