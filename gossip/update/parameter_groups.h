// How a front end describes its parameters and optimizers to the update rule, and what follows from that
// description: which elements are sampled, predicted, damped and scaled.
//
// Tensors are identified by their index in the model's list of parameters. Nothing here communicates or
// changes after construction, so all of it is thread-safe. runtime/worker/update/update_rule.h is the user.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "gossip/update/lookahead.h"
#include "gossip/update/shadow_optimizer.h"
#include "gossip/update/tensor_update.h"

namespace gossamer {

// A trainable tensor or, in a sharded model, this process's shard of it.
struct ParameterTensor {
  std::size_t offset = 0;          // of its first element in the model vector
  std::vector<std::size_t> shape;  // in the order of its memory, outermost dimension first
  std::size_t full_size = 0;       // the elements of all shards together

  std::size_t size() const;
};

// Tensors that one optimizer updates with the same hyperparameters, as in torch.optim.
struct ParameterGroup {
  std::vector<std::uint32_t> tensors = {};
  float momentum = 0;     // the decay rate of the optimizer's average of gradients, from 0 to 1
  bool nesterov = false;  // the update adds the gradient to that average once more
  bool adaptive = false;  // the size of an update does not depend on that of the gradient, as with Adam
  bool normalizes_momentum = false;  // it normalizes the whole average, as Lion and Muon do
  // The momentum carries an update over into the next step. If not, as with schedule-free optimizers, the
  // updates are neither predicted nor adjusted.
  bool persistent = true;
  // The share of each weight that decoupled weight decay removes in this step. It is empty if the decay has
  // another form, which cannot be told apart from the update. The tensors then share one multiplier.
  std::optional<float> decay = 0;
  // The front end runs the optimizer with the result of UpdateRule::momentum_split(), if there is one.
  bool accepts_split = false;

  // The next two matter only with `accepts_split`, and only before the update. The outer momentum stops for
  // weights that the optimizer cannot change.
  std::optional<double> lr = {};           // the learning rate of this step, if there is one
  std::vector<std::uint32_t> frozen = {};  // those of `tensors` that the optimizer will skip on all peers
};

// The settings that the update rule has chosen for one update of an adaptive optimizer.
struct ScaledUpdate {
  // The arguments of UpdateRule::scale().
  std::vector<std::uint32_t> tensors = {};
  std::vector<std::uint32_t> keys = {};
  Normalization normalization = {};

  Multipliers multipliers = {};
  bool needs_samples = false;  // the front end must call UpdateRule::observe() for this update
  bool is_averaged = false;    // its gradient is the mean over all peers

  bool replaces_beta2() const { return needs_samples && normalization.adam && !is_averaged; }
};

// The part of the work on a peer's model that one of its processes does.
struct ProcessShare {
  std::size_t rank = 0;  // within the peer
  std::size_t processes = 1;
  // The slice of the model vector that this process exchanges. It may extend beyond the vector's end.
  std::size_t slice_offset = 0;
  std::size_t slice_size = 0;
};

class ParameterTable {
 public:
  // REQUIRES: the tensors are disjoint, and sorted by their offsets.
  ParameterTable(std::vector<ParameterTensor> tensors, const ProcessShare& share);

  const std::vector<ParameterTensor>& tensors() const { return tensors_; }
  // The elements of each tensor that this process samples for the multipliers.
  const std::vector<SamplePositions>& sample_positions() const { return sample_positions_; }

  // Whether updates by these groups would be predicted, damped or scaled at all.
  bool has_effect_on(std::span<const ParameterGroup> groups) const;

  // The next two cover only this process's slice, and their offsets are relative to it. `fragments` is
  // the number of fragments in this step (fragment_rule.h).

  // Returns the factors of the lookahead. A tensor in several groups gets the momentum of the last one.
  std::vector<MomentumRange> momentum_ranges(std::span<const ParameterGroup> groups,
                                             std::uint32_t fragments = 1) const;
  // Returns how to damp and scale the updates that `groups` have made with the settings `scaled`.
  std::vector<TensorUpdate> tensor_updates(std::span<const ParameterGroup> groups,
                                           std::span<const ScaledUpdate> scaled,
                                           std::uint32_t fragments = 1) const;

 private:
  // The last persistent group of each tensor, or null.
  std::vector<const ParameterGroup*> groups_by_tensor(std::span<const ParameterGroup> groups) const;

  std::vector<ParameterTensor> tensors_;
  ProcessShare share_;
  std::vector<std::size_t> columns_;  // see damped_columns()
  std::vector<SamplePositions> sample_positions_;
};

}  // namespace gossamer
