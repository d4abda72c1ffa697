// Memory-efficient CHOCO state for static graphs, updated by compressed differences:
//
//   h_i                           the replica of this peer's vector
//   r_i = sum_j w_ij (h_j - h_i)  its weighted difference to the neighbours' replicas
//
// r_i replaces one replica per neighbour, which is valid only if W is constant.
//
// Storing s_i = sum_j w_ij h_j instead would bias the mean by a relative 3e-8 per round, because fp32 weights
// such as 1/3 do not sum to 1. r_i is fp64 because its rounding errors affect every later round: in fp32 with
// sign compression, the mean drifted by a relative 2e-5 in 1000 rounds.
#pragma once

#include <span>

#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {

class Aggregate {
 public:
  explicit Aggregate(const MixerSetup& setup)
      : setup_(setup), own_(setup.stream, setup.layout->size()), sum_(setup.stream, setup.layout->size()) {}

  // All replicas are equal, so r = 0.
  void start(std::span<const float> common) { copy(setup_, common, own_.span()); }

  // Encodes q = C(x - h), updates h += q and returns the size of q. `payload` distinguishes payloads within a
  // round.
  Result<std::size_t> encode(Stream& stream, const RoundInfo& info, std::span<const float> x,
                             std::span<std::byte> out, std::uint32_t payload = 0) {
    double leaving = 0;
    for (const Edge& edge : info.edges->out) leaving += edge.weight;
    const EncodeInput input{.source = EncodeOf::difference,
                            .x = x,
                            .memory = own_.span(),
                            .wide = sum_.span(),
                            .wide_weight = -leaving,
                            .deferred = true};
    return setup_.compressor->encode_from(stream, input, *setup_.layout, codec_seed(setup_, info, payload),
                                          out);
  }

  // Applies a neighbour's difference: h_j += q.
  Result<> add(Stream& stream, double weight, std::span<const std::byte> q) {
    const MixedPayload one{q, weight};
    return setup_.compressor->mix(stream, {&one, 1}, *setup_.layout, {.wide = sum_.span()});
  }

  // Applies one difference per arrival and returns an empty plan. `into` may use r in the same pass.
  Result<Plan> add(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   MixInto into = {}) {
    std::vector<MixedPayload> payloads;
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      payloads.push_back({arrival.bytes.range(), weight_from(*info.edges, arrival.from)});
    }
    into.wide = sum_.span();
    GOSSAMER_TRY(setup_.compressor->mix(stream, payloads, *setup_.layout, into));
    return Plan{};
  }

  std::span<const float> own() const { return own_.span(); }   // h
  std::span<const double> sum() const { return sum_.span(); }  // r

  void save(const StateWriter& writer) const {
    save_vector(setup_, writer, "own", own_);
    save_vector(setup_, writer, "sum", sum_);
  }
  Result<> load(const StateReader& reader) {
    GOSSAMER_TRY(load_vector(setup_, reader, "own", own_));
    return load_vector(setup_, reader, "sum", sum_);
  }

 private:
  MixerSetup setup_;
  Buffer<float> own_;
  Buffer<double> sum_;
};

}  // namespace gossamer
