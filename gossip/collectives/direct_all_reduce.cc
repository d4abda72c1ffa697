#include "gossip/collectives/direct_all_reduce.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>

#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::uint16_t kNoContribution = 1;  // Outgoing::kind of a payload that the owner ignores
constexpr std::size_t kPhasesPerSlice = 2 * DirectAllReduce::kMaxOperations;

}  // namespace

Result<> DirectAllReduce::check(const MixerSetup& setup) {
  constexpr std::size_t kLimit = std::numeric_limits<Phase>::max() / kPhasesPerSlice;
  if (setup.peers <= kLimit) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("direct all-reduce supports at most {} peers; use gossip on a sparse graph", kLimit));
}

DirectAllReduce::DirectAllReduce(const MixerSetup& setup) : setup_(setup), mean_(setup.scratch()) {
  const Layout& layout = *setup.layout;
  const CompressionOptions blocks{.codec = setup.compressor->codec(), .scope = setup.compression.scope};
  std::size_t begin = 0;
  for (std::size_t index = 1; index <= setup.peers; ++index) {
    const std::size_t target = layout.size() * index / setup.peers;
    const std::size_t end = target <= begin ? begin : next_split_point(blocks, layout, target);
    slices_.push_back({begin, layout.slice(begin, end - begin)});
    begin = end;
  }
  set_members(View::first(setup.peers));
}

std::size_t DirectAllReduce::payload_capacity(bool compress) const {
  std::size_t bytes = 0;
  for (const auto& [offset, layout] : slices_) {
    if (layout.size() == 0) continue;
    const std::size_t size = compress ? setup_.compressor->capacity(layout) : layout.size() * sizeof(float);
    bytes = std::max(bytes, size);
  }
  return bytes;
}

void DirectAllReduce::set_members(const View& view) {
  members_.clear();
  for (PeerId peer = 0; peer < setup_.peers; ++peer)
    if (view.has(peer)) members_.push_back(peer);
}

// While ranks are absent, a member owns several slices, whose payloads differ in their phase.
Phase DirectAllReduce::phase(std::size_t slice) const {
  std::size_t number = slice / members_.size() * kPhasesPerSlice + 2 * input_.operation;
  if (hop_ == Hop::gather) ++number;
  return static_cast<Phase>(number);
}

std::span<float> DirectAllReduce::range(std::size_t slice) {
  return mean_.span().subspan(slices_[slice].offset, slices_[slice].layout.size());
}

Plan DirectAllReduce::begin(const RoundInfo& info, const Input& input) {
  input_ = input;
  hop_ = Hop::scatter;
  averaged_.assign(slices_.size(), false);
  return plan(info);
}

// Empty slices are sent too, because fused buckets must go through the same phases.
Plan DirectAllReduce::plan(const RoundInfo& info) const {
  // The engine removes the edges to members that have left.
  std::vector<PeerId> others = members_;
  std::erase_if(others, [&](PeerId peer) {
    return peer == setup_.self ||
           (setup_.elastic && !std::ranges::binary_search(info.edges->in, peer, {}, &Edge::peer));
  });
  Plan plan;
  if (others.empty()) return plan;
  const std::uint16_t kind = input_.contributes ? 0 : kNoContribution;
  for (std::size_t index = 0; index < slices_.size(); ++index) {
    // Peers start at different slices, so that they do not all send to the same owner at once.
    const auto slice = static_cast<std::uint32_t>((setup_.self + index) % slices_.size());
    if (owner(slice) == setup_.self) {
      if (hop_ == Hop::scatter)
        for (const PeerId peer : others) plan.await.push_back({peer, phase(slice)});
      else
        plan.send.push_back({.id = slice, .phase = phase(slice), .to = others});
    } else if (std::ranges::binary_search(others, owner(slice))) {
      if (hop_ == Hop::scatter)
        plan.send.push_back({.id = slice, .phase = phase(slice), .kind = kind, .to = {owner(slice)}});
      else
        plan.await.push_back({owner(slice), phase(slice)});
    }
  }
  return plan;
}

void DirectAllReduce::load_local(Stream& stream, std::size_t slice) {
  const std::span<float> out = range(slice);
  if (out.empty()) return;
  const auto part = [&](std::span<const float> x) { return x.subspan(slices_[slice].offset, out.size()); };
  if (input_.reference.empty())
    copy(stream, part(input_.values), out);
  else
    add_difference(stream, 0, 1, part(input_.values), part(input_.reference), out);
}

// Codecs cannot represent non-finite values, so an empty payload stands for NaN.
Result<std::size_t> DirectAllReduce::encode_slice(Stream& stream, std::size_t slice, std::uint64_t seed,
                                                  std::span<std::byte> out) {
  const std::span<const float> values = range(slice);
  if (!input_.compress) {
    copy(stream, values, floats_in(out, values.size()));
    return values.size_bytes();
  }
  const auto used = setup_.compressor->encode(stream, values, slices_[slice].layout, seed, out);
  if (!used && used.error().code == Errc::diverged && input_.allow_non_finite) return std::size_t{0};
  return used;
}

