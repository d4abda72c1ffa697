// Turns a vector of floats into fewer bytes, and adds those bytes back onto a vector.
//
// A Compressor keeps no state between calls.  Mixers compensate for what compression loses.
//
// The capacity depends only on the layout; encode() returns the size used.  The same input and seed give the
// same bytes on every machine and device.  Decoders do not trust payloads: they check every length, index and
// scale against the layout, and write only inside the target.
//
// Scope: with `tensor` each tensor of the layout is compressed by itself (own scale, own k).  With `model`
// the whole vector is compressed as one; low-rank refuses this, because its matrices are the tensors.
//
// Immutable after construction and therefore thread safe.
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

// Sent with every payload.  Values are part of the wire format; never reuse one.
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
};

enum class Scope : std::uint8_t { tensor, model };

struct CodecTraits {
  bool seeded = false;    // uses the seed; otherwise deterministic
  bool unbiased = false;  // E Q(x) = x
  bool linear = false;    // payloads of the same seed can be added without decoding
};

// A payload and its weight in a sum.
struct WeightedPayload {
  std::span<const std::byte> encoded;
  float weight = 1;
};

// Where decode() writes.  What each target computes from the decoded payloads q_j is defined in
// kernels/tiles.h.
struct DecodeInto {
  DecodeTo target = DecodeTo::add;
  std::span<float> out = {};        // all targets but wide
  std::span<const float> local = {};  // difference, follow
  std::span<float> sum = {};        // follow
  std::span<double> wide = {};      // wide
  double wide_weight = 1;
};

// What encode_from() reads and updates.
struct EncodeInput {
  EncodeOf source = EncodeOf::plain;
  std::span<const float> x = {};
  std::span<float> memory = {};  // difference: the replica; feedback: the error
  std::span<float> seen = {};    // feedback: receives what receivers decode
};

class Compressor {
 public:
  virtual ~Compressor() = default;

  virtual std::string_view name() const = 0;
  virtual CodecId codec() const = 0;
  virtual CodecTraits traits() const = 0;

  // The most bytes that encoding can use for a vector of this layout.
  virtual std::size_t capacity(const Layout& layout) const = 0;

  // The d in E|x - Q(x)|^2 <= (1 - d) |x|^2 for every vector of this layout, 0 < d <= 1.  It is 0 if there is
  // no such bound, as for unbiased codecs whose variance exceeds |x|^2.
  virtual double contraction(const Layout& layout) const = 0;

  // encoded = Q(x); returns the bytes used.  `seed` is the only source of randomness.
  // Errors: diverged if x has a NaN, an infinity or a number too large for the codec; `encoded` is then
  // useless.  Of random-k only the elements that it sends are checked.
  // REQUIRES: x.size() == layout.size(), encoded.size() >= capacity(layout).
  Result<std::size_t> encode(Stream& stream, std::span<const float> x, const Layout& layout,
                             std::uint64_t seed, std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::plain, x}, layout, seed, encoded);
  }

  // Encodes d = x - replica and then does replica += decoded(d), in one pass.  The arithmetic is that of
  // add_decoded() with scale 1, so a receiver with the same replica gets the same bits.  After an error the
  // replica may be updated in part, but no element has become NaN or infinite.
  Result<std::size_t> encode_difference(Stream& stream, std::span<const float> x, std::span<float> replica,
                                        const Layout& layout, std::uint64_t seed,
                                        std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::difference, x, replica}, layout, seed, encoded);
  }

  // Error feedback: encodes v = x + error; then error = v - decoded(v), and seen = decoded(v).
  Result<std::size_t> encode_feedback(Stream& stream, std::span<const float> x, std::span<float> error,
                                      const Layout& layout, std::uint64_t seed, std::span<float> seen,
                                      std::span<std::byte> encoded) const {
    return encode_from(stream, {EncodeOf::feedback, x, error, seen}, layout, seed, encoded);
  }

  // The function behind these three.
  Result<std::size_t> encode_from(Stream& stream, const EncodeInput& input, const Layout& layout,
                                  std::uint64_t seed, std::span<std::byte> encoded) const;

  // Decodes payloads into the vectors of `into`, in one pass if the codec can.
  // Errors: corrupt if a payload is refused.  Targets add, follow and wide are then untouched; `out` of
  // assign and difference is useless.
  // REQUIRES: the vectors that the target uses have layout.size() elements, and the others none; follow and
  // wide take one payload.
  Result<> decode(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                  const DecodeInto& into) const;

  // target += scale * decoded(encoded).  Errors: corrupt, with target untouched.
  Result<> add_decoded(Stream& stream, std::span<const std::byte> encoded, const Layout& layout, float scale,
                       std::span<float> target) const {
    const WeightedPayload one{encoded, scale};
    return decode(stream, {&one, 1}, layout, {.target = DecodeTo::add, .out = target});
  }

 private:
  // The codec.  The arguments are checked, except for the size of `encoded`.
  virtual MemoryKind memory() const { return MemoryKind::host; }
  virtual Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                            std::uint64_t seed, std::span<std::byte> encoded) const = 0;
  virtual Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads,
                                   const Layout& layout, const DecodeInto& into) const = 0;
};

// What a run file says about compression.
struct CompressionOptions {
  CodecId codec = CodecId::none;
  Scope scope = Scope::tensor;
  double ratio = 0.01;                 // top-k, random-k: fraction of the elements that is kept, at least one
  double threshold = 1e-3;             // threshold: the smallest magnitude that is sent
  CodecId values = CodecId::none;      // top-k, threshold, random-k: codec of the kept values
  std::uint32_t levels = 7;            // qsgd: s, 1 .. 127; codes have 2 bits for 1, 4 up to 7, else 8
  Norm norm = Norm::max;               // qsgd: the norm that the levels divide
  bool one_scale = false;              // qsgd, sign: one scale per tensor or model, not per 256 elements
  std::uint32_t rank = 2;              // low-rank: columns of each factor, 1 .. 4
  std::uint32_t power_iterations = 1;  // low-rank: refinements, 0 .. 8; each reads the matrix twice
  bool unbiased = false;               // random-k, qsgd, terngrad: E Q(x) = x instead of a contraction
};

struct Kernels;

// `kernels` are the inner loops to use; null means best_kernels().  They must outlive the codec and do not
// affect the result.  Errors: invalid_argument with the key and the permitted range.
Result<std::unique_ptr<Compressor>> make_compressor(const CompressionOptions& options,
                                                    const Kernels* kernels = nullptr);

}  // namespace gossamer
