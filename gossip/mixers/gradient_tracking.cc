// Gradient tracking: Pu and Nedic, "Distributed Stochastic Gradient Tracking Methods", Math. Programming
// 2021; in the adapt-then-combine order of Xu, Zhu, Soh, Xie, CDC 2015.
//
//     y_i <- (W y)_i + g_i(new) - g_i(old);      x_i <- (W (x - eta y))_i;      y = g at the start
//
// y tracks the global average gradient: in every step the trackers sum to the sum of all gradients, even with
// heterogeneous data. gradient() replaces the gradient with y, and the optimizer (plain SGD) takes the step.
// Each payload carries both x and y.
//
// Both ends of an edge compute their corrections from the same decoded values, which preserves the sum of y.
// Gradients computed during a round are added to y independently.
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class GradientTracking final : public Mixer {
 public:
  explicit GradientTracking(const MixerSetup& setup) : setup_(setup) {
    for (auto* vector : {&tracker_, &old_, &published_, &decoded_x_, &decoded_y_, &sum_})
      *vector = Buffer<float>(setup.stream, setup.layout->size());
  }

  std::string_view name() const override { return "gradient-tracking"; }
  MixerTraits traits() const override { return {.corrects_gradient = true}; }
  std::size_t payload_capacity() const override { return 2 * setup_.compressor->capacity(*setup_.layout); }

  void gradient(Stream& stream, const RoundInfo&, std::span<float> gradient) override {
    add_difference(stream, 1, gradient, old_.span(), tracker_.span());
    copy(stream, gradient, old_.span());
    copy(stream, tracker_.span(), gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    copy(stream, tracker_.span(), published_.span());
    clear(stream, sum_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(const Encoded x, encode_vector(stream, setup_, snapshot_, 0, out, decoded_x_.span()));
    GOSSAMER_TRY_ASSIGN(const Encoded y, encode_vector(stream, setup_, published_.span(), 0,
                                                       out.subspan(x.used), decoded_y_.span()));
    return Encoded{x.used + y.used, x.codec, x.count + y.count};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    if (info.edges->out.empty()) {
      GOSSAMER_TRY(round_vector(stream, setup_, snapshot_, decoded_x_.span()));
      GOSSAMER_TRY(round_vector(stream, setup_, published_.span(), decoded_y_.span()));
    }
    Scratch received = setup_.scratch();
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), 2 * setup_.layout->size()));
      const std::size_t half = arrival.bytes.size() / 2;  // the supported codecs have a fixed size
      const double weight = weight_from(*info.edges, arrival.from);
      GOSSAMER_TRY(decode_vector(stream, setup_, arrival.bytes.range().first(half), received.span()));
      add_difference(stream, weight, received.span(), decoded_x_.span(), sum_.span());
      GOSSAMER_TRY(decode_vector(stream, setup_, arrival.bytes.range().subspan(half), received.span()));
      add_difference(stream, weight, received.span(), decoded_y_.span(), tracker_.span());
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

  // Departed members take their share of sum(y) with them, so all peers reset to y = g.
  void view(const View&, const Topology&, std::span<const PeerId>) override {
    copy(setup_, old_.span(), tracker_.span());
  }

  void save(const StateWriter& writer) const override {
    save_vector(setup_, writer, "tracker", tracker_);
    save_vector(setup_, writer, "previous_gradient", old_);
  }

  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY(load_vector(setup_, reader, "tracker", tracker_));
    return load_vector(setup_, reader, "previous_gradient", old_);
  }

 private:
  MixerSetup setup_;
  std::span<const float> snapshot_;
  Buffer<float> tracker_;    // y
  Buffer<float> old_;        // the last gradient; zero before the first, so that y starts as g
  Buffer<float> published_;  // y at the start of the current round
  Buffer<float> decoded_x_;
  Buffer<float> decoded_y_;
  Buffer<float> sum_;
};

Result<std::unique_ptr<Mixer>> make_gradient_tracking(const MixerSetup& setup) {
  return std::make_unique<GradientTracking>(setup);
}

}  // namespace

Algorithm gradient_tracking_algorithm() {
  return {.name = "gradient-tracking",
          .summary = "Every peer tracks the average gradient and steps along it.",
          .source = "Pu and Nedic, Math. Programming 2021; Xu et al., CDC 2015",
          .weights = Weights::doubly,
          .keeps_mean = true,
          .elastic = true,
          .own_momentum = true,
          .state_vectors = 6,
          .payload_vectors = 2,
          .make = make_gradient_tracking};
}

}  // namespace gossamer
