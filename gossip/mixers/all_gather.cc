// All-gather of compressed gradients with error feedback (Stich et al., "Sparsified SGD with Memory", NeurIPS
// 2018). With momentum this is Deep Gradient Compression (Lin et al., ICLR 2018):
//
//   u_i <- momentum u_i + g_i          momentum correction
//   v_i <- v_i + u_i
//   q_i = C(v_i),  v_i <- v_i - q_i
//   u_i <- 0 where q_i != 0            momentum factor masking, for sparsifying codecs
//   g <- mean of all q
//
// g already includes momentum, so the optimizer is plain SGD. All peers sum the same payloads in the same
// order, so their models stay bitwise identical.
#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/device/training_kernels.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kDgcMomentum{
    .name = "momentum",
    .help = "momentum, with the correction and masking of Deep Gradient Compression",
    .default_value = 0.9,
    .range = {.min = 0, .max = 1, .exclusive_max = true}};

class AllGather final : public Mixer {
 public:
  explicit AllGather(const MixerSetup& setup)
      : setup_(setup),
        velocity_(setup.stream, kDgcMomentum.number(setup) == 0 ? 0 : setup.layout->size()),
        sum_(setup.scratch()) {
    for (auto* vector : {&residual_, &own_}) *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "all-gather"; }
  MixerTraits traits() const override { return {.exchanges = Exchanges::gradient, .uses_graph = false}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo&, std::span<const float> snapshot) override {
    fresh_ = snapshot;
    if (const std::span<float> velocity = velocity_.span(); !velocity.empty()) {
      blend(stream, kDgcMomentum.number(setup_), velocity, 1, snapshot, 1, velocity);
      fresh_ = velocity;
    }
    if (setup_.peers == 1) copy(stream, fresh_, own_.span());  // a single peer does not compress
    Plan plan;
    Outgoing to_all;
    for (PeerId peer = 0; peer < setup_.peers; ++peer) {
      if (peer == setup_.self) continue;
      to_all.to.push_back(peer);
      plan.await.push_back({peer, 0});
    }
    if (!to_all.to.empty()) plan.send.push_back(std::move(to_all));
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    const std::uint64_t seed = mix_seed(mix_seed(setup_.seed, info.round), info.self);
    GOSSAMER_TRY_ASSIGN(const std::size_t used,
                        setup_.compressor->encode_feedback(stream, fresh_, residual_.span(), *setup_.layout,
                                                           seed, own_.span(), out));
    if (velocity_.size() > 0 && is_sparsifying()) mask_momentum(stream);
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    clear(stream, sum_.span());
    bool own_added = false;
    const auto add_own = [&] {
      if (!std::exchange(own_added, true)) axpy(stream, 1, own_.span(), sum_.span());
    };
    for (const Arrival& arrival : arrivals) {
      if (arrival.from > setup_.self) add_own();
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      GOSSAMER_TRY(
          setup_.compressor->add_decoded(stream, arrival.bytes.range(), *setup_.layout, 1, sum_.span()));
    }
    add_own();
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    const WeightedVector mean{1.f / static_cast<float>(setup_.peers),
                              setup_.peers == 1 ? own_.span() : sum_.span()};
    weighted_sum(stream, {&mean, 1}, add);
    sum_.release();
    return Affine{.a = 0};
  }

  void save(const StateWriter& writer) const override {
    save_vector(setup_, writer, "velocity", velocity_);
    save_vector(setup_, writer, "residual", residual_);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY(load_vector(setup_, reader, "velocity", velocity_));
    return load_vector(setup_, reader, "residual", residual_);
  }

 private:
  bool is_sparsifying() const {
    const CodecId codec = setup_.compressor->codec();
    return codec == CodecId::top_k || codec == CodecId::random_k || codec == CodecId::threshold;
  }

  // Zeroes the velocity of the elements that were sent.
  void mask_momentum(Stream& stream) {
    const std::span<float> sent = own_.span();
    const std::span<float> velocity = velocity_.span();
    const std::span<float> scratch = sum_.span();
    if (stream.kind() == MemoryKind::host) {
      for (std::size_t i = 0; i < sent.size(); ++i)
        if (sent[i] != 0) velocity[i] = 0;
      return;
    }
    for (int sign = 0; sign < 2; ++sign) {  // positive elements, then negative ones
      copy(stream, velocity, scratch);
      const device::ReluBackward positive{.output = sent.data(), .grad = scratch.data()};
      static_cast<DeviceStream&>(stream).launch(
          device::Each<device::ReluBackward>{positive, static_cast<std::uint64_t>(sent.size())});
      axpy(stream, -1, scratch, velocity);
      scale(stream, -1, sent);
    }
  }

  MixerSetup setup_;
  std::span<const float> fresh_;  // u, or the gradient without momentum
  Buffer<float> velocity_;        // u
  Buffer<float> residual_;        // v, after encode()
  Buffer<float> own_;             // q of this peer, as the others decode it
  Scratch sum_;
};

Result<std::unique_ptr<Mixer>> make_all_gather(const MixerSetup& setup) {
  return std::make_unique<AllGather>(setup);
}

}  // namespace

Algorithm all_gather_algorithm() {
  return {
      .name = "all-gather",
      .summary = "Every peer sends its compressed gradient to all others, with error feedback.",
      .source = "Lin et al., ICLR 2018, arXiv 1712.01887 (Deep Gradient Compression)",
      .exchanges = Exchanges::gradient,
      .lossy_codecs = true,
      .own_momentum = true,
      .uses_graph = false,
      .options = {&kDgcMomentum, 1},
      // 4 bits suffice with error feedback.
      .preset = {.family = "complete", .compression = {.codec = CodecId::qsgd, .levels = 7}},
      .traffic = [](const MixerSetup&) { return TrafficPlan{.pattern = TrafficPlan::Pattern::all_gather}; },
      .state_vectors = 3,
      .make = make_all_gather};
}

}  // namespace gossamer
