// Codec interface: compresses a float vector into a payload, and decodes payloads into vectors.
//
// A Compressor is stateless. Mixers own any state needed to compensate for the compression error.
//
// The maximum payload size depends only on the layout, and encode() returns the actual size. The same input
// and seed produce identical bytes on every host and device. Decoders treat payloads as untrusted: they
// validate every length, index and scale, and never write outside the output.
//
// Scope::tensor compresses each tensor independently, with its own scales and k. Scope::model compresses the
// vector as a whole, and is not supported by low-rank, which needs the tensor shapes.
//
// A `deferred` call need not wait for a device. Its error is then returned by the stream's finish() or
// reached(), its outputs are unspecified after an error, and its arguments must stay allocated until then.
//
// Immutable after construction and therefore thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string_view>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "kernels/tiles.h"

namespace gossamer {

// Identifies the codec of a payload. These values are part of the wire format and must never be reused.
enum class CodecId : std::uint16_t {
  none = 1,
  fp16 = 2,
  bf16 = 3,
  top_k = 4,
  random_k = 5,
  sign = 6,
  qsgd = 7,
  fp8 = 8,
  int8 = 9,
  int4 = 10,
  terngrad = 11,
  natural = 12,
  threshold = 13,
  low_rank = 14,
  dither8 = 15,
};

enum class Scope : std::uint8_t { tensor, model };

struct CodecTraits {
  bool seeded = false;    // the output depends on the seed
  bool unbiased = false;  // E Q(x) = x
  bool linear = false;    // payloads with the same seed can be summed without decoding
};

// A payload and its weight in a sum.
struct WeightedPayload {
  std::span<const std::byte> encoded;
  float weight = 1;
};

// Operands of decode(). See DecodeTo in kernels/tiles.h for the operation that each target performs.
struct DecodeInto {
  DecodeTo target = DecodeTo::add;
  std::span<float> out = {};          // used by all targets except wide
  std::span<const float> local = {};  // used by difference and replica
  std::span<float> sum = {};          // used by replica
  std::span<double> wide = {};        // fp64 accumulator, used by target wide
  double wide_weight = 1;
  bool deferred = false;  // see Compressor
};

// Operands of encode_from(). See EncodeOf in kernels/tiles.h.
struct EncodeInput {
  EncodeOf source = EncodeOf::plain;
  std::span<const float> x = {};
  std::span<float> memory = {};  // the replica (difference) or the residual (feedback); updated in place
  std::span<float> reconstructed = {};  // feedback only: receives the decoded payload
  std::span<double> wide = {};          // optional, unless plain: wide += wide_weight * the decoded payload
  double wide_weight = 1;
  bool deferred = false;  // see Compressor
};

struct MixedPayload {
  std::span<const std::byte> encoded;
  double weight = 1;
};

// Operands of mix(), which computes a correction d from decoded payloads q_j with weights w_j.
struct MixInto {
  // d = sum_j w_j (q_j - q) in fp32, where q is this payload decoded or, if it is empty, x.
  std::span<const std::byte> own = {};
  // If this is not empty: wide += sum_j w_j q_j and d = step * wide instead, in fp64.
  std::span<double> wide = {};
  double step = 1;

  // out = (x - origin) + d. Empty inputs count as zeros, and `out` may be x. Only `wide` allows an empty
  // `out`.
  std::span<const float> x = {}, origin = {};
  std::span<float> out = {};
  double* squared_norm = nullptr;  // optional: |d|^2 is added to it, as by add_correction() (vector.h)
};

class Compressor {
 public:
  virtual ~Compressor() = default;

  virtual std::string_view name() const = 0;
  virtual CodecId codec() const = 0;
  virtual CodecTraits traits() const = 0;

  // Returns the maximum payload size in bytes for this layout.
  virtual std::size_t capacity(const Layout& layout) const = 0;

  // Returns the contraction factor d in (0, 1], such that E|x - Q(x)|^2 <= (1 - d) |x|^2 for every x with
  // this layout. Returns 0 if there is no such bound, as for unbiased codecs whose variance exceeds |x|^2.
  virtual double contraction(const Layout& layout) const = 0;

