// ClippedGossip: He, Karimireddy, Jaggi, "Byzantine-Robust Decentralized Learning via ClippedGossip", arXiv
// 2202.01545.
//
//     x_i <- x_i + sum_j w_ij clip(x_j - x_i, tau),       clip(v, tau) = v min(1, tau / |v|)
//
// Clipping limits any neighbour's influence to w_ij tau per round. Payloads that fail to decode or contain
// NaN are ignored. The mean is preserved only while nothing is clipped. With infinite tau this is D-PSGD;
// with tau = 0 the models never mix.
#include <cmath>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kClipRadius{
    .name = "clip",
    .help =
        "clipping radius for the difference to a neighbour's model; about the distance between honest peers",
    .default_value = 1,
    .range = kNonNegative};

class ClippedGossip final : public Mixer {
 public:
  explicit ClippedGossip(const MixerSetup& setup)
      : setup_(setup),
        decoded_(setup.stream, setup.layout->size()),
        received_(setup.stream, setup.layout->size()),
        sum_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "clipped-gossip"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    auto encoded = encode_vector(stream, setup_, snapshot_, 0, out, decoded_.span());
    if (encoded || std::isfinite(squared_distance(stream, snapshot_, snapshot_))) return encoded;
    // Only a peer that the run excludes, such as an attacker, gets here with a model that is not finite. The
    // codec cannot represent it, and the neighbours would ignore it just as they ignore an empty payload.
    return Encoded{0, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    if (info.edges->out.empty()) GOSSAMER_TRY(round_vector(stream, setup_, snapshot_, decoded_.span()));
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      if (!decode_vector(stream, setup_, arrival.bytes.range(), received_.span())) continue;
      const double distance = std::sqrt(squared_distance(stream, received_.span(), decoded_.span()));
      if (!std::isfinite(distance)) continue;
      const double clip = distance > radius_ ? radius_ / distance : 1;
      add_difference(stream, clip * weight_from(*info.edges, arrival.from), received_.span(), decoded_.span(),
                     sum_.span());
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

 private:
  MixerSetup setup_;
  const double radius_ = kClipRadius.number(setup_);
  std::span<const float> snapshot_;
  Buffer<float> decoded_;
  Buffer<float> received_;
  Buffer<float> sum_;
};

Result<std::unique_ptr<Mixer>> make_clipped_gossip(const MixerSetup& setup) {
  return std::make_unique<ClippedGossip>(setup);
}

}  // namespace

Algorithm clipped_gossip_algorithm() {
  return {.name = "clipped-gossip",
          .summary = "Byzantine-robust D-PSGD that clips each neighbour's contribution.",
          .source = "He, Karimireddy and Jaggi 2022, arXiv 2202.01545",
          .weights = Weights::doubly,
          .drops_late = true,
          .elastic = true,
          .needs_full_vector = true,
          .options = {&kClipRadius, 1},
          // A complete graph minimizes the weight of each Byzantine peer.
          .preset = {.family = "complete"},
          .state_vectors = 3,
          .make = make_clipped_gossip};
}

}  // namespace gossamer
