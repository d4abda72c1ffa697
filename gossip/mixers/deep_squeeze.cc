// DeepSqueeze: Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu, "DeepSqueeze: Decentralization Meets
// Error-Compensated Compression", arXiv 1907.07346.
//
//     v = x + e;      c = C(v);      e = v - c          with x after the local step
//     x <- x + gamma sum_j w_ij (c_j - c_i)
//
// It keeps no replicas, so it supports time-varying graphs. However, it compresses whole models rather than
// shrinking differences, so the compression error limits how closely peers agree.
//
// Peers with equal models send equal payloads only if their errors e are equal too. In elastic runs, a peer
// therefore updates e even in a round without neighbours, and all peers clear it when the view changes.
#include <cmath>
#include "base/random.h"

#include "gossip/algorithms.h"
#include "gossip/mixers/choco.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Smaller than CHOCO-SGD's, because whole models are compressed instead of differences.
double squeeze_step_size(const MixerSetup& setup) {
  const double contraction = setup.compressor->contraction(*setup.layout);
  switch (setup.compressor->codec()) {
    case CodecId::top_k: return std::pow(contraction, 0.8);
    case CodecId::random_k: return std::pow(contraction, 1.4);
    case CodecId::low_rank: return std::pow(contraction, 0.9);
    case CodecId::sign: return 0.2;
    case CodecId::threshold: return 1;
    default: return contraction;
  }
}
constexpr AlgorithmOption kSqueezeStepSize = step_size_option(squeeze_step_size);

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
    encoded_ = false;
    Plan plan = exchange_with_neighbours(*info.edges);
    plan.continues = setup_.elastic;
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    encoded_ = true;
    const std::uint64_t seed = mix_seed(mix_seed(setup_.seed, info.round), info.self);
    GOSSAMER_TRY_ASSIGN(const std::size_t used,
                        setup_.compressor->encode_feedback(stream, snapshot_, error_.span(), *setup_.layout,
                                                           seed, decoded_.span(), out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    if (!encoded_) {
      Scratch unsent = payload_scratch(setup_);
      GOSSAMER_TRY(encode(stream, info, {}, std::as_writable_bytes(unsent.span())));
    }
    return add_neighbours(stream, setup_, info, arrivals, decoded_.span(), sum_.span(), step_size_);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

  void view(const View&, const Topology&, std::span<const PeerId>) override {
    Stream host;
    clear(setup_.stream ? *setup_.stream : host, error_.span());
  }

  void save(const StateWriter& writer) const override { save_vector(setup_, writer, "error", error_); }
  Result<> load(const StateReader& reader) override { return load_vector(setup_, reader, "error", error_); }

 private:
  MixerSetup setup_;
  const double step_size_ = kSqueezeStepSize.number(setup_);
  std::span<const float> snapshot_;
  Buffer<float> error_;    // e
  Buffer<float> decoded_;  // c of this peer
  Buffer<float> sum_;
  bool encoded_ = false;  // in this round
};

Result<std::unique_ptr<Mixer>> make_deep_squeeze(const MixerSetup& setup) {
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
          .options = {&kSqueezeStepSize, 1},
          // Models need more bits than differences.
          .preset = {.compression = {.codec = CodecId::qsgd, .levels = 127}},
          .state_vectors = 3,
          .make = make_deep_squeeze};
}

}  // namespace gossamer
