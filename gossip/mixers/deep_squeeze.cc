// DeepSqueeze: Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu, "DeepSqueeze: Decentralization Meets
// Error-Compensated Compression", arXiv 1907.07346.
//
//     v = x + e;      c = C(v);      e = v - c          with x after the local step
//     x <- x + gamma sum_j w_ij (c_j - c_i)
//
// It keeps no replicas, so it supports time-varying graphs. However, it compresses whole models rather than
// shrinking differences, so the compression error limits how closely peers agree.
#include <fmt/format.h>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class DeepSqueeze final : public Mixer {
 public:
  explicit DeepSqueeze(const MixerSetup& setup) : setup_(setup) {
    for (auto* vector : {&error_, &decoded_, &sum_})
      *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "deep-squeeze"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    const std::uint64_t seed = mix_seed(mix_seed(setup_.seed, info.round), info.self);
    GOSSAMER_TRY_ASSIGN(const std::size_t used,
                        setup_.compressor->encode_feedback(stream, snapshot_, error_.span(), *setup_.layout,
                                                           seed, decoded_.span(), out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return add_neighbours(stream, setup_, info, arrivals, decoded_.span(), sum_.span(), setup_.step_size);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

  void save(Writer& writer) const override { save_vector(setup_, writer, error_); }
  Result<> load(Reader& reader) override {
    load_vector(setup_, reader, error_);
    return reader.ok() ? Result<>{}
                       : fail(Errc::corrupt, "the checkpoint has invalid state for deep-squeeze");
  }

 private:
  MixerSetup setup_;
  std::span<const float> snapshot_;
  Buffer<float> error_;    // e
  Buffer<float> decoded_;  // c of this peer
  Buffer<float> sum_;
};

Result<std::unique_ptr<Mixer>> make_deep_squeeze(const MixerSetup& setup) {
  if (!(setup.step_size > 0 && setup.step_size <= 1))
    return fail(Errc::invalid_argument,
                fmt::format("deep-squeeze requires 0 < mixing.step_size <= 1, got {}", setup.step_size));
  return std::make_unique<DeepSqueeze>(setup);
}

}  // namespace

Algorithm deep_squeeze_algorithm() {
  return {.name = "deep-squeeze",
          .summary = "Gossip on compressed models, with error feedback.",
          .source = "Tang et al. 2019, arXiv 1907.07346",
          .weights = Weights::symmetric,
          .keeps_mean = true,
          .lossy_codecs = true,
          .elastic = true,
          .step_size = true,
          .state_vectors = 3,
          .make = make_deep_squeeze};
}

}  // namespace gossamer
