#include "gossip/update/fragment_rule.h"

#include <cmath>

namespace gossamer {
namespace {

// `first_response` is a gradient's first effect on the model, relative to that with the script's `momentum`.
MomentumSplit make_split(double momentum, double inner, double first_response, double lookahead) {
  const double gradient_weight = (1 - inner) / (1 - momentum);
  return {.inner = inner,
          .gradient_weight = gradient_weight,
          .outer = 1 - first_response / gradient_weight,
          .lookahead = lookahead};
}

// These values keep a quadratic stable up to a learning rate times curvature of 1, as with one fragment. They
// are not interchangeable: those for eight fragments would lower that limit to 0.4 with four.
// tests/python/update/fragment_rule_test.py checks them.
std::optional<MomentumSplit> split_linear_momentum(std::uint32_t fragments, float momentum) {
  if (momentum <= 0.9f && fragments == 4) return make_split(momentum, 0.6, 1.2, 0.6);
  if (momentum <= 0.9f) return make_split(momentum, 0.7, 1.2, 2);
  if (momentum <= 0.95f && fragments > 4) return make_split(momentum, 0.75, 1.5, 0.75);
  return std::nullopt;  // an outer momentum of any useful size would resonate with the optimizer's
}

// A normalized update cannot grow, so every momentum is divided in the proportions of the usual one.
MomentumSplit split_normalized_momentum(std::uint32_t fragments, float momentum) {
  MomentumSplit split = *split_linear_momentum(fragments, 0.9f);
  split.inner = 1 - split.gradient_weight * (1 - momentum);
  // The shorter average has more noise, which leaves less of the normalized update to the signal. Pure noise
  // would need a factor of sqrt(gradient_weight), and pure signal none. This is their geometric mean.
  split.update_scale = std::sqrt(std::sqrt(split.gradient_weight));
  return split;
}

}  // namespace

std::optional<MomentumSplit> split_momentum(std::uint32_t fragments, float momentum, bool is_normalized) {
  constexpr float kMinMomentum = 0.8f;  // a smaller one leaves little to move
  if (fragments < 4 || !(momentum >= kMinMomentum && momentum < 1)) return std::nullopt;
  if (is_normalized) return split_normalized_momentum(fragments, momentum);
  return split_linear_momentum(fragments, momentum);
}

}  // namespace gossamer