  // Writes Q(x) to `encoded` and returns its size in bytes. `seed` is the only source of randomness.
  // Errors: diverged if x contains NaN, infinity or a value too large for the codec; `encoded` is then
  // unspecified. random-k checks only the selected elements.
  // REQUIRES: x.size() == layout.size(), encoded.size() >= capacity(layout).
  Result<std::size_t> encode(Stream& stream, std::span<const float> x, const Layout& layout,
                             std::uint64_t seed, std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::plain, x}, layout, seed, encoded);
  }

  // Encodes d = x - replica and updates replica += Q(d) in one pass. The update matches add_decoded() with
  // scale 1, so the receiver's replica stays bitwise identical. On error the replica may be partially
  // updated, but no element becomes non-finite.
  Result<std::size_t> encode_difference(Stream& stream, std::span<const float> x, std::span<float> replica,
                                        const Layout& layout, std::uint64_t seed,
                                        std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::difference, x, replica}, layout, seed, encoded);
  }

  // Error feedback: encodes v = x + residual, then sets residual = v - Q(v) and reconstructed = Q(v).
  // On error, no element of the residual becomes non-finite.
  Result<std::size_t> encode_feedback(Stream& stream, std::span<const float> x, std::span<float> residual,
                                      const Layout& layout, std::uint64_t seed,
                                      std::span<float> reconstructed, std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::feedback, x, residual, reconstructed}, layout, seed, encoded);
  }

  // General form of encode(), encode_difference() and encode_feedback().
  Result<std::size_t> encode_from(Stream& stream, const EncodeInput& input, const Layout& layout,
                                  std::uint64_t seed, std::span<std::byte> encoded) const;

  // Decodes payloads into the vectors of `into`, in a single pass where the codec supports it.
  // Errors: corrupt if a payload is invalid. The outputs are then unchanged for add, replica and wide, and
  // unspecified for assign and difference.
  // REQUIRES: the vectors used by the target have layout.size() elements and the others are empty; replica
  // and wide take exactly one payload.
  Result<> decode(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                  const DecodeInto& into) const;

  // target += scale * decoded(encoded). Errors: corrupt, with target untouched.
  Result<> add_decoded(Stream& stream, std::span<const std::byte> encoded, const Layout& layout, float scale,
                       std::span<float> target) const {
    const WeightedPayload one{encoded, scale};
    return decode(stream, {&one, 1}, layout, {.target = DecodeTo::add, .out = target});
  }

  // Decodes payloads and moves a vector towards them, in a single pass where the codec supports it. Always
  // deferred. Errors: corrupt if a payload is invalid; diverged if d overflows. The outputs are then
  // unspecified. REQUIRES: the codec is dense, or into.wide is used.
  virtual Result<> mix(Stream& stream, std::span<const MixedPayload> payloads, const Layout& layout,
                       const MixInto& into) const;

 private:
  // Codec hooks. Encode and decode arguments are already validated, except for the size of `encoded`.
  virtual MemoryKind memory() const { return MemoryKind::host; }
  virtual bool widens() const { return false; }  // whether encode_vector() handles EncodeInput::wide
  virtual Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                            std::uint64_t seed, std::span<std::byte> encoded) const = 0;
  virtual Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads,
                                   const Layout& layout, const DecodeInto& into) const = 0;
};

// The `compression` section of the config file.
struct CompressionOptions {
  CodecId codec = CodecId::none;
  Scope scope = Scope::tensor;
  double ratio = 0.01;             // top-k, random-k: fraction of elements to keep (at least one)
  double threshold = 1e-3;         // threshold: minimum magnitude to keep
  CodecId values = CodecId::none;  // top-k, threshold, random-k: codec for the kept values
  std::uint32_t levels = 7;        // qsgd: in [1, 127]; 2 bits for 1 level, 4 for up to 7, else 8
  Norm norm = Norm::max;           // qsgd: norm used for normalization
  bool one_scale = false;          // qsgd, sign: one scale per chunk instead of per tile
  std::uint32_t rank = 2;          // low-rank: approximation rank in [1, 4]
  bool unbiased = false;           // random-k, qsgd, terngrad: unbiased instead of contractive
};

// Returns the first position >= `from` at which a vector can be split, or layout.size() if there is none.
// Encoding the slices (Layout::slice) with the same seed gives the same values as encoding the whole vector.
// Codecs that select elements or compute scales across a whole tensor cannot be split.
std::size_t next_split_point(const CompressionOptions& options, const Layout& layout, std::size_t from);

struct Kernels;

// Creates a host codec. `kernels` selects the implementation (default: best_kernels()); it must outlive the
// codec and does not affect the results. Errors: invalid_argument for invalid options.
Result<std::unique_ptr<Compressor>> make_compressor(const CompressionOptions& options,
                                                    const Kernels* kernels = nullptr);

}  // namespace gossamer
