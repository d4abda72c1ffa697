// All-reduce in two hops, for quantized payloads and high-latency links.
//
// The vector has one slice per rank, and each slice is owned by a member. Every member sends each slice to
// its owner (reduce-scatter), and the owner sends the mean to all others (all-gather). As in a ring, a peer
// sends 2 (n-1)/n of the encoded vector, but values are quantized twice instead of n times.
//
// Slices follow the codec's blocks and owners also quantize their own values, so the result does not depend
// on chunking. It is bitwise identical on all members, unless one leaves during the operation: the slices
// whose mean was not received then keep their local values.
//
// This class does no I/O. A Mixer owns it, forwards its own begin(), encode() and arrived() to it, and then
// reads mean(). Not thread-safe.
#pragma once

#include <optional>
#include <span>
#include <vector>

#include "gossip/algorithms.h"

namespace gossamer {

class DirectAllReduce {
 public:
  static constexpr std::size_t kMaxOperations = 3;  // per round

  struct Input {
    std::span<const float> values = {};
    std::span<const float> reference = {};  // if not empty, values - reference is averaged
    bool compress = true;                   // false sends fp32
    bool contributes = true;                // false excludes this peer's values from the mean
    bool allow_non_finite = false;          // a compressed slice becomes NaN on all peers instead of failing
    std::size_t operation = 0;              // distinguishes the operations of a round
  };

  // Fails if there are too many peers.
  static Result<> check(const MixerSetup& setup);

  // `setup` must outlive this object. In elastic runs, its graph must be complete.
  explicit DirectAllReduce(const MixerSetup& setup);

  // Upper bound on the bytes that encode() writes if Input::compress has this value.
  std::size_t payload_capacity(bool compress) const;
  // Divides the slices among the members of `view`. Call it between operations.
  void set_members(const View& view);

  // See Mixer. The operation is complete when a plan awaits nothing. The input must not change until then.
  Plan begin(const RoundInfo& info, const Input& input);
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out);
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals);

  // Returns the result, which is valid until release() or begin().
  std::span<const float> mean(Stream& stream);
  void release() { mean_.release(); }

 private:
  enum class Hop : std::uint8_t { scatter, gather };

  PeerId owner(std::size_t slice) const { return members_[slice % members_.size()]; }
  Phase phase(std::size_t slice) const;
  CodecId codec() const { return input_.compress ? setup_.compressor->codec() : CodecId::none; }
  std::span<float> range(std::size_t slice);
  Plan plan(const RoundInfo& info) const;
  void load_local(Stream& stream, std::size_t slice);
  Result<std::size_t> encode_slice(Stream& stream, std::size_t slice, std::uint64_t seed,
                                   std::span<std::byte> out);
  Result<> decode_mean(Stream& stream, std::size_t slice, std::vector<WeightedPayload> payloads);
  Result<> reduce(Stream& stream, const RoundInfo& info, std::size_t slice,
                  std::span<const Arrival> arrivals);

  const MixerSetup& setup_;
  std::vector<Bucket> slices_;
  std::vector<PeerId> members_;
  Input input_;
  Hop hop_ = Hop::scatter;
  Scratch mean_;
  std::vector<bool> averaged_;  // by slice
};

}  // namespace gossamer
