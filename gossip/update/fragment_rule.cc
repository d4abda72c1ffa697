#include "gossip/update/fragment_rule.h"

namespace gossamer {

// These values keep a quadratic stable up to a learning rate times curvature of 1, as with one fragment. They
// are not interchangeable: those for eight fragments would lower that limit to 0.4 with four.
// tests/python/update/fragment_rule_test.py checks them.
std::optional<MomentumSplit> split_momentum(std::uint32_t fragments, float momentum) {
  // A smaller momentum leaves little to move. A larger one would need an outer momentum that is unstable.
  constexpr float kMinMomentum = 0.8f;
  constexpr float kMaxMomentum = 0.9f;
  // (1 - outer) (1 - inner) / (1 - momentum): a gradient's first effect on the model, relative to the
  // script's.
  constexpr double kFirstResponse = 1.2;
  if (fragments < 4 || !(momentum >= kMinMomentum && momentum <= kMaxMomentum)) return std::nullopt;

  MomentumSplit split{.inner = 0.7, .lookahead = 2};
  if (fragments == 4) split = {.inner = 0.6, .lookahead = 0.6};
  split.gradient_weight = (1 - split.inner) / (1 - momentum);
  split.outer = 1 - kFirstResponse / split.gradient_weight;
  return split;
}

}  // namespace gossamer
