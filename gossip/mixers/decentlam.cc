// DecentLaM: Yuan, Chen, Huang, Zhang, Pan, Xu, Yin, "DecentLaM: Decentralized Momentum SGD for Large-batch
// Deep Training", ICCV 2021.
//
//     d = (x_i - sum_j w_ij (x_j - eta g_j)) / eta;      m = beta m + d;      x_i -= eta m
//
// Momentum thus accumulates the update after mixing. Applying it before mixing, as is usual, amplifies the
// bias from heterogeneous data by 1 / (1 - beta)^2.
//
// The published vector is s = x - eta g. With c = sum_j w_ij (s_j - s_i), the sum above is s + c, so that
//
//     x_i' = s + c - eta beta m;      m' = beta m + (eta g - c) / eta
//
// Without gradients this reduces to x_{t+1} = W x_t + beta (x_t - x_{t-1}), which converges for every fixed
// symmetric W. On time-varying or directed graphs the models drift apart.
//
// With several local steps, eta g and eta are summed over those steps. The mixer applies the momentum, so the
// optimizer must be plain SGD. With momentum 0 this is D-PSGD.
#include "gossip/algorithms.h"
#include "gossip/mixers/momentum_mixer.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kDecentLamMomentum = momentum_option("beta in the paper");

class DecentLam final : public MomentumMixer {
 public:
  DecentLam(const MixerSetup& setup, double beta) : MomentumMixer(setup, beta, /*gain=*/1) {}

  std::string_view name() const override { return "decentlam"; }

 private:
  // add = c - eta beta m
  Affine write_correction(Stream& stream, std::span<const float> mixing, double learning_rates,
                          std::span<float> add) override {
    const WeightedVector terms[] = {{1, mixing}, {-beta() * static_cast<float>(learning_rates), momentum()}};
    weighted_sum(stream, terms, add);
    return Affine{};
  }
};

Result<std::unique_ptr<Mixer>> make_decentlam(const MixerSetup& setup) {
  return std::make_unique<DecentLam>(setup, kDecentLamMomentum.number(setup));
}

}  // namespace

Algorithm decentlam_algorithm() {
  return {.name = "decentlam",
          .summary = "D-PSGD with momentum applied after mixing, which avoids amplifying data heterogeneity.",
          .source = "Yuan et al., ICCV 2021, arXiv 2104.11981",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .elastic = true,
          .own_momentum = true,
          .options = {&kDecentLamMomentum, 1},
          .state_vectors = 3,
          .make = make_decentlam};
}

}  // namespace gossamer
