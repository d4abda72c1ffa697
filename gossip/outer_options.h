// Settings of the outer optimizer (outer_optimizer.h).
#pragma once

#include <cstdint>

namespace gossamer {

struct OuterOptions {
  double lr = 1;
  double momentum = 0;
  bool nesterov = false;
  double pull = 1;           // step size towards the mixed model
  std::uint32_t warmup = 0;  // rounds over which the momentum rises linearly to `momentum`
  bool offload = false;      // keep the state of a GPU model in pinned host memory

  // The momentum in a round, numbered from 0.
  double momentum_in(std::uint64_t round) const {
    if (round + 1 >= warmup) return momentum;
    return momentum * static_cast<double>(round + 1) / warmup;
  }

  // False if the outer optimizer would have no effect.
  bool active() const { return lr != 1 || momentum != 0 || pull != 1; }
};

}  // namespace gossamer
