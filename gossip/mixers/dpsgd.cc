// D-PSGD: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017.
//
//     x_i <- x_i + sum_j w_ij (x_j - x_i)        over this round's neighbours j
//
// The update is an additive correction computed from the snapshot, so concurrent gradient steps are kept.
// With symmetric weights the corrections sum to zero over all peers, which preserves the mean.
// Weights that are only row stochastic still lead to consensus, but on a weighted mean.
//
// With a rounding codec (fp16, bf16) the difference is taken between the rounded models of both ends,
// Q(x_j) - Q(x_i), which preserves the mean where Q(x_j) - x_i would not.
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

#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kHops{.name = "hops",
                                .help =
                                    "averaging steps per round, each on the next graph of the schedule; "
                                    "traffic and latency are proportional to it",
                                .type = AlgorithmOption::Type::integer,
                                .default_value = 1,
                                .range = {.min = 1, .max = 8}};

std::uint32_t hops_of(const MixerSetup& setup) { return static_cast<std::uint32_t>(kHops.integer(setup)); }

class Dpsgd final : public Mixer {
 public:
  explicit Dpsgd(const MixerSetup& setup)
      : setup_(setup),
        damping_(std::sin(std::numbers::pi / (4 * static_cast<double>(setup.max_open_rounds) - 2))) {
    for (std::size_t slot = 0; slot < setup.max_open_rounds; ++slot) rounds_.emplace_back(setup_);
  }

  std::string_view name() const override { return "d-psgd"; }
  MixerTraits traits() const override {
    return {.mixes_in_one_pass = setup_.compressor->codec() == CodecId::none};
  }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    return rounds_[info.slot].begin(info, snapshot);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    return rounds_[info.slot].encode(stream, out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return rounds_[info.slot].add(stream, info, arrivals, damping_);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    const Affine correction = additive_correction(stream, rounds_[info.slot].sum(stream), add);
    rounds_[info.slot].release();
    return correction;
  }

  Result<double> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                     std::span<float> vector) override {
    auto edge = info.edges->in.begin();
    std::vector<WeightedVector> models;
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      if (arrival.bytes.size() != vector.size_bytes())
        return fail(Errc::corrupt, fmt::format("peer {} sent {} bytes, expected {} floats", arrival.from,
                                               arrival.bytes.size(), vector.size()));
      while (edge->peer != arrival.from) ++edge;
      models.push_back({static_cast<float>(damping_ * edge->weight),
                        {reinterpret_cast<const float*>(arrival.bytes.address()), vector.size()}});
    }
    if (const auto moved = gossamer::mix(stream, models, vector, vector)) return *moved;
    for (std::size_t i = 0; i < models.size(); ++i)
      if (!all_finite(stream, models[i].x))
        return fail(Errc::corrupt,
                    fmt::format("peer {} sent a value that is NaN or infinite", arrivals[i].from));
    return fail(Errc::diverged, "the difference to a neighbour's model overflows fp32");
  }

 private:
  MixerSetup setup_;
  double damping_;                    // 1 unless rounds overlap
  std::vector<NeighbourSum> rounds_;  // by RoundInfo::slot
};

class MultiHopDpsgd final : public Mixer {
 public:
  explicit MultiHopDpsgd(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "d-psgd"; }
  MixerTraits traits() const override { return {.hops = hops_}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    hop_ = 0;
    return begin_hop(info, snapshot);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    return neighbours_.encode(stream, out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    if (!arrivals.empty()) GOSSAMER_TRY(neighbours_.add(stream, current_hop(info), arrivals));
    if (++hop_ == hops_) return Plan{};  // result() adds the last correction, which saves a pass
    const std::span<const float> model = hop_ == 1 ? snapshot_ : std::span<const float>(mixed_.span());
    const WeightedVector terms[] = {{1, model}, {1, neighbours_.sum(stream)}};
    weighted_sum(stream, terms, mixed_.span());
    neighbours_.release();
    return begin_hop(info, mixed_.span());
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    const WeightedVector terms[] = {{1, mixed_.span()}, {-1, snapshot_}, {1, neighbours_.sum(stream)}};
    weighted_sum(stream, terms, add);
    neighbours_.release();
    mixed_.release();
    return Affine{};
  }

 private:
  RoundInfo current_hop(RoundInfo info) const {
    if (hop_ > 0) info.edges = &info.later_hops[hop_ - 1];
    return info;
  }

  Plan begin_hop(const RoundInfo& info, std::span<const float> model) {
    Plan plan = neighbours_.begin(current_hop(info), model);
    for (Outgoing& outgoing : plan.send) outgoing.phase = hop_;
    for (Await& await : plan.await) await.phase = hop_;
    plan.continues = true;
    return plan;
  }

  MixerSetup setup_;
  const std::uint32_t hops_ = hops_of(setup_);
  NeighbourSum neighbours_{setup_};
  Scratch mixed_ = setup_.scratch();  // the model after the completed hops
  std::span<const float> snapshot_;
  Phase hop_ = 0;
};

Result<std::unique_ptr<Mixer>> make_dpsgd(const MixerSetup& setup) {
  if (hops_of(setup) > 1) return std::make_unique<MultiHopDpsgd>(setup);
  return std::make_unique<Dpsgd>(setup);
}

}  // namespace

Algorithm dpsgd_algorithm() {
  return {.name = "d-psgd",
          .summary = "Every peer averages its model with its neighbours' models.",
          .source = "Lian et al., NeurIPS 2017, arXiv 1705.09056",
          .weights = Weights::rows,
          .keeps_mean = true,
          .rounds_overlap = true,
          .drops_late = true,
          .elastic = true,
          .memory_bound = true,
          .options = {&kHops, 1},
          // This is `algorithm: auto`.
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = {.codec = CodecId::fp16},
                          .exact_steps = kTunedExactSteps,
                          .adapts_to_peers = true},
          .traffic = [](const MixerSetup& setup) { return TrafficPlan{.hops = hops_of(setup)}; },
          .make = make_dpsgd};
}

}  // namespace gossamer
