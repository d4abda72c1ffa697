// The outer optimizer: SGD with momentum on slow weights phi, once per round.
//
// Between exchanges, local steps move the model from phi to theta. Given a displacement d, a step is
//
//   m   = momentum m + d
//   phi = phi + m,  or phi + d + momentum m with Nesterov momentum
//
// Methods differ only in the displacement. mixers/diloco.cc derives it from theta - phi alone.
// with_outer_optimizer() derives it from any synchronous model mixer M:
//
//   sent = phi + (lr / pull) (theta - phi)
//   d    = pull (M sent - phi)
//
// If M is the global mean, this is DiLoCo (Douillard et al. 2023, with Nesterov momentum) or SlowMo (Wang et
// al., ICLR 2020, at a constant learning rate). With pairwise averaging and pull = lr it is NoLoCo
// (Kolehmainen et al. 2025), with model and displacement sent as one vector. With any W, pull = 1 and
// Nesterov momentum it is GASLoC: phi = q + momentum (q - previous q), where q = W sent.
#pragma once

#include <memory>
#include <span>

#include "gossip/algorithms.h"
#include "kernels/buffer.h"

namespace gossamer {

class OuterOptimizer {
 public:
  // Uses setup.outer. `setup` must outlive the optimizer.
  explicit OuterOptimizer(const MixerSetup& setup);

  // Sets phi to the common initial model.
  void start(std::span<const float> common);
  // Starts a round with the trained model theta. Returns false for a joining peer, which takes theta as phi
  // because its first displacement is unknown.
  bool begin(Stream& stream, std::span<const float> trained);
  // Takes the step of `round` with d = scale * displacement.
  void step(Stream& stream, Round round, double scale, std::span<const float> displacement);
  // Implements Mixer::result(): moves the model from theta to phi.
  Affine result(Stream& stream, std::span<float> add) const;

  std::span<const float> trained() const { return trained_; }
  std::span<float> slow_weights() { return slow_.span(); }
  // Empty without momentum, and on a joining peer before its first round. Unlike other algorithm state, it
  // does not depend on who the members are, so an elastic run keeps it when it resumes from a checkpoint.
  std::span<float> momentum() { return started_ ? momentum_.span() : std::span<float>(); }
  // Sets the number of steps that preceded round 0, which count towards OuterOptions::warmup.
  void set_earlier_rounds(Round rounds) { earlier_rounds_ = rounds; }

  void save(const StateWriter& writer) const;
  Result<> load(const StateReader& reader);

 private:
  const MixerSetup& setup_;
  Buffer<float> slow_;              // phi
  Buffer<float> momentum_;          // m
  std::span<const float> trained_;  // theta in the current round
  bool started_ = false;            // phi is initialized
  Round earlier_rounds_ = 0;
};

// Wraps `mixer` as described above.
std::unique_ptr<Mixer> with_outer_optimizer(std::unique_ptr<Mixer> mixer, const MixerSetup& setup);

}  // namespace gossamer
