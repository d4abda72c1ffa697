// BEER: Zhao, Li, Richtarik, Chi, "BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization with
// Communication Compression", NeurIPS 2022.
// MoTEF: Islamov, Gao, Stich, "Towards Faster Decentralized Stochastic Optimization with Communication
// Compression", ICLR 2025.
//
//     m' = (1 - lambda) m + lambda g;      v += m' - m;      x -= eta v
//     h_i += C(x_i - h_i);      x_i += gamma sum_j w_ij (h_j - h_i)
//     k_i += C(v_i - k_i);      v_i += gamma sum_j w_ij (k_j - k_i)
//
// This is gradient tracking with CHOCO compression (choco.cc) of both the model x and the tracker v, which
// follows the global mean of m even with heterogeneous data. BEER uses lambda = 1; MoTEF uses lambda < 1 to
// average out mini-batch noise. Both start with v = m = g. The papers mix x with the previous round's
// replicas, whereas this implementation updates the replicas first, as choco.cc does.
//
// gradient() replaces the gradient by v, and the optimizer (plain SGD) takes the step.
#include <fmt/format.h>

#include <cmath>

#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/choco.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Smaller than CHOCO-SGD's for quantizers, because trackers are noisier than models.
double beer_step_size(const MixerSetup& setup) {
  const double contraction = setup.compressor->contraction(*setup.layout);
  switch (setup.compressor->codec()) {
    case CodecId::top_k:
    case CodecId::random_k:
    case CodecId::low_rank:
    case CodecId::threshold: return choco_step_size(setup);
    case CodecId::sign: return 0.5;
    case CodecId::qsgd: return setup.compression.norm == Norm::two ? contraction : std::pow(contraction, 0.5);
    default: return std::pow(contraction, 0.5);
  }
}

constexpr AlgorithmOption kBeerStepSize = step_size_option(beer_step_size);
constexpr AlgorithmOption kMotefMomentum{.name = "momentum",
                                         .help = "1 - lambda, the decay of the gradient average",
                                         .default_value = 0.9,
                                         .range = {.min = 0, .max = 1, .exclusive_max = true}};
constexpr AlgorithmOption kMotefOptions[] = {kBeerStepSize, kMotefMomentum};

class Motef final : public Mixer {
 public:
  Motef(std::string_view name, double lambda, const MixerSetup& setup)
      : name_(name), lambda_(lambda), setup_(setup), models_(setup), trackers_(setup) {
    for (auto* vector : {&tracker_, &mean_, &next_, &published_})
      *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return name_; }
  MixerTraits traits() const override { return {.corrects_gradient = true}; }
  std::size_t payload_capacity() const override {
    return 2 * aligned(setup_.compressor->capacity(*setup_.layout)) + kNumberSize;
  }

  void start(std::span<const float> common) override { models_.start(common); }

