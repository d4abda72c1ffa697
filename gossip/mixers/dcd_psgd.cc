// DCD-PSGD: Tang, Gan, Zhang, Zhang, Liu, "Communication Compression for Decentralized Training", NeurIPS
// 2018, algorithm 1 (difference compression).
//
//     x_half = sum_j w_ij x_j - eta g_i;      z_i = x_half - x_i;      x_i += C(z_i)
//
// Each peer applies only the compressed update, so its neighbours can track its model exactly
// (h in aggregate.h), provided that all peers share an initial model. There is no error
// feedback: whatever compression drops is lost, so top-k at 1 % converges much more slowly
// than with choco-sgd. Without compression this is D-PSGD with gradients computed before
// mixing.
//
// The published vector is s = x - eta g, so x_half = s + r, where r = sum_j w_ij (x_j - x_i) uses the models
// from before this round. The correction is h - s.
//
// The error of an unbiased stochastic codec grows with the update, so training diverges under aggressive
// compression (random-k below about 50 %, or qsgd below 8 bits in the paper's experiments). Contractive
// codecs such as top-k remain stable.
#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class DcdPsgd final : public Mixer {
 public:
  explicit DcdPsgd(const MixerSetup& setup)
      : setup_(setup), models_(setup), half_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "dcd-psgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  void start(std::span<const float> common) override { models_.start(common); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    narrow(stream, 1, models_.sum(), half_.span());
    axpy(stream, 1, snapshot, half_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(const std::size_t used, models_.encode(stream, info, half_.span(), out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return models_.add(stream, info, arrivals);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    if (info.edges->out.empty()) {  // a single peer keeps its local update
      clear(stream, add);
      return Affine{};
    }
    add_difference(stream, 0, 1, models_.own(), snapshot_, add);
    return Affine{};
  }

  void save(const StateWriter& writer) const override { models_.save(writer.scope("models")); }
  Result<> load(const StateReader& reader) override { return models_.load(reader.scope("models")); }

 private:
  MixerSetup setup_;
  std::span<const float> snapshot_;
  Aggregate models_;
  Buffer<float> half_;
};

std::optional<Conflict> dcd_psgd_conflict(const MixerSetup& setup) {
  if (setup.compression.unbiased && setup.compressor->contraction(Layout::flat(4096)) <= 0)
    return Conflict{"dcd-psgd diverges if the compression error exceeds the signal",
                    {set_key("compression.unbiased", "false")}};
  return std::nullopt;
}

Result<std::unique_ptr<Mixer>> make_dcd_psgd(const MixerSetup& setup) {
  return std::make_unique<DcdPsgd>(setup);
}

}  // namespace

Algorithm dcd_psgd_algorithm() {
  return {.name = "dcd-psgd",
          .summary = "D-PSGD with compressed model updates, which the neighbours replay on their replicas.",
          .source = "Tang et al., NeurIPS 2018, arXiv 1803.06443",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .lossy_codecs = true,
          .needs_common_start = true,
          // The paper reports lower accuracy with fewer than 8 bits.
          .preset = {.compression = {.codec = CodecId::qsgd, .levels = 127}},
          .state_vectors = 4,
          .find_conflict = dcd_psgd_conflict,
          .make = make_dcd_psgd};
}

}  // namespace gossamer
