// ECD-PSGD: Tang, Gan, Zhang, Zhang, Liu, "Communication Compression for Decentralized Training", NeurIPS
// 2018, algorithm 2 (extrapolation compression).
//
//     x'_i = sum_j w_ij y_j - eta g_i;   z_i = (1 - t/2) x_i + t/2 x'_i
//     y_j <- (1 - 2/t) y_j + 2/t C(z_j)
//
// y_j is the shared estimate of x_j, and equals x_j if the codec C is lossless. Otherwise extrapolation
// averages the compression errors over the rounds, so they decay as 1/t. While the model is changing,
// however, z grows with t, and so does its quantization error. Use at least 8 bits.
//
// t starts at 2, where z equals the model, so peers need not know each other's initial models.
// Each peer stores only u_i = sum_j w_ij y_j rather than every y_j.
// The published vector is s = x - eta g, so the correction is u - x.
#include <algorithm>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class EcdPsgd final : public Mixer {
 public:
  explicit EcdPsgd(const MixerSetup& setup) : setup_(setup) {
    for (auto* vector : {&model_, &estimate_, &move_, &sent_, &decoded_})
      *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "ecd-psgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    ++t_;
    if (t_ == 2) {  // no estimates of the neighbours yet
      clear(stream, move_.span());
      copy(stream, snapshot, model_.span());
      copy(stream, snapshot, sent_.span());
    } else {
      add_difference(stream, 0, 1, estimate_.span(), model_.span(), move_.span());
      const WeightedVector next[] = {{1, snapshot}, {1, move_.span()}};
      weighted_sum(stream, next, sent_.span());  // x'
      const double far = static_cast<double>(t_) / 2;
      std::swap(model_, sent_);
      blend(stream, 1 - far, sent_.span(), far, model_.span(), 1, sent_.span());  // z
    }
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    return encode_vector(stream, setup_, sent_.span(), mix_seed(mix_seed(setup_.seed, info.round), info.self),
                         out, decoded_.span());
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    copy(stream, decoded_.span(), sent_.span());
    GOSSAMER_TRY(add_neighbours(stream, setup_, info, arrivals, decoded_.span(), sent_.span()));
    const double share = 2 / static_cast<double>(t_);
    blend(stream, 1 - share, estimate_.span(), share, sent_.span(), 1, estimate_.span());
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    if (info.edges->out.empty()) {  // a single peer keeps its local update
      clear(stream, add);
      return Affine{};
    }
    return additive_correction(stream, move_.span(), add);
  }

  void save(const StateWriter& writer) const override {
    stored::EcdPsgdState state;
    state.set_iteration(t_);
    writer.message("ecd_psgd", state);
    save_vector(setup_, writer, "model", model_);
    save_vector(setup_, writer, "estimate", estimate_);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::EcdPsgdState>("ecd_psgd"));
    const bool is_valid = state.iteration() >= 1;
    if (!is_valid) return reader.invalid("ecd_psgd");
    t_ = state.iteration();
    GOSSAMER_TRY(load_vector(setup_, reader, "model", model_));
    return load_vector(setup_, reader, "estimate", estimate_);
  }

 private:
  MixerSetup setup_;
  std::uint64_t t_ = 1;     // t of the last round
  Buffer<float> model_;     // x after the last round
  Buffer<float> estimate_;  // u
  Buffer<float> move_;
  Buffer<float> sent_;
  Buffer<float> decoded_;
};

constexpr CodecId kEcdCodecs[] = {CodecId::qsgd, CodecId::int8};

Result<std::unique_ptr<Mixer>> make_ecd_psgd(const MixerSetup& setup) {
  return std::make_unique<EcdPsgd>(setup);
}

}  // namespace

Algorithm ecd_psgd_algorithm() {
  return {
      .name = "ecd-psgd",
      .summary =
          "D-PSGD on models that are extrapolated before they are compressed, so that errors average out.",
      .source = "Tang et al., NeurIPS 2018, arXiv 1803.06443",
      .weights = Weights::symmetric,
      .shape = Shape::fixed,
      .codecs = kEcdCodecs,
      // The extrapolated values grow over time, so the codec must be precise.
      .preset = {.compression = {.codec = CodecId::qsgd, .levels = 127}},
      .state_vectors = 5,
      .make = make_ecd_psgd};
}

}  // namespace gossamer
