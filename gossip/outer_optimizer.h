// Outer optimizer that wraps any synchronous model mixer.
//
// Between exchanges, local steps move the model from the slow weights phi to theta. The displacement is the
// outer optimizer's pseudo-gradient. With M the mixing operator:
//
//   sent = phi - (lr / pull) (phi - theta)
//   d    = pull (phi - M sent)
//   m    = momentum m + d
//   phi  = phi - m,  or phi - d - momentum m with Nesterov momentum
//
// If M is the global mean, this is DiLoCo (Douillard et al. 2023, with Nesterov momentum) or SlowMo (Wang et
// al., ICLR 2020, at a constant learning rate). With pairwise averaging and pull = lr it is NoLoCo
// (Kolehmainen et al. 2025), with model and displacement sent as one vector. With any W, pull = 1 and
// Nesterov momentum it is GASLoC: phi = q + momentum (q - previous q), where q = W sent.
#pragma once

#include <cstdint>
#include <memory>

namespace gossamer {

class Mixer;
struct MixerSetup;

struct OuterOptions {
  double lr = 1;
  double momentum = 0;
  bool nesterov = false;
  double pull = 1;           // step size towards the mixed model
  std::uint32_t warmup = 0;  // rounds over which the momentum rises linearly to `momentum`
  bool offload = false;      // keep the state of a GPU model in pinned host memory

  // The momentum in a round, numbered from 0.
  double momentum_in(std::uint64_t round) const {
    return round + 1 >= warmup ? momentum : momentum * static_cast<double>(round + 1) / warmup;
  }

  // False if the outer optimizer would have no effect.
  bool active() const { return lr != 1 || momentum != 0 || pull != 1; }
};

// Set `trainer_waits` if the trainer does not modify its vector between publish() and apply(). phi then
// overwrites the vector, so peers with equal phi are bitwise identical.
std::unique_ptr<Mixer> with_outer_optimizer(std::unique_ptr<Mixer> mixer, const OuterOptions& options,
                                            const MixerSetup& setup, bool trainer_waits);

}  // namespace gossamer
