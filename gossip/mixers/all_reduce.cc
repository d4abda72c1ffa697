// All-reduce as a reduce-scatter followed by an all-gather, in which a peer sends 2 (n-1)/n of the vector.
// Each slice is finalized by one peer, so the result is bitwise identical on all peers.
//
// A ring (Patarasuk and Yuan 2009) takes 2 (n-1) phases. Recursive halving and doubling (Thakur, Rabenseifner
// and Gropp, IJHPCA 2005) takes 2 log2 n. In neither does the order of summation depend on chunking.
//
// Without a codec, payloads have the format of gossip/collectives/gradient_format.h, as in the exact start.
//
// With the codec fp16 or bf16, gradients are divided by n first and partial sums are rounded at each hop, as
// in DDP's compression hooks. Non-finite values propagate to all peers, which gradient scalers rely on.
//
// Coarser codecs would accumulate too much error over the hops, so they use direct_all_reduce.h.
#include <fmt/format.h>

#include <bit>
#include <limits>

#include "gossip/algorithms.h"
#include "gossip/collectives/direct_all_reduce.h"
#include "gossip/collectives/gradient_format.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// What one peer does in one phase. Ranges count the elements of its chunk.
struct ReduceStep {
  struct Range {
    std::size_t begin = 0;
    std::size_t end = 0;

    template <class Float>
    std::span<Float> of(std::span<Float> chunk) const {
      return chunk.subspan(begin, end - begin);
    }
  };
  std::size_t phase = 0;
  std::optional<PeerId> to = {};
  std::optional<PeerId> from = {};
  Range sent = {};
  Range received = {};
  bool reduces = false;      // the payloads are partial sums
  bool sends_own = false;    // `sent` has no partial sum yet
  bool adds_to_own = false;  // `received` has none yet
  bool finalizes = false;    // `sent` is a total that this peer has computed
};

struct ReduceSchedule {
  std::vector<ReduceStep> steps;
  std::size_t max_count = 0;  // elements of the largest payload of any peer
};

// The n slices are defined on the whole vector, and a chunk takes part only in the phases of those that it
// intersects. An unsplit vector also sends its empty slices, because fused buckets must go through the same
// phases.
ReduceSchedule ring_schedule(const MixerSetup& setup) {
  const std::size_t n = setup.peers;
  const std::size_t size = setup.layout->size();
  const std::size_t full_size = setup.layout->full_size();
  const std::size_t offset = setup.layout->origin().offset;
  const auto boundary = [&](std::size_t i) {
    return std::clamp(full_size * i / n, offset, offset + size) - offset;
  };
  const auto slice = [&](std::size_t phase) {
    const std::size_t index = (setup.self + 2 * n - phase) % n;
    return ReduceStep::Range{boundary(index), boundary(index + 1)};
  };
  ReduceSchedule schedule{.max_count = std::min(size, (full_size + n - 1) / n)};
  for (std::size_t phase = 0; phase < 2 * (n - 1); ++phase) {
    ReduceStep step{.phase = phase,
                    .sent = slice(phase),
                    .received = slice(phase + 1),
                    .reduces = phase + 1 < n,
                    .sends_own = phase == 0,
                    .adds_to_own = true,
                    .finalizes = phase + 1 == n};
    if (size == full_size || step.sent.begin < step.sent.end)
      step.to = static_cast<PeerId>((setup.self + 1) % n);
    if (size == full_size || step.received.begin < step.received.end)
      step.from = static_cast<PeerId>((setup.self + n - 1) % n);
    if (step.to || step.from) schedule.steps.push_back(step);
  }
  return schedule;
}

// Assigns peers to the corners 0 .. m-1 of a hypercube, where m is the largest power of two up to n. Each
// further peer is the twin of a corner c, and has the number c + m.
//
// Launchers give consecutive ranks to the processes of a host. Above kMaxRingPeers, twins and the partners of
// the largest halves therefore have the nearest ranks. If every host has the same power of two of ranks, only
// sums over whole hosts cross the network, as in a ring. Smaller groups are numbered by rank.
class ReduceCorners {
 public:
  explicit ReduceCorners(std::size_t peers) : peers_(peers), m_(std::bit_floor(peers)), twins_(peers - m_) {}

