// Divides a script's momentum between its optimizer and the outer momentum (gossip/fragment_momentum.h), when
// each step exchanges one fragment of the model. A steady gradient moves the model as far as before, so the
// script's learning rate still applies. See docs/concepts/how-the-default-works.md.
#pragma once

#include <cstdint>
#include <optional>

namespace gossamer {

struct MomentumSplit {
  // Replaces Adam's beta1, or the momentum of SGD or Muon. SGD must not use Nesterov's form with it.
  double inner = 0;
  // SGD's buffer is a sum, whose size depends on the momentum. Adding the gradient with this weight keeps the
  // size that the script's momentum gives it. Adam's is an average, and needs no weight.
  double gradient_weight = 1;
  double outer = 0;         // see MomentumRange::outer
  double lookahead = 0;     // see MomentumRange::momentum
  double update_scale = 1;  // a further factor of TensorUpdate::scale
};

// Returns the split for a step with that many fragments, or nullopt if the optimizer keeps its `momentum`.
// `is_normalized` is ParameterGroup::normalizes_momentum.
std::optional<MomentumSplit> split_momentum(std::uint32_t fragments, float momentum, bool is_normalized);

}  // namespace gossamer