  void gradient(Stream& stream, const RoundInfo&, std::span<float> gradient) override {
    const double lambda = started_ ? lambda_ : 1;  // m starts as the first gradient
    blend(stream, 1 - lambda, mean_.span(), lambda, gradient, 1, next_.span());
    started_ = true;
    add_difference(stream, 1, next_.span(), mean_.span(), tracker_.span());
    std::swap(mean_, next_);
    copy(stream, tracker_.span(), gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    copy(stream, tracker_.span(), published_.span());
    return exchange_with_neighbours(*info.edges);
  }

  // Payload: the model difference, the tracker difference, and the size of the former.
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(const std::uint64_t model_bytes, models_.encode(stream, info, snapshot_, out));
    const std::size_t position = aligned(model_bytes);
    GOSSAMER_TRY_ASSIGN(const std::size_t tracker_bytes,
                        trackers_.encode(stream, info, published_.span(), out.subspan(position), 1));
    const std::size_t end = position + tracker_bytes;
    put_number(stream, model_bytes, out.subspan(end));
    return Encoded{end + kNumberSize, setup_.compressor->codec(), 2 * setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), 2 * setup_.layout->size()));
      const std::span<const std::byte> bytes = arrival.bytes.range();
      if (bytes.size() < kNumberSize)
        return fail(Errc::corrupt, fmt::format("peer {} sent no tracker", arrival.from));
      const std::size_t end = bytes.size() - kNumberSize;
      GOSSAMER_TRY_ASSIGN(const auto model_bytes, get_number<std::uint64_t>(stream, bytes.subspan(end)));
      if (model_bytes > end || aligned(model_bytes) > end)
        return fail(Errc::corrupt, fmt::format("peer {} sent a model of {} bytes in a payload of {}",
                                               arrival.from, model_bytes, end));
      const double weight = weight_from(*info.edges, arrival.from);
      GOSSAMER_TRY(models_.add(stream, weight, bytes.first(model_bytes)));
      GOSSAMER_TRY(
          trackers_.add(stream, weight, bytes.subspan(aligned(model_bytes), end - aligned(model_bytes))));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    narrow(stream, step_size_, trackers_.sum(), add);
    axpy(stream, 1, add, tracker_.span());
    return Affine{.squared_norm = narrow(stream, step_size_, models_.sum(), add)};
  }

  void save(const StateWriter& writer) const override {
    stored::BeerState state;
    state.set_started(started_);
    writer.message("beer", state);
    save_vector(setup_, writer, "tracker", tracker_);
    save_vector(setup_, writer, "mean", mean_);
    models_.save(writer.scope("models"));
    trackers_.save(writer.scope("trackers"));
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::BeerState>("beer"));
    started_ = state.started();
    GOSSAMER_TRY(load_vector(setup_, reader, "tracker", tracker_));
    GOSSAMER_TRY(load_vector(setup_, reader, "mean", mean_));
    GOSSAMER_TRY(models_.load(reader.scope("models")));
    return trackers_.load(reader.scope("trackers"));
  }

 private:
  std::string_view name_;
  double lambda_;
  MixerSetup setup_;
  const double step_size_ = kBeerStepSize.number(setup_);
  std::span<const float> snapshot_;
  Aggregate models_;
  Aggregate trackers_;
  Buffer<float> tracker_;  // v
  Buffer<float> mean_;     // m
  Buffer<float> next_;
  Buffer<float> published_;
  bool started_ = false;  // gradient() has been called
};

Result<std::unique_ptr<Mixer>> make_beer(const MixerSetup& setup) {
  return std::make_unique<Motef>("beer", 1, setup);
}

Result<std::unique_ptr<Mixer>> make_motef(const MixerSetup& setup) {
  return std::make_unique<Motef>("motef", 1 - kMotefMomentum.number(setup), setup);
}

}  // namespace

Algorithm beer_algorithm() {
  return {.name = "beer",
          .summary = "Gradient tracking on compressed differences of models and trackers.",
          .source = "Zhao et al., NeurIPS 2022, arXiv 2201.13320",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .keeps_mean = true,
          .lossy_codecs = true,
          .own_momentum = true,
          .needs_common_start = true,
          .options = {&kBeerStepSize, 1},
          .preset = {.compression = kChocoCodec},
          .state_vectors = 10,
          .payload_vectors = 2,
          .make = make_beer};
}

Algorithm motef_algorithm() {
  return {.name = "motef",
          .summary = "BEER with a moving average of each peer's gradients, which reduces noise.",
          .source = "Islamov, Gao and Stich, ICLR 2025, arXiv 2405.20114",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .keeps_mean = true,
          .lossy_codecs = true,
          .own_momentum = true,
          .needs_common_start = true,
          .options = kMotefOptions,
          .preset = {.compression = kChocoCodec},
          .state_vectors = 10,
          .payload_vectors = 2,
          .make = make_motef};
}

}  // namespace gossamer
