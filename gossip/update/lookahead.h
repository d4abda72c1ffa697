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

// The momentum of the optimizer that updates a range of the vector. Elements outside all ranges have none.
struct MomentumRange {
  std::size_t offset = 0;  // of the first element
  std::size_t count = 0;   // of elements
  float momentum = 0;      // from 0 to 1
};

}  // namespace gossamer