  std::size_t number(PeerId peer) const {
    if (peers_ <= kMaxRingPeers) return peer;
    if (peer >= 2 * twins_) return reversed(peer - twins_);
    // The lowest ranks form pairs of a corner and its twin.
    const std::size_t corner = reversed(peer / 2);
    const bool is_twin = peer % 2 == 1;
    return is_twin ? corner + m_ : corner;
  }

  // Returns nullopt for the twin of a corner that has none.
  std::optional<PeerId> peer(std::size_t number) const {
    const bool is_twin = number >= m_;
    const bool by_rank = peers_ <= kMaxRingPeers;
    const std::size_t position = by_rank ? number % m_ : reversed(number % m_);
    if (is_twin && position >= twins_) return std::nullopt;
    if (by_rank) return static_cast<PeerId>(number);
    std::size_t rank = position + std::min(position, twins_);
    if (is_twin) ++rank;  // a twin follows its corner
    return static_cast<PeerId>(rank);
  }

 private:
  // Reverses the order of the log2 m bits.
  std::size_t reversed(std::size_t bits) const {
    std::size_t result = 0;
    for (std::size_t bit = 1; bit < m_; bit *= 2) {
      result *= 2;
      if ((bits & bit) != 0) ++result;
    }
    return result;
  }

  std::size_t peers_;
  std::size_t m_;
  std::size_t twins_;
};

// In each phase, a peer sends half of its range to a partner and adds the partner's values of the other half.
// The distance of their corners is m/2, m/4, ..., 1, and then the finished ranges go back the same way. A
// twin sends its chunk to its corner, and gets the result.
ReduceSchedule halving_schedule(const MixerSetup& setup) {
  const ReduceCorners corners(setup.peers);
  const std::size_t m = std::bit_floor(setup.peers);
  const std::size_t size = setup.layout->size();
  const std::size_t self = corners.number(setup.self);
  // A range must consist of whole tiles for a codec to encode it in the same way in every phase.
  const bool has_codec = setup.compressor && setup.compressor->codec() != CodecId::none;
  const std::size_t unit = has_codec ? kTile : 1;
  const std::size_t units = (size + unit - 1) / unit;
  const auto range = [&](std::size_t peer, std::size_t width) {
    const auto boundary = [&](std::size_t i) { return std::min(size, units * i / m * unit); };
    return ReduceStep::Range{boundary(peer / width * width), boundary(peer / width * width + width)};
  };
  const ReduceStep::Range all{0, size};
  const std::optional<PeerId> twin = corners.peer(self ^ m);
  // If any peer is a twin, the first and the last phase move whole chunks between twins and their corners.
  const bool has_twins = m < setup.peers;
  const std::size_t last = 2 * static_cast<std::size_t>(std::countr_zero(m)) + 1;
  const std::size_t larger_half = std::min(size, (units + 1) / 2 * unit);

  ReduceSchedule schedule{.max_count = has_twins ? size : larger_half};
  std::vector<ReduceStep>& steps = schedule.steps;
  if (self >= m) {
    steps = {{.phase = 0, .to = twin, .sent = all, .reduces = true, .sends_own = true},
             {.phase = last, .from = twin, .received = all}};
    return schedule;
  }
  if (twin) steps.push_back({.from = twin, .received = all, .reduces = true, .adds_to_own = true});
  std::size_t phase = has_twins ? 1 : 0;
  for (std::size_t width = m / 2; width >= 1; width /= 2) {
    const std::optional<PeerId> partner = corners.peer(self ^ width);
    const bool first = steps.empty();
    steps.push_back({.phase = phase++,
                     .to = partner,
                     .from = partner,
                     .sent = range(self ^ width, width),
                     .received = range(self, width),
                     .reduces = true,
                     .sends_own = first,
                     .adds_to_own = first});
  }
  for (std::size_t width = 1; width < m; width *= 2) {
    const std::optional<PeerId> partner = corners.peer(self ^ width);
    steps.push_back({.phase = phase++,
                     .to = partner,
                     .from = partner,
                     .sent = range(self, width),
                     .received = range(self ^ width, width),
                     .finalizes = width == 1});
  }
  if (twin) steps.push_back({.phase = last, .to = twin, .sent = all});
  return schedule;
}

class ScheduledAllReduce final : public Mixer {
 public:
  // Without a compressor, it averages models, which are sent as fp32.
  ScheduledAllReduce(const MixerSetup& setup, std::string_view name, ReduceSchedule schedule)
      : setup_(setup),
        name_(name),
        schedule_(std::move(schedule)),
        codec_(setup.compressor ? setup.compressor->codec() : CodecId::none),
        format_(setup.compressor ? GradientFormat(*setup.layout) : GradientFormat()),
        sum_(setup.scratch()) {}

