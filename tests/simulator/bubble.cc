// Bubble: each peer moves part of the way towards its furthest neighbour k,
//
//     x_i <- x_i + reach w_ik (x_k - x_i)
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kReach{.name = "reach",
                                 .help = "multiplier for the weight of the furthest neighbour",
                                 .default_value = 1,
                                 .range = {.min = 0, .max = 1}};

class Bubble final : public Mixer {
 public:
  explicit Bubble(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "bubble"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  // Chooses the payloads to send and to await.
  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    model_ = snapshot;
    clear(stream, move_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return encode_vector(stream, setup_, model_, codec_seed(setup_, info, what.id), out, decoded_.span());
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    double furthest = 0;
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(decode_vector(stream, setup_, arrival, decoded_.span()));
      const double distance = squared_distance(stream, decoded_.span(), model_);
      if (distance <= furthest) continue;
      furthest = distance;
      const double weight = kReach.number(setup_) * weight_from(*info.edges, arrival.from);
      add_difference(stream, 0, static_cast<float>(weight), decoded_.span(), model_, move_.span());
    }
    return Plan{};  // awaits nothing more, so the round ends
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, move_.span(), add);
  }

 private:
  MixerSetup setup_;
  std::span<const float> model_;
  Buffer<float> decoded_{setup_.stream, setup_.layout->size()}, move_{setup_.stream, setup_.layout->size()};
};

}  // namespace

Algorithm bubble_algorithm() {
  return {.name = "bubble",
          .summary = "Every peer moves towards its furthest neighbour.",
          .source = "the example in CONTRIBUTING.md",
          .weights = Weights::doubly,
          .needs_full_vector = true,
          .options = {&kReach, 1},
          .preset = {.family = "complete"},
          .state_vectors = 2,
          .make = [](const MixerSetup& setup) -> Result<std::unique_ptr<Mixer>> {
            return std::make_unique<Bubble>(setup);
          }};
}

}  // namespace gossamer
