// Ring all-reduce (Patarasuk and Yuan 2009).
//
// The vector is split into n slices. A reduce-scatter of n-1 phases is followed by an all-gather of n-1
// phases, so every peer sends 2 (n-1)/n of the vector. Each slice is finalized by one peer, so the result is
// bitwise identical on all peers.
#include <fmt/format.h>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class RingAllReduce final : public Mixer {
 public:
  explicit RingAllReduce(const MixerSetup& setup) : setup_(setup), sum_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "all-reduce"; }
  MixerTraits traits() const override { return {.exchanges = Exchanges::gradient, .uses_graph = false}; }
  std::size_t payload_capacity() const override { return (slice_size_max()) * sizeof(float); }

  Plan begin(Stream& stream, const RoundInfo&, std::span<const float> snapshot) override {
    copy(stream, snapshot, sum_.span());
    phase_ = 0;
    return plan();
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    const auto slice = span_of(what.id);
    copy(stream, slice, {reinterpret_cast<float*>(out.data()), slice.size()});
    return Encoded{slice.size_bytes(), CodecId::none, slice.size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    const Arrival& arrival = arrivals.front();
    const auto slice = span_of(slice_in(phase_));
    GOSSAMER_TRY(check_payload(arrival, CodecId::none, slice.size()));
    if (arrival.bytes.size() != slice.size_bytes())
      return fail(Errc::corrupt, fmt::format("peer {} sent a slice of {} bytes, expected {}", arrival.from,
                                             arrival.bytes.size(), slice.size_bytes()));
    const std::span theirs(reinterpret_cast<const float*>(arrival.bytes.address()), slice.size());
    if (phase_ < peers() - 1)
      axpy(stream, 1, theirs, slice);  // each slice is summed in ring order
    else
      copy(stream, theirs, slice);
    ++phase_;
    return plan();
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    const WeightedVector mean{1.f / static_cast<float>(peers()), sum_.span()};
    weighted_sum(stream, {&mean, 1}, add);
    return Affine{.a = 0};
  }

 private:
  std::size_t peers() const { return setup_.peers; }
  std::size_t slice_size_max() const { return (sum_.size() + peers() - 1) / peers(); }

  std::span<float> span_of(std::size_t slice) {
    const std::size_t begin = sum_.size() * slice / peers(), end = sum_.size() * (slice + 1) / peers();
    return sum_.span().subspan(begin, end - begin);
  }

  // A peer sends its own slice in phase 0, and afterwards the slice that it received in the previous phase.
  std::size_t slice_out(Phase phase) const { return (setup_.self + 2 * peers() - phase) % peers(); }
  std::size_t slice_in(Phase phase) const { return (setup_.self + 2 * peers() - phase - 1) % peers(); }

  Plan plan() const {
    if (phase_ >= 2 * (peers() - 1)) return {};
    const PeerId next = static_cast<PeerId>((setup_.self + 1) % peers());
    const PeerId previous = static_cast<PeerId>((setup_.self + peers() - 1) % peers());
    Plan plan;
    plan.send.push_back(
        {.id = static_cast<std::uint32_t>(slice_out(phase_)), .phase = phase_, .kind = 0, .to = {next}});
    plan.await.push_back({previous, phase_});
    return plan;
  }

  MixerSetup setup_;
  Buffer<float> sum_;
  Phase phase_ = 0;
};

Result<std::unique_ptr<Mixer>> make_all_reduce(const MixerSetup& setup) {
  if (setup.peers > 16384)
    return fail(Errc::invalid_argument,
                "ring all-reduce supports at most 16384 peers; use a gossip algorithm");
  return std::make_unique<RingAllReduce>(setup);
}

}  // namespace

Algorithm all_reduce_algorithm() {
  return {.name = "all-reduce",
          .summary =
              "Ring all-reduce of the gradients, as in DDP; equivalent to large-batch training with any "
              "optimizer.",
          .source = "Patarasuk and Yuan 2009 (ring all-reduce)",
          .exchanges = Exchanges::gradient,
          .fp32_only = true,
          .make = make_all_reduce};
}

}  // namespace gossamer