  std::string_view name() const override { return name_; }
  MixerTraits traits() const override { return {.exchanges = Exchanges::gradient, .uses_graph = false}; }
  std::size_t payload_capacity() const override {
    const std::size_t count = schedule_.max_count;
    if (exact()) return count * sizeof(float);
    return setup_.compressor->capacity(Layout::flat(count));
  }

  Plan begin(Stream&, const RoundInfo&, std::span<const float> snapshot) override {
    local_ = snapshot;
    next_ = 0;
    return plan();
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    const ReduceStep& step = schedule_.steps[what.id];
    if (step.sent.begin == step.sent.end) return Encoded{0, codec_, 0};
    if (exact()) {
      const GradientFormat format = format_of(step.sent);
      std::span<float> total;
      if (step.finalizes) {
        total = step.sent.of(sum_.span());
        divide(stream, total, total);
      }
      const auto values = step.sent.of(step.sends_own ? local_ : sum_.span());
      format.encode(stream, values, out.data());
      if (step.finalizes && !format.is_fp32()) format.decode(stream, out.data(), total);
      return Encoded{format.payload_size(values.size()), codec_, values.size()};
    }
    const std::span<float> sum = step.sent.of(sum_.span());
    if (step.sends_own) divide(stream, step.sent.of(local_), sum);
    const auto used = setup_.compressor->encode(stream, sum, Layout::flat(sum.size()), 0, out);
    if (!used && used.error().code != Errc::diverged) return Failure(used.error());
    // The peer that finalizes a slice must use the same rounded values as the others.
    if (step.finalizes) GOSSAMER_TRY(decode(stream, out.first(used.value_or(0)), DecodeTo::assign, sum));
    return Encoded{used.value_or(0), codec_, sum.size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    const Arrival& arrival = arrivals.front();
    const ReduceStep& step = schedule_.steps[next_++];
    const std::span<float> sum = step.received.of(sum_.span());
    const std::span<const float> own = step.adds_to_own ? step.received.of(local_) : sum;
    GOSSAMER_TRY(check_payload(arrival, codec_, sum.size()));
    if (sum.empty()) return plan();
    if (!exact()) {
      if (step.reduces && step.adds_to_own) divide(stream, own, sum);
      const DecodeTo target = step.reduces ? DecodeTo::add : DecodeTo::assign;
      GOSSAMER_TRY(decode(stream, arrival.bytes.range(), target, sum));
      return plan();
    }
    const GradientFormat format = format_of(step.received);
    if (const std::size_t size = format.payload_size(sum.size()); arrival.bytes.size() != size)
      return fail(Errc::corrupt, fmt::format("peer {} sent a slice of {} bytes, expected {}", arrival.from,
                                             arrival.bytes.size(), size));
    if (!step.reduces) {
      format.decode(stream, arrival.bytes.address(), sum);
      return plan();
    }
    std::span received(reinterpret_cast<const float*>(arrival.bytes.address()), sum.size());
    Scratch spare = setup_.scratch();
    if (!format.is_fp32()) {
      const std::span<float> decoded = step.adds_to_own ? sum : spare.span().first(sum.size());
      format.decode(stream, arrival.bytes.address(), decoded);
      received = decoded;
    }
    const WeightedVector terms[] = {{1, own}, {1, received}};
    weighted_sum(stream, terms, sum);
    return plan();
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    copy(stream, peers() == 1 ? local_ : sum_.span(), add);
    sum_.release();
    return Affine{.a = 0};
  }

 private:
  std::size_t peers() const { return setup_.peers; }
  bool exact() const { return codec_ == CodecId::none; }
  GradientFormat format_of(ReduceStep::Range range) const {
    return format_.slice(range.begin, range.end - range.begin);
  }

  // Advances to the next step that receives something.
  Plan plan() {
    Plan plan;
    for (; next_ < schedule_.steps.size(); ++next_) {
      const ReduceStep& step = schedule_.steps[next_];
      const auto phase = static_cast<Phase>(step.phase);
      if (step.to) plan.send.push_back({.id = next_, .phase = phase, .to = {*step.to}});
      if (!step.from) continue;
      plan.await.push_back({*step.from, phase});
      break;
    }
    return plan;
  }

  // to = x / n
  void divide(Stream& stream, std::span<const float> x, std::span<float> to) const {
    const WeightedVector term{1.f / static_cast<float>(peers()), x};
    weighted_sum(stream, {&term, 1}, to);
  }

  // Codecs cannot represent non-finite values, so an empty payload stands for NaN.
  Result<> decode(Stream& stream, std::span<const std::byte> bytes, DecodeTo target,
                  std::span<float> out) const {
    if (bytes.empty()) {
      scale(stream, std::numeric_limits<float>::quiet_NaN(), out);
      return {};
    }
    const WeightedPayload payload{bytes};
    return setup_.compressor->decode(stream, {&payload, 1}, Layout::flat(out.size()),
                                     {.target = target, .out = out});
  }

  MixerSetup setup_;
  std::string_view name_;
  const ReduceSchedule schedule_;
  CodecId codec_;
  const GradientFormat format_;
  std::span<const float> local_;
  Scratch sum_;
  std::uint32_t next_ = 0;  // the step in progress
};

class QuantizedAllReduce final : public Mixer {
 public:
  explicit QuantizedAllReduce(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "all-reduce"; }
  MixerTraits traits() const override { return {.exchanges = Exchanges::gradient, .uses_graph = false}; }
  std::size_t payload_capacity() const override { return reduce_.payload_capacity(true); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    return reduce_.begin(info, {.values = snapshot, .allow_non_finite = true});
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return reduce_.encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return reduce_.arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    copy(stream, reduce_.mean(stream), add);
    reduce_.release();
    return Affine{.a = 0};
  }

