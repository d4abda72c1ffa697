// AdaGossip: Aketi, Hashemi, Roy, "AdaGossip: Adaptive Consensus Step-size for Decentralized Deep Learning
// with Communication Compression", 2024.
//
// CHOCO-SGD (choco.cc) with a step size for each parameter, from the running mean of its squared distance to
// the neighbours:
//
//     h_i += C(x_i - h_i);      r = sum_j w_ij (h_j - h_i);      v = beta v + (1 - beta) r^2
//     x_i += r min(1, gamma / sqrt(v / (1 - beta^t)))
//
// gamma is therefore a distance: roughly how far a parameter moves towards its neighbours in one round.
// Parameters that differ from the neighbours' by less than gamma are fully averaged. Step sizes differ
// between peers, so the mean of the models is not preserved.
#include <cmath>

#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/choco.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr float kAdaBeta = 0.999f;

// The step size is a distance here, and therefore much smaller than CHOCO-SGD's.
double ada_step_size(const MixerSetup& setup) { return 0.03 * choco_step_size(setup); }
constexpr AlgorithmOption kAdaStepSize = step_size_option(ada_step_size);

class AdaGossip final : public Mixer {
 public:
  explicit AdaGossip(const MixerSetup& setup)
      : setup_(setup), models_(setup), square_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "ada-gossip"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  void start(std::span<const float> common) override { models_.start(common); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(const std::size_t used, models_.encode(stream, info, snapshot_, out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return models_.add(stream, info, arrivals);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    narrow(stream, 1, models_.sum(), add);
    ++rounds_;
    const double correct = 1 / (1 - std::pow(static_cast<double>(kAdaBeta), rounds_));
    clip_by_rms(stream, kAdaBeta, static_cast<float>(correct), static_cast<float>(step_size_), square_.span(),
                add);
    return Affine{};
  }

  void save(const StateWriter& writer) const override {
    stored::AdaGossipState state;
    state.set_rounds(rounds_);
    writer.message("ada_gossip", state);
    save_vector(setup_, writer, "second_moment", square_);
    models_.save(writer.scope("models"));
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::AdaGossipState>("ada_gossip"));
    rounds_ = state.rounds();
    GOSSAMER_TRY(load_vector(setup_, reader, "second_moment", square_));
    return models_.load(reader.scope("models"));
  }

 private:
  MixerSetup setup_;
  const double step_size_ = kAdaStepSize.number(setup_);
  std::span<const float> snapshot_;
  Aggregate models_;
  Buffer<float> square_;  // v
  std::uint64_t rounds_ = 0;
};

Result<std::unique_ptr<Mixer>> make_ada_gossip(const MixerSetup& setup) {
  return std::make_unique<AdaGossip>(setup);
}

}  // namespace

Algorithm ada_gossip_algorithm() {
  return {.name = "ada-gossip",
          .summary =
              "CHOCO-SGD with a per-parameter step size that adapts to the disagreement between neighbours.",
          .source = "Aketi, Hashemi and Roy 2024, arXiv 2404.05919",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .lossy_codecs = true,
          .needs_common_start = true,
          .options = {&kAdaStepSize, 1},
          .preset = {.compression = kChocoCodec},
          .state_vectors = 4,
          .make = make_ada_gossip};
}

}  // namespace gossamer
