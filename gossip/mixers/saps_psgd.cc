// SAPS-PSGD: Tang, Shi, Chu, "Communication-Efficient Decentralized Learning with Sparsification and Adaptive
// Peer Selection", ICDCS 2020; GossipFL: Tang, Shi, Li, Chu, TPDS 2023.
//
//     x_i <- (1 - m_t) x_i + m_t (x_i + x_j) / 2          element by element, with one partner j
//
// The mask m_t is sampled from a shared seed, so both peers send the same elements. Only those elements are
// mixed, so the algorithm is stateless and preserves the mean. The random-k codec implements the mask, and
// its payloads contain values but no indices.
//
// The topology selects the partner, normally from a sequence of matchings. On other graphs, the masked models
// of all neighbours are mixed with the weights of W.
#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class SapsPsgd final : public Mixer {
 public:
  explicit SapsPsgd(const MixerSetup& setup) : setup_(setup) {
    for (auto* vector : {&decoded_, &sum_}) *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "saps-psgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    const std::uint64_t mask = mix_seed(setup_.seed, info.round);
    return encode_vector(stream, setup_, snapshot_, mask, out, decoded_.span());
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return add_neighbours(stream, setup_, info, arrivals, decoded_.span(), sum_.span());
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

 private:
  MixerSetup setup_;
  std::span<const float> snapshot_;
  Buffer<float> decoded_;
  Buffer<float> sum_;
};

constexpr CodecId kSapsCodecs[] = {CodecId::random_k};

Result<std::unique_ptr<Mixer>> make_saps_psgd(const MixerSetup& setup) {
  return std::make_unique<SapsPsgd>(setup);
}

}  // namespace

Algorithm saps_psgd_algorithm() {
  return {.name = "saps-psgd",
          .summary = "Pairs of peers average a shared random subset of their parameters.",
          .source = "Tang, Shi and Chu, ICDCS 2020, arXiv 2002.09692",
          .weights = Weights::symmetric,
          .keeps_mean = true,
          .drops_late = true,
          .codecs = kSapsCodecs,
          .elastic = true,
          // The base graph has one partner per round for any number of peers.
          .preset = {.family = "base", .compression = {.codec = CodecId::random_k, .ratio = 0.25}},
          .state_vectors = 2,
          .make = make_saps_psgd};
}

}  // namespace gossamer
