// `algorithm: custom` leaves all mixing to the training script. The session opens no rounds for it, so its
// mixer only describes it. It is not in the list of algorithms, because there is nothing to run or compare.
#include "gossip/algorithms.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class NoMixing final : public Mixer {
 public:
  std::string_view name() const override { return kCustomAlgorithm; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return 0; }

  Plan begin(Stream&, const RoundInfo&, std::span<const float>) override { return {}; }

  Result<Encoded> encode(Stream&, const RoundInfo&, const Outgoing&, std::span<std::byte>) override {
    return Encoded{};
  }

  Result<Plan> arrived(Stream&, const RoundInfo&, std::span<const Arrival>) override { return Plan{}; }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    clear(stream, add);
    return Affine{};
  }
};

Result<std::unique_ptr<Mixer>> make_no_mixing(const MixerSetup&) { return std::make_unique<NoMixing>(); }

}  // namespace

Algorithm custom_algorithm() {
  return {.name = kCustomAlgorithm,
          .summary = "The training script mixes the models itself.",
          .source = "none",
          .make = make_no_mixing};
}

}  // namespace gossamer