Result<> DirectAllReduce::decode_mean(Stream& stream, std::size_t slice,
                                      std::vector<WeightedPayload> payloads) {
  const std::span<float> out = range(slice);
  averaged_[slice] = true;
  for (WeightedPayload& payload : payloads) {
    payload.weight = 1.f / static_cast<float>(payloads.size());
    if (!payload.encoded.empty() || !input_.allow_non_finite) continue;
    scale(stream, std::numeric_limits<float>::quiet_NaN(), out);
    return {};
  }
  if (input_.compress)
    return setup_.compressor->decode(stream, payloads, slices_[slice].layout,
                                     {.target = DecodeTo::assign, .out = out});
  std::vector<WeightedVector> terms;
  for (const auto& [bytes, weight] : payloads) {
    if (bytes.size() != out.size_bytes())
      return fail(Errc::corrupt,
                  fmt::format("received a slice of {} bytes, expected {}", bytes.size(), out.size_bytes()));
    terms.push_back({weight, {reinterpret_cast<const float*>(bytes.data()), out.size()}});
  }
  weighted_sum(stream, terms, out);
  if (!all_finite(stream, out)) return fail(Errc::corrupt, "received a value that is NaN or infinite");
  return {};
}

Result<Encoded> DirectAllReduce::encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                                        std::span<std::byte> out) {
  const std::size_t slice = what.id;
  const std::size_t count = slices_[slice].layout.size();
  if (count == 0 || what.kind == kNoContribution) return Encoded{0, codec(), count};
  if (hop_ == Hop::scatter) {
    load_local(stream, slice);
    GOSSAMER_TRY_ASSIGN(const std::size_t used,
                        encode_slice(stream, slice, codec_seed(setup_, info, 0), out));
    return Encoded{used, codec(), count};
  }
  // The seed for the mean must not depend on the owner.
  const std::uint64_t seed = codec_seed(setup_, {.round = info.round}, 1);
  GOSSAMER_TRY_ASSIGN(const std::size_t used, encode_slice(stream, slice, seed, out));
  // The owner must use the same rounded values as the others.
  GOSSAMER_TRY(decode_mean(stream, slice, {WeightedPayload{out.first(used)}}));
  return Encoded{used, codec(), count};
}

// Averages the contributions to an owned slice, in rank order.
Result<> DirectAllReduce::reduce(Stream& stream, const RoundInfo& info, std::size_t slice,
                                 std::span<const Arrival> arrivals) {
  const Layout& layout = slices_[slice].layout;
  std::vector<WeightedPayload> payloads;
  std::ptrdiff_t lower_ranks = 0;
  for (const Arrival& arrival : arrivals) {
    if (arrival.header.phase != phase(slice)) continue;
    GOSSAMER_TRY(check_payload(arrival, codec(), layout.size()));
    if (arrival.header.kind == kNoContribution) continue;
    payloads.push_back({arrival.bytes.range()});
    if (arrival.from < setup_.self) ++lower_ranks;
  }
  load_local(stream, slice);
  std::size_t payload_floats = layout.size();
  if (input_.compress) payload_floats = aligned(setup_.compressor->capacity(layout)) / sizeof(float);
  Scratch own(setup_.pool, setup_.stream, payload_floats);
  if (input_.contributes || payloads.empty()) {
    const std::span<std::byte> bytes = std::as_writable_bytes(own.span());
    GOSSAMER_TRY_ASSIGN(const std::size_t used,
                        encode_slice(stream, slice, codec_seed(setup_, info, 0), bytes));
    payloads.insert(payloads.begin() + lower_ranks, WeightedPayload{bytes.first(used)});
  }
  return decode_mean(stream, slice, std::move(payloads));
}

Result<Plan> DirectAllReduce::arrived(Stream& stream, const RoundInfo& info,
                                      std::span<const Arrival> arrivals) {
  for (std::size_t slice = 0; slice < slices_.size(); ++slice) {
    if (slices_[slice].layout.size() == 0) continue;
    if (hop_ == Hop::scatter) {
      if (owner(slice) == setup_.self) GOSSAMER_TRY(reduce(stream, info, slice, arrivals));
      continue;
    }
    for (const Arrival& arrival : arrivals) {
      if (arrival.from != owner(slice) || arrival.header.phase != phase(slice)) continue;
      GOSSAMER_TRY(check_payload(arrival, codec(), slices_[slice].layout.size()));
      GOSSAMER_TRY(decode_mean(stream, slice, {WeightedPayload{arrival.bytes.range()}}));
    }
  }
  if (hop_ == Hop::gather) return Plan{};
  hop_ = Hop::gather;
  return plan(info);
}

std::span<const float> DirectAllReduce::mean(Stream& stream) {
  for (std::size_t slice = 0; slice < slices_.size(); ++slice)
    if (!averaged_[slice]) load_local(stream, slice);
  return mean_.span();
}

}  // namespace gossamer
