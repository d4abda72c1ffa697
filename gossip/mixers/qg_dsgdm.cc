// Quasi-global momentum: Lin, Karimireddy, Stich, Jaggi, "Quasi-Global Momentum", ICML 2021, arXiv
// 2102.04761.
//
//     d = beta m + g;      x_half = x - eta d;      x' = sum_j w_ij x_half_j
//     m <- mu m + (1 - mu) (x - x') / eta,          mu = beta
//
// Momentum thus follows the displacement of the mixed model rather than the local gradients.
//
// With several local steps, x - x' is the sum of eta d over those steps minus the round's correction, and is
// divided by the sum of their learning rates. The mixer applies the momentum, so the optimizer must be plain
// SGD. With momentum 0 this is D-PSGD.
#include "gossip/algorithms.h"
#include "gossip/mixers/momentum_mixer.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kQgMomentum = momentum_option("beta and mu in the paper");

class QgDsgdm final : public MomentumMixer {
 public:
  QgDsgdm(const MixerSetup& setup, double beta) : MomentumMixer(setup, beta, /*gain=*/1 - beta) {}

  std::string_view name() const override { return "qg-dsgdm"; }

  // The optimizer steps along beta m + g.
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    axpy(stream, beta(), momentum(), gradient);
    MomentumMixer::gradient(stream, info, gradient);
  }

 private:
  Affine write_correction(Stream& stream, std::span<const float> mixing, double /*learning_rates*/,
                          std::span<float> add) override {
    return additive_correction(stream, mixing, add);
  }
};

Result<std::unique_ptr<Mixer>> make_qg_dsgdm(const MixerSetup& setup) {
  return std::make_unique<QgDsgdm>(setup, kQgMomentum.number(setup));
}

}  // namespace

Algorithm qg_dsgdm_algorithm() {
  return {.name = "qg-dsgdm",
          .summary = "D-PSGD with a momentum that follows the mixed model instead of the local gradient.",
          .source = "Lin et al., ICML 2021, arXiv 2102.04761",
          .weights = Weights::doubly,
          .keeps_mean = true,
          .drops_late = true,
          .elastic = true,
          .own_momentum = true,
          .options = {&kQgMomentum, 1},
          .state_vectors = 3,
          .make = make_qg_dsgdm};
}

}  // namespace gossamer