 private:
  const MixerSetup setup_;
  DirectAllReduce reduce_{setup_};
};

TrafficPlan all_reduce_traffic(const MixerSetup& setup) {
  using enum TrafficPlan::Pattern;
  if (is_lossy(setup.compression.codec)) return {.pattern = direct};
  if (reduces_on_ring(setup.peers, setup.shares_hosts)) return {.pattern = ring};
  return {.pattern = hypercube};
}

Result<std::unique_ptr<Mixer>> make_all_reduce(const MixerSetup& setup) {
  if (setup.compressor && is_lossy(setup.compressor->codec())) {
    GOSSAMER_TRY(DirectAllReduce::check(setup));
    return std::make_unique<QuantizedAllReduce>(setup);
  }
  if (reduces_on_ring(setup.peers, setup.shares_hosts))
    return std::make_unique<ScheduledAllReduce>(setup, "all-reduce", ring_schedule(setup));
  return std::make_unique<ScheduledAllReduce>(setup, "all-reduce", halving_schedule(setup));
}

Result<std::unique_ptr<Mixer>> make_halving_doubling(const MixerSetup& setup) {
  return std::make_unique<ScheduledAllReduce>(setup, "all-reduce-halving-doubling", halving_schedule(setup));
}

}  // namespace

Algorithm all_reduce_algorithm() {
  // There is no error feedback, so codecs must be accurate or unbiased.
  static constexpr CodecId kCodecs[] = {CodecId::qsgd, CodecId::fp8, CodecId::int8};
  return {.name = "all-reduce",
          .summary =
              "Ring all-reduce of the gradients, as in DDP; equivalent to large-batch training with any "
              "optimizer.",
          .source = "Patarasuk and Yuan 2009 (ring all-reduce)",
          .exchanges = Exchanges::gradient,
          .codecs = kCodecs,
          .uses_graph = false,
          .unbiased_codec = true,
          .propagates_overflow = true,
          .preset = {.family = "complete"},
          .traffic = all_reduce_traffic,
          .make = make_all_reduce};
}

Algorithm halving_doubling_algorithm() {
  return {
      .name = "all-reduce-halving-doubling",
      .summary = "All-reduce by recursive halving and doubling in 2 log2 n phases; n must be a power of two.",
      .source = "Thakur, Rabenseifner and Gropp 2005",
      .exchanges = Exchanges::gradient,
      .shape = Shape::power_of_two,
      .fp32_only = true,
      .uses_graph = false,
      .preset = {.family = "complete"},
      .traffic = [](const MixerSetup&) { return TrafficPlan{.pattern = TrafficPlan::Pattern::hypercube}; },
      .make = make_halving_doubling};
}

}  // namespace gossamer
