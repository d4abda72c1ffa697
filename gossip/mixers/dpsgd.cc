// D-PSGD: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017.
//
//     x_i <- x_i + sum_j w_ij (x_j - x_i)        over this round's neighbours j
//
// The update is an additive correction computed from the snapshot, so concurrent gradient steps are kept.
// With symmetric weights the corrections sum to zero over all peers, which preserves the mean.
// Weights that are only row stochastic still lead to consensus, but on a weighted mean.
//
// With a rounding codec the difference is taken between the rounded models of both ends, Q(x_j) - Q(x_i),
// which preserves the mean where Q(x_j) - x_i would not. With dither8, all peers use the same random numbers
// in a hop. Equal weights then round equally, and the expected correction is that of exact mixing, even if
// the models differ by less than one level.
//
// With `mixing.hops`, a round repeats the update on consecutive graphs of the schedule, one phase per hop.
//
// With `synchronization: stale`, a correction may be s rounds late. For an eigenvalue l of W - I, which lies
// in [-2, 0], the recurrence x_{t+1} = x_t + l x_{t-s} is stable only if -l < 2 sin(pi / (2 (2s + 1)))
// (Levin and May 1976). Corrections are therefore damped by sin(pi / (2 (2s + 1))), which is 0.5, 0.309 and
// 0.223 for s = 1, 2 and 3.
#include <fmt/format.h>
#include <cmath>
#include <numbers>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/hops.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class Dpsgd final : public Mixer {
 public:
  explicit Dpsgd(const MixerSetup& setup)
      : setup_(setup),
        damping_(std::sin(std::numbers::pi / (4 * static_cast<double>(setup.max_open_rounds) - 2))) {
    for (std::size_t slot = 0; slot < setup.max_open_rounds; ++slot)
      rounds_.push_back(
          {.own = {setup.pool, setup.stream, payload_capacity() / sizeof(float)}, .mixed = setup.scratch()});
  }

  std::string_view name() const override { return "d-psgd"; }
  MixerTraits traits() const override { return {.mixes_in_one_pass = true, .hops = hops_}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    RoundState& round = rounds_[info.slot];
    round.snapshot = snapshot;
    round.model = snapshot;
    round.hop = 0;
    return plan(info);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    RoundState& round = rounds_[info.slot];
    const Compressor& codec = *setup_.compressor;
    const std::uint64_t dither = mix_seed(mix_seed(setup_.seed, info.round), what.phase);
    GOSSAMER_TRY_ASSIGN(
        const std::size_t used,
        codec.encode_from(stream, {.x = round.model, .deferred = true}, *setup_.layout, dither, out));
    if (codec.codec() != CodecId::none)
      copy(stream, {reinterpret_cast<const float*>(out.data()), used / sizeof(float)}, round.own.span());
    return Encoded{used, codec.codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    RoundState& round = rounds_[info.slot];
    // Subtracting the snapshot in the last hop leaves the correction.
    std::span<const float> origin;
    if (is_last_hop(info, round.hop)) origin = round.snapshot;
    return mix_hop(stream, info, arrivals, origin, round.mixed.span());
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    RoundState& round = rounds_[info.slot];
    if (round.mixed.acquired())
      copy(stream, round.mixed.span(), add);
    else
      clear(stream, add);
    round.own.release();
    round.mixed.release();
    return Affine{.norm_accumulated = true};
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    return mix_hop(stream, info, arrivals, {}, vector);
  }

 private:
  struct RoundState {
    Scratch own;    // a copy of the payload that this peer has sent in the current hop
    Scratch mixed;  // unless mixing in place: the model between hops, and finally the correction
    std::span<const float> snapshot = {};
    std::span<const float> model = {};
    std::size_t hop = 0;  // counted from RoundInfo::first_hop
  };

  const Neighbourhood& edges(const RoundInfo& info) const {
    return edges_of_hop(info, rounds_[info.slot].hop);
  }

  Phase phase(const RoundInfo& info) const { return phase_of_hop(info, rounds_[info.slot].hop); }

  Plan plan(const RoundInfo& info) const {
    Plan plan = exchange_with_neighbours(edges(info));
    for (Outgoing& outgoing : plan.send) {
      outgoing.phase = phase(info);
      outgoing.hop = info.first_hop + rounds_[info.slot].hop;
    }
    for (Await& await : plan.await) await.phase = phase(info);
    plan.continues = hops_ > 1;
    return plan;
  }

  // out = (model - origin) + the correction of this hop. Returns the plan of the next hop.
  Result<Plan> mix_hop(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                       std::span<const float> origin, std::span<float> out) {
    RoundState& round = rounds_[info.slot];
    std::vector<MixedPayload> payloads;
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      payloads.push_back({arrival.bytes.range(), damping_ * weight_from(edges(info), arrival.from)});
    }
    // If a fault has left this peer without receivers, its model must still be rounded like the senders'.
    if (setup_.compressor->codec() != CodecId::none && !round.own.acquired() && !arrivals.empty()) {
      Scratch unsent = payload_scratch(setup_);
      GOSSAMER_TRY(
          encode(stream, info, {.phase = phase(info), .to = {}}, std::as_writable_bytes(unsent.span())));
    }
    MixInto into{.x = round.model, .origin = origin, .out = out, .squared_norm = info.squared_norm};
    if (round.own.acquired()) into.own = std::as_bytes(round.own.span());
    if (const auto mixed = setup_.compressor->mix(stream, payloads, *setup_.layout, into); !mixed) {
      for (const Arrival& arrival : arrivals)
        if (const auto valid = decode_vector(stream, setup_, arrival, round.mixed.span()); !valid)
          return fail(fmt::format("peer {} sent an invalid model", arrival.from), valid.error());
      return Failure(mixed.error());
    }
    round.own.release();
    round.model = out;
    if (is_last_hop(info, round.hop)) return Plan{};
    ++round.hop;
    return plan(info);
  }

  const MixerSetup setup_;
  const std::uint32_t hops_ = hops_of(setup_);
  const double damping_;            // 1 unless rounds overlap
  std::vector<RoundState> rounds_;  // by RoundInfo::slot
};

Result<std::unique_ptr<Mixer>> make_dpsgd(const MixerSetup& setup) { return std::make_unique<Dpsgd>(setup); }

}  // namespace

Algorithm dpsgd_algorithm() {
  return {.name = "d-psgd",
          .summary = "Every peer averages its model with its neighbours' models.",
          .source = "Lian et al., NeurIPS 2017, arXiv 1705.09056",
          .weights = Weights::rows,
          .keeps_mean = true,
          .rounds_overlap = true,
          .drops_late = true,
          .codecs = kModelCodecs,
          .elastic = true,
          .memory_bound = true,
          .looks_ahead = true,
          .options = {&kHops, 1},
          // This is `algorithm: auto` where one-bit gossip is not possible.
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = {.codec = CodecId::dither8},
                          .exact_steps = kTunedExactSteps,
                          .adapts_to_peers = true,
                          .max_planned_fragments = 16},
          .traffic =
              [](const MixerSetup& setup) {
                return TrafficPlan{.hops = hops_of(setup), .holds_only_payloads = hops_of(setup) == 1};
              },
          .make = make_dpsgd};
}

}  // namespace gossamer
