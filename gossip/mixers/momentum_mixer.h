// Base class of D-PSGD variants whose momentum follows the mixed model instead of the local gradients:
// DecentLaM (decentlam.cc) and quasi-global momentum (qg_dsgdm.cc).
//
// In each round, the peers exchange their models and compute D-PSGD's correction c = sum_j w_ij (x_j - x_i).
// The local steps since the last round, with gradients g and learning rates eta, have moved the model by
// -sum(eta g). Together, the two are equivalent to the gradient
//
//     d = (sum(eta g) - c) / sum(eta)
//
// and the momentum becomes m = beta m + gain d. A subclass chooses the gain, and how m acts on the model: by
// extending gradient(), or in write_correction(). The optimizer must be plain SGD.
//
// Not thread-safe.
#pragma once

#include <span>
#include <string_view>

#include "gossip/mixers/mixers.h"

namespace gossamer {

// Declares `mixing.momentum`, with an algorithm's own description.
constexpr AlgorithmOption momentum_option(std::string_view help) {
  return {.name = "momentum",
          .help = help,
          .default_value = 0.9,
          .range = {.min = 0, .max = 1, .exclusive_max = true}};
}

class MomentumMixer : public Mixer {
 public:
  MixerTraits traits() const final { return {.corrects_gradient = true}; }
  std::size_t payload_capacity() const final { return setup_.compressor->capacity(*setup_.layout); }

  // Records a local step. An override must call this with the gradient that the optimizer will use.
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override;

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) final;
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) final;
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) final;
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) final;

  void save(const StateWriter& writer) const final;
  Result<> load(const StateReader& reader) final;

 protected:
  MomentumMixer(const MixerSetup& setup, double beta, double gain);

  float beta() const { return beta_; }
  std::span<const float> momentum() const { return momentum_.span(); }

 private:
  // Sums over the local steps between two rounds.
  struct LocalSteps {
    Buffer<float> updates;      // sum(eta g)
    double learning_rates = 0;  // sum(eta)
  };

  // Writes the round's correction to `add`. `mixing` is c, `learning_rates` is sum(eta), and momentum() does
  // not include this round yet.
  virtual Affine write_correction(Stream& stream, std::span<const float> mixing, double learning_rates,
                                  std::span<float> add) = 0;

  const MixerSetup setup_;
  const float beta_;
  const double gain_;
  Buffer<float> momentum_;
  LocalSteps since_round_;   // the steps since the latest round began
  LocalSteps before_round_;  // the steps that preceded it
  NeighbourSum neighbours_{setup_};
};

}  // namespace gossamer
