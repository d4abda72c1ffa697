// Helpers shared by the mixers.
#pragma once

#include <algorithm>
#include <cstring>
#include <memory>
#include <vector>

#include "base/result.h"
#include "gossip/algorithms.h"
#include "gossip/vector_io.h"
#include "kernels/buffer.h"

namespace gossamer {

// The lossy codecs that can carry whole models if both ends of an edge use the same seed.
inline constexpr CodecId kModelCodecs[] = {CodecId::dither8};

// The plan of a round with one phase: one payload to all out-neighbours, one from each in-neighbour.
Plan exchange_with_neighbours(const Neighbourhood& edges);

// Checks codec and length in the header of a payload.
Result<> check_payload(const Arrival& arrival, CodecId codec, std::uint64_t count);

// Encodes `x` and writes the decoded result to `decoded`. To preserve the mean, take differences to `decoded`
// rather than `x`.
Result<Encoded> encode_vector(Stream& stream, const MixerSetup& setup, std::span<const float> x,
                              std::uint64_t seed, std::span<std::byte> out, std::span<float> decoded);

// Returns a temporary that can hold one payload of the codec.
Scratch payload_scratch(const MixerSetup& setup);

// Writes to `decoded` what a receiver of `x` would decode, without a payload. A fault may leave a peer of a
// directed graph with senders but no receivers, so that it encodes nothing. It must still round its own
// vector like theirs, or the differences would contain the rounding errors of whole weights.
Result<> round_vector(Stream& stream, const MixerSetup& setup, std::span<const float> x,
                      std::span<float> decoded);

// Validates and decodes a payload written by encode_vector().
Result<> decode_vector(Stream& stream, const MixerSetup& setup, const Arrival& arrival, std::span<float> to);
// Decodes one of several vectors in a payload.
Result<> decode_vector(Stream& stream, const MixerSetup& setup, std::span<const std::byte> bytes,
                       std::span<float> to);

// The weight of the edge from `from` in this round.
double weight_from(const Neighbourhood& edges, PeerId from);

// sum += weight * (received - own)
void add_difference(Stream& stream, double weight, std::span<const float> received,
                    std::span<const float> own, std::span<float> sum);

// Computes sum += factor * sum_j w_ij (x_j - decoded) for payloads written by encode_vector().
// Returns an empty plan.
Result<Plan> add_neighbours(Stream& stream, const MixerSetup& setup, const RoundInfo& info,
                            std::span<const Arrival> arrivals, std::span<const float> decoded,
                            std::span<float> sum, double factor = 1);

// Computes scale * sum_j w_ij (Q(x_j) - Q(x_i)) for one round. Both ends of an edge use the same decoded
// values, so the sums cancel over all peers for any codec Q. Holds memory only from encode() to release().
class NeighbourSum {
 public:
  // `setup` must outlive this object.
  explicit NeighbourSum(const MixerSetup& setup)
      : setup_(setup), decoded_(setup.scratch()), sum_(setup.scratch()) {}

  // `x` must not change until add() has returned.
  Plan begin(const RoundInfo& info, std::span<const float> x);
  Result<Encoded> encode(Stream& stream, std::span<std::byte> out);
  Result<Plan> add(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   double scale = 1);
  // Zero if nothing has arrived.
  std::span<const float> sum(Stream& stream);
  void release();

 private:
  const MixerSetup& setup_;
  std::span<const float> local_;  // Q(x_i) once it is encoded
  Scratch decoded_;
  Scratch sum_;
};

// Seeds the codec for this sender, round and payload. Receivers need no seed.
std::uint64_t codec_seed(const MixerSetup& setup, const RoundInfo& info, std::uint32_t payload);

// Returns room for `count` floats at the start of a payload. REQUIRES: they fit.
inline std::span<float> floats_in(std::span<std::byte> payload, std::size_t count) {
  GOSSAMER_CHECK(count <= payload.size() / sizeof(float), "a mixer exceeds its payload_capacity()");
  return {reinterpret_cast<float*>(payload.data()), count};
}

// Size of a scalar field (count, size or hash) in a payload. put_number() and get_number() access such fields
// in host or device memory.
inline constexpr std::size_t kNumberSize = sizeof(std::uint64_t);
template <class T>
void put_number(Stream& stream, T number, std::span<std::byte> bytes) {
  if (stream.kind() == MemoryKind::host)
    std::memcpy(bytes.data(), &number, sizeof number);
  else
    static_cast<DeviceStream&>(stream).upload(&number, bytes.data(), sizeof number);
}
template <class T>
Result<T> get_number(Stream& stream, std::span<const std::byte> bytes) {
  T number{};
  if (stream.kind() == MemoryKind::host) {
    std::memcpy(&number, bytes.data(), sizeof number);
  } else {
    static_cast<DeviceStream&>(stream).download(bytes.data(), &number, sizeof number);
    GOSSAMER_TRY(stream.finish());
  }
  return number;
}

// Copies on the mixer's stream, for methods without a Stream argument.
void copy(const MixerSetup& setup, std::span<const float> from, std::span<float> to);

// Save and restore a state vector as the record `name`, for Mixer::save() and Mixer::load().
template <class T>
void save_vector(const MixerSetup& setup, const StateWriter& writer, std::string_view name,
                 const Buffer<T>& vector) {
  write_tensor(setup.stream, writer, name, vector.span());
}
template <class T>
Result<> load_vector(const MixerSetup& setup, const StateReader& reader, std::string_view name,
                     Buffer<T>& vector) {
  return read_tensor(setup.stream, reader, name, vector.span());
}

// Implements result() for a round that moves the model from `snapshot` to `target`. With `overwrite` the
// model becomes exactly `target`; otherwise the steps taken since the snapshot are kept.
Affine move_to(Stream& stream, std::span<const float> target, std::span<const float> snapshot, bool overwrite,
               std::span<float> add);
// Implements result() for a precomputed correction: copies it to `add` and computes its norm in one pass.
Affine additive_correction(Stream& stream, std::span<const float> move, std::span<float> add);
// additive_correction() for async mixers. Releases `correction`; returns nullopt if it was not acquired.
std::optional<Affine> take_correction(Stream& stream, Scratch& correction, std::span<float> add);

}  // namespace gossamer
