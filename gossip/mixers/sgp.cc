// Stochastic gradient push: Assran, Loizou, Ballas, Rabbat, ICML 2019 (push-sum: Kempe, Dobra, Gehrke, FOCS
// 2003).
//
// Each peer holds a push-sum numerator x and a weight w, and computes gradients at the ratio z = x / w:
//
//     x_i <- x_i - eta g(z_i)
//     to each out-neighbour j: (p_ji x_i, p_ji w_i);   keep (p_ii x_i, p_ii w_i)
//     x_i += sum of received shares,   w_i += sum of received weights;   z_i = x_i / w_i
//
// W only has to be column stochastic, so edges may be directed and out-degrees may differ. Mixing conserves
// the sums of x and of w over all peers and payloads in flight. If W is doubly stochastic, every w stays 1
// and this is D-PSGD.
//
// The payload carries x and w unscaled, and the receiver multiplies them by p_ji, the weight of the edge. So
// one payload serves all receivers. The sender's own share shrinks when the payload is encoded. If rounds
// overlap (the paper's overlapped SGP), late arrivals are added to the present x and w.
//
// If a fault removes an edge of a doubly stochastic W, this peer's own payload stands in for the missing one,
// as in D-PSGD. Dividing by a w other than 1 would add the codec's rounding error of x to the model.
//
// The trainer's model is z. The mixer recovers the local updates as the published vector minus expected_, and
// adds them to x without scaling by w, because SGP applies gradient steps to x.
//
// w is stored and sent in fp64, because with many receivers it underflows 16-bit formats. Products are also
// computed in fp64, because fp32 weights such as 1/3 do not sum to exactly 1, and the error would accumulate
// over the rounds.
#include <fmt/format.h>
#include <cmath>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::size_t kWeightSize = sizeof(double);

class Sgp final : public Mixer {
 public:
  explicit Sgp(const MixerSetup& setup)
      : setup_(setup),
        x_(setup.stream, setup.layout->size()),
        expected_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "sgp"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override {
    return kWeightSize + setup_.compressor->capacity(*setup_.layout);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    if (started_) {
      add_difference(stream, 1, snapshot, expected_.span(), x_.span());
    } else {
      copy(stream, snapshot, x_.span());
      started_ = true;
    }
    copy(stream, snapshot, expected_.span());
    Plan plan = exchange_with_neighbours(*info.edges);
    plan.continues = restores_weight_;
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    Scratch decoded = setup_.scratch();
    put_number(stream, weight_, out);
    // Subtract the decoded value, so that the rounding error stays with this peer and mass is conserved.
    GOSSAMER_TRY_ASSIGN(Encoded encoded, encode_vector(stream, setup_, x_.span(), 0, out.subspan(kWeightSize),
                                                       decoded.span()));
    encoded.used += kWeightSize;
    double leaving = 0;
    for (const Edge& edge : info.edges->out) leaving += edge.weight;
    gain(stream, -leaving, decoded.span());
    weight_ -= leaving * weight_;
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    Scratch received = setup_.scratch();
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      if (arrival.bytes.size() < kWeightSize)
        return fail(Errc::corrupt, fmt::format("peer {} sent no push-sum weight", arrival.from));
      GOSSAMER_TRY_ASSIGN(const double weight, get_number<double>(stream, arrival.bytes.range()));
      if (!(weight > 0 && weight <= static_cast<double>(setup_.peers) * (1 + 1e-9)))
        return fail(
            Errc::corrupt,
            fmt::format("peer {} sent the push-sum weight {}, which is not between 0 and the number of peers",
                        arrival.from, weight));
      GOSSAMER_TRY(
          decode_vector(stream, setup_, arrival.bytes.range().subspan(kWeightSize), received.span()));
      const double share = weight_from(*info.edges, arrival.from);
      gain(stream, share, received.span());
      weight_ += share * weight;
    }
    if (restores_weight_ && std::abs(weight_ - 1) > kWeightTolerance) {
      GOSSAMER_TRY(round_vector(stream, setup_, expected_.span(), received.span()));
      gain(stream, 1 - weight_, received.span());
      weight_ = 1;
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    blend(stream, 1, x_.span(), 0, x_.span(), weight_, add);
    add_difference(stream, 0, 1, add, expected_.span(), add);
    axpy(stream, 1, add, expected_.span());
    return Affine{};
  }

  std::optional<Mass> mass() const override {
    if (!started_) return std::nullopt;
    return Mass{weight_, x_.span(), expected_.span()};
  }

  // Departed members take their mass with them, so all peers restart from their models with weight 1.
  void view(const View&, const Topology&, std::span<const PeerId>) override {
    started_ = false;
    weight_ = 1;
  }

  void save(const StateWriter& writer) const override {
    stored::SgpState state;
    state.set_started(started_);
    state.set_weight(weight_);
    writer.message("sgp", state);
    save_vector(setup_, writer, "numerator", x_);
    save_vector(setup_, writer, "expected_model", expected_);
  }

  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::SgpState>("sgp"));
    const bool is_valid = state.weight() > 0;
    if (!is_valid) return reader.invalid("sgp");
    started_ = state.started();
    weight_ = state.weight();
    GOSSAMER_TRY(load_vector(setup_, reader, "numerator", x_));
    return load_vector(setup_, reader, "expected_model", expected_);
  }

 private:
  // x += share * what
  void gain(Stream& stream, double share, std::span<const float> what) {
    blend(stream, 1, x_.span(), share, what, 1, x_.span());
  }

  MixerSetup setup_;
  // Whether w is 1 after every round unless a fault has removed an edge.
  const bool restores_weight_ = setup_.elastic && setup_.max_open_rounds == 1 &&
                                setup_.topology->properties().doubly_stochastic == true;
  Buffer<float> x_;         // push-sum numerator
  Buffer<float> expected_;  // the trainer's model, excluding new local steps
  double weight_ = 1;
  bool started_ = false;
};

Result<std::unique_ptr<Mixer>> make_sgp(const MixerSetup& setup) { return std::make_unique<Sgp>(setup); }

}  // namespace

Algorithm sgp_algorithm() {
  return {.name = "sgp",
          .summary = "Push-sum: models and weights flow along directed edges, each peer trains their ratio.",
          .source = "Assran et al., ICML 2019, arXiv 1811.10792",
          .weights = Weights::columns,
          .rounds_overlap = true,
          .elastic = true,
          .preset = {.family = "one-peer-exponential"},
          .state_vectors = 2,
          .make = make_sgp};
}

}  // namespace gossamer
