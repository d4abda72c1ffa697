// GossipGraD: Daily, Vishnu, Siegel, Warfel, Amatya, "GossipGraD: Scalable Deep Learning using Gossip
// Communication based Asynchronous Gradient Descent", 2018.
//
//     x_i <- x_i - eta (g_i + g_j) / 2          with a different partner j in each step
//
// Peers exchange updates, not models: d = s - x, the published vector minus the model before the local steps.
// With plain SGD d is -eta g. On other graphs x_i <- s_i + sum_j w_ij (d_j - d_i).
//
// Averaging only the updates lets the models drift apart until training fails, so peers exchange models
// instead during one out of every kPeriods periods of the topology. With 2^k peers, one period of
// one-peer-exponential averages the models exactly.
#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kPeriods = 8;

class GossipGrad final : public Mixer {
 public:
  explicit GossipGrad(const MixerSetup& setup)
      : setup_(setup), period_(std::max<std::uint64_t>(setup.topology->period(), 1)) {
    for (auto* vector : {&model_, &update_}) *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "gossip-grad"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    const bool exchanges_models = rounds_ / period_ % kPeriods == 0;
    ++rounds_;
    add_difference(stream, 0, 1, snapshot, model_.span(), update_.span());
    if (exchanges_models) copy(stream, snapshot, update_.span());
    copy(stream, snapshot, model_.span());
    return neighbours_.begin(info, update_.span());
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    return neighbours_.encode(stream, out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return neighbours_.add(stream, info, arrivals);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    axpy(stream, 1, neighbours_.sum(stream), model_.span());
    const Affine correction = additive_correction(stream, neighbours_.sum(stream), add);
    neighbours_.release();
    return correction;
  }

  void save(const StateWriter& writer) const override {
    stored::GossipGradState state;
    state.set_rounds(rounds_);
    writer.message("gossip_grad", state);
    save_vector(setup_, writer, "model", model_);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::GossipGradState>("gossip_grad"));
    rounds_ = state.rounds();
    return load_vector(setup_, reader, "model", model_);
  }

 private:
  MixerSetup setup_;
  std::uint64_t period_;
  std::uint64_t rounds_ = 0;
  Buffer<float> model_;  // x after the last round
  Buffer<float> update_;
  NeighbourSum neighbours_{setup_};
};

Result<std::unique_ptr<Mixer>> make_gossip_grad(const MixerSetup& setup) {
  return std::make_unique<GossipGrad>(setup);
}

}  // namespace

Algorithm gossip_grad_algorithm() {
  return {.name = "gossip-grad",
          .summary = "Peers average their updates with a rotating partner, and periodically their models.",
          .source = "Daily et al. 2018, arXiv 1803.05880",
          .weights = Weights::doubly,
          .keeps_mean = true,
          .preset = {.family = "one-peer-exponential"},
          .state_vectors = 2,
          .make = make_gossip_grad};
}

}  // namespace gossamer
