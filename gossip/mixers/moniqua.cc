// Moniqua: Lu, De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", ICML 2020.
//
// If no element of x_j differs from x_i by more than theta, then i needs to know x_j only up to multiples of
// a period B > 2 theta. So a peer sends its model modulo B, which is small and needs few bits, and the
// receiver takes the value that is closest to its local model:
//
//     q_i = C(x_i mod B);      y_i = the value closest to x_i that is q_i + k B, for an integer k
//     x_i += sum_j w_ij (y_j - y_i)
//
// Nothing is stored between rounds. B = 2 theta / (1 - e) leaves room for the error of the codec, e B / 2.
//
// A difference larger than theta would silently be decoded with an error of B. To detect this, each payload
// carries the squared norm of y, which the receiver compares with that of its reconstruction. All peers use
// the same random numbers in a round, so the quantization errors of equal models cancel.
#include <fmt/format.h>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::size_t kNormSize = sizeof(double);
constexpr double kCodecError = 1. / 7;  // e for 4-bit codecs, an upper bound for finer ones

constexpr AlgorithmOption kMoniquaBound{
    .name = "bound",
    .help =
        "largest element-wise difference between neighbours' models; exceeding it fails the run. The "
        "resolution with 8 bits is about 1% of it",
    .default_value = 1,
    .range = {.min = 0, .max = 1e30, .exclusive_min = true}};

class Moniqua final : public Mixer {
 public:
  explicit Moniqua(const MixerSetup& setup)
      : setup_(setup), period_(static_cast<float>(2 * kMoniquaBound.number(setup) / (1 - kCodecError))) {
    for (auto* vector : {&decoded_, &sum_}) *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "moniqua"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override {
    return setup_.compressor->capacity(*setup_.layout) + kNormSize;
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    Scratch received = setup_.scratch();
    copy(stream, snapshot_, received.span());
    wrap_modulo(stream, period_, {}, received.span());
    GOSSAMER_TRY_ASSIGN(Encoded encoded,
                        encode_vector(stream, setup_, received.span(), mix_seed(setup_.seed, info.round), out,
                                      decoded_.span()));
    wrap_modulo(stream, period_, snapshot_, decoded_.span());
    put_number(stream, squared_norm(stream, decoded_.span()), out.subspan(encoded.used));
    encoded.used += kNormSize;
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    Scratch received = setup_.scratch();
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      const std::span<const std::byte> bytes = arrival.bytes.range();
      if (bytes.size() < kNormSize)
        return fail(Errc::corrupt, fmt::format("peer {} sent a payload without its norm", arrival.from));
      GOSSAMER_TRY_ASSIGN(const double norm, get_number<double>(stream, bytes.last(kNormSize)));
      GOSSAMER_TRY(decode_vector(stream, setup_, bytes.first(bytes.size() - kNormSize), received.span()));
      wrap_modulo(stream, period_, snapshot_, received.span());
      if (squared_norm(stream, received.span()) != norm)
        return fail(
            Errc::diverged,
            fmt::format("the models of this peer and peer {} differ by more than mixing.bound ({}) in an "
                        "element; use a larger bound, or a smaller learning rate",
                        arrival.from, kMoniquaBound.number(setup_)));
      add_difference(stream, weight_from(*info.edges, arrival.from), received.span(), decoded_.span(),
                     sum_.span());
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

 private:
  MixerSetup setup_;
  float period_;  // B
  std::span<const float> snapshot_;
  Buffer<float> decoded_;  // y of this peer
  Buffer<float> sum_;
};

constexpr CodecId kMoniquaCodecs[] = {CodecId::int8, CodecId::int4, CodecId::qsgd, CodecId::fp8};

Result<std::unique_ptr<Mixer>> make_moniqua(const MixerSetup& setup) {
  return std::make_unique<Moniqua>(setup);
}

}  // namespace

Algorithm moniqua_algorithm() {
  return {.name = "moniqua",
          .summary = "D-PSGD with modulo quantization, which needs few bits and no extra state.",
          .source = "Lu and De Sa, ICML 2020, arXiv 2002.11787",
          .weights = Weights::symmetric,
          .keeps_mean = true,
          .drops_late = true,
          .codecs = kMoniquaCodecs,
          .elastic = true,
          .needs_common_start = true,
          .options = {&kMoniquaBound, 1},
          .preset = {.compression = {.codec = CodecId::int8}},
          .state_vectors = 2,
          .make = make_moniqua};
}

}  // namespace gossamer
