// Lookahead: delayed gossip sends the model that the optimizer's momentum predicts for the next step.
//
// A delayed round's result reaches the model one step late. With momentum m, the next update is about m times
// the last one, so mixing x + m u, where u is the last update, cancels most of that delay.
//
// u must be the optimizer's update alone. If it also contained the undoing of a correction, as with an
// optimizer that prunes or clamps its weights, the prediction would amplify the correction, and training
// would diverge. Each step therefore has this order:
//
//   1. Apply the previous round's correction, and copy the model into the memory that has held it.
//   2. Run the optimizer, and adjust its update (damping.h).
//   3. Turn the copy into the prediction, which is the snapshot of the next round.
#pragma once

#include <cstddef>

namespace gossamer {

inline constexpr float kMaxLookahead = 2;

// The momentum of the optimizer that updates a range of the vector. Elements outside all ranges have none.
struct MomentumRange {
  std::size_t offset = 0;  // of the first element
  std::size_t count = 0;   // of elements
  // The multiple of the last update that the prediction adds, from 0 to kMaxLookahead. Unless the model is
  // exchanged in fragments, it is the optimizer's momentum. An unstable session replaces it with a negative
  // one (stabilizer.h).
  float momentum = 0;
  // With fragments: the outer momentum (gossip/fragment_momentum.h), from 0 to below 1. The range's
  // updates are multiplied by 1 - outer.
  float outer = 0;
};

}  // namespace gossamer
