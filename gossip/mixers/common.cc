#include <fmt/format.h>
#include <algorithm>

#include "base/check.h"
#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {

Plan exchange_with_neighbours(const Neighbourhood& edges) {
  Plan plan;
  if (!edges.out.empty()) {
    Outgoing all;
    for (const Edge& edge : edges.out) all.to.push_back(edge.peer);
    plan.send.push_back(std::move(all));
  }
  for (const Edge& edge : edges.in) plan.await.push_back({edge.peer, 0});
  return plan;
}

Result<> check_payload(const Arrival& arrival, CodecId codec, std::uint64_t count) {
  if (arrival.header.codec != static_cast<std::uint8_t>(codec))
    return fail(
        Errc::version,
        fmt::format("peer {} sent codec {}, but this peer uses {}; start all peers with the same config file",
                    arrival.from, arrival.header.codec, static_cast<int>(codec)));
  if (arrival.header.count != count)
    return fail(
        Errc::version,
        fmt::format("peer {} sent a vector of {} elements, expected {}; all peers must use the same model",
                    arrival.from, arrival.header.count, count));
  return {};
}

Result<Encoded> encode_vector(Stream& stream, const MixerSetup& setup, std::span<const float> x,
                              std::uint64_t seed, std::span<std::byte> out, std::span<float> decoded) {
  GOSSAMER_TRY_ASSIGN(const std::size_t used, setup.compressor->encode(stream, x, *setup.layout, seed, out));
  GOSSAMER_TRY(decode_vector(stream, setup, out.first(used), decoded));
  return Encoded{used, setup.compressor->codec(), setup.layout->size()};
}

Scratch payload_scratch(const MixerSetup& setup) {
  return {setup.pool, setup.stream, aligned(setup.compressor->capacity(*setup.layout)) / sizeof(float)};
}

Result<> round_vector(Stream& stream, const MixerSetup& setup, std::span<const float> x,
                      std::span<float> decoded) {
  Scratch payload = payload_scratch(setup);
  GOSSAMER_TRY(encode_vector(stream, setup, x, 0, std::as_writable_bytes(payload.span()), decoded));
  return {};
}

Result<> decode_vector(Stream& stream, const MixerSetup& setup, const Arrival& arrival, std::span<float> to) {
  GOSSAMER_TRY(check_payload(arrival, setup.compressor->codec(), setup.layout->size()));
  return decode_vector(stream, setup, arrival.bytes.range(), to);
}

Result<> decode_vector(Stream& stream, const MixerSetup& setup, std::span<const std::byte> bytes,
                       std::span<float> to) {
  const WeightedPayload one{bytes};
  return setup.compressor->decode(stream, {&one, 1}, *setup.layout, {.target = DecodeTo::assign, .out = to});
}

double weight_from(const Neighbourhood& edges, PeerId from) {
  const auto edge = std::lower_bound(edges.in.begin(), edges.in.end(), from,
                                     [](const Edge& e, PeerId p) { return e.peer < p; });
  GOSSAMER_CHECK(edge != edges.in.end() && edge->peer == from,
                 "payload from a peer that is not a neighbour in this round");
  return edge->weight;
}

void add_difference(Stream& stream, double weight, std::span<const float> received,
                    std::span<const float> own, std::span<float> sum) {
  add_difference(stream, 1, static_cast<float>(weight), received, own, sum);
}

Result<Plan> add_neighbours(Stream& stream, const MixerSetup& setup, const RoundInfo& info,
                            std::span<const Arrival> arrivals, std::span<const float> decoded,
                            std::span<float> sum, double factor) {
  Scratch scratch = setup.scratch();
  const std::span<float> received = scratch.span();
  for (const Arrival& arrival : arrivals) {
    GOSSAMER_TRY(decode_vector(stream, setup, arrival, received));
    add_difference(stream, factor * weight_from(*info.edges, arrival.from), received, decoded, sum);
  }
  return Plan{};
}

Plan NeighbourSum::begin(const RoundInfo& info, std::span<const float> x) {
  local_ = x;
  return exchange_with_neighbours(*info.edges);
}

Result<Encoded> NeighbourSum::encode(Stream& stream, std::span<std::byte> out) {
  GOSSAMER_TRY_ASSIGN(const std::size_t used,
                      setup_.compressor->encode(stream, local_, *setup_.layout, 0, out));
  if (setup_.compressor->codec() != CodecId::none) {
    GOSSAMER_TRY(decode_vector(stream, setup_, out.first(used), decoded_.span()));
    local_ = decoded_.span();
  }
  return Encoded{used, setup_.compressor->codec(), local_.size()};
}

Result<Plan> NeighbourSum::add(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                               double scale) {
  if (setup_.compressor->codec() != CodecId::none && !decoded_.acquired()) {
    GOSSAMER_TRY(round_vector(stream, setup_, local_, decoded_.span()));
    local_ = decoded_.span();
  }
  std::vector<WeightedPayload> payloads;
  for (const Arrival& arrival : arrivals) {
    GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), local_.size()));
    payloads.push_back(
        {arrival.bytes.range(), static_cast<float>(scale * weight_from(*info.edges, arrival.from))});
  }
  GOSSAMER_TRY(
      setup_.compressor->decode(stream, payloads, *setup_.layout,
                                {.target = DecodeTo::difference, .out = sum_.span(), .local = local_}));
  return Plan{};
}

std::span<const float> NeighbourSum::sum(Stream& stream) {
  if (!sum_.acquired()) clear(stream, sum_.span());
  return sum_.span();
}

void NeighbourSum::release() {
  decoded_.release();
  sum_.release();
}

std::uint64_t codec_seed(const MixerSetup& setup, const RoundInfo& info, std::uint32_t payload) {
  return mix_seed(mix_seed(setup.seed, info.round), (std::uint64_t{info.self} << 32) | payload);
}

void copy(const MixerSetup& setup, std::span<const float> from, std::span<float> to) {
  Stream host;
  copy(setup.stream ? *setup.stream : host, from, to);
}

Affine move_to(Stream& stream, std::span<const float> target, std::span<const float> snapshot, bool overwrite,
               std::span<float> add) {
  const double moved = squared_distance(stream, target, snapshot);
  if (overwrite)
    copy(stream, target, add);
  else
    add_difference(stream, 0, 1, target, snapshot, add);
  return {.a = overwrite ? 0. : 1., .squared_norm = moved};
}

Affine additive_correction(Stream& stream, std::span<const float> move, std::span<float> add) {
  return {.squared_norm = copy_and_norm(stream, move, add)};
}

std::optional<Affine> take_correction(Stream& stream, Scratch& correction, std::span<float> add) {
  if (!correction.acquired()) return std::nullopt;
  const Affine affine = additive_correction(stream, correction.span(), add);
  correction.release();
  return affine;
}

}  // namespace gossamer
