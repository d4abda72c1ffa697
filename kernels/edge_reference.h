// Kernels of one-bit gossip, in which two peers exchange the signs of their distances from a shared vector.
//
// That vector is the reference of their edge. Both ends hold bitwise the same values, packed into 16-bit
// block floating point (kernels/reference_tiles.h). Packing an unpacked reference reproduces its values.
//
// A sign stands for the scale of its tile times the gain of its element. As in adaptive delta modulation
// (Jayant 1970), gains are not sent: both ends derive them from the past signs, and keep them in the
// reference. The few weights on which peers with different data keep disagreeing thus mix in larger steps.
//
// All spans are in the stream's memory, and the results are bitwise identical for any CPU, GPU and thread
// count. On a device, each call is one launch and is deferred (kernels/compressor.h): only a wrong size is
// reported at once, and the arguments, including the layout, must outlive the stream's work. Outputs are
// unspecified after an error.
//
// REQUIRES: vectors have layout.size() elements. References are aligned to 2 bytes and have
// reference_size(layout) bytes, except in unpack_reference().
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "base/vector_view.h"
#include "kernels/reference_tiles.h"

namespace gossamer {

// Returns the size in bytes of a packed reference, which is a multiple of 16.
std::size_t reference_size(const Layout& layout);

// Rounds x to a reference whose gains are 1, and writes all bytes of `packed`.
// Errors: diverged if x is not finite.
Result<> pack_reference(Stream& stream, const Layout& layout, std::span<const float> x,
                        std::span<std::byte> packed);

// Likewise for the elements of `layout` that `slice` covers, which must be whole tiles. Waits for a device.
// Throws std::bad_alloc.
Result<> pack_reference_slice(Stream& stream, const Layout& layout, const Layout& slice,
                              std::span<const float> x, std::span<std::byte> packed);

// Reads a reference, which may be untrusted. Never writes a value that is not finite.
// Errors: corrupt if `packed` has the wrong size or encodes such a value.
Result<> unpack_reference(Stream& stream, const Layout& layout, std::span<const std::byte> packed,
                          std::span<float> x);

// Writes the signs of x - reference in one pass, and returns the size of the payload. Its format is that of
// the `sign` codec with bf16 scales. Errors: diverged if the difference is not finite or too large for that
// codec. REQUIRES: `payload` has at least the capacity() of that codec.
Result<std::size_t> encode_signs(Stream& stream, const Layout& layout, std::span<const float> x,
                                 std::span<const std::byte> reference, std::span<std::byte> payload);

// Operands of mix_signs().
struct SignMix {
  std::span<const std::byte> own, theirs;  // untrusted payloads of encode_signs(), which decode to q and p
  float weight = 0;
  std::span<std::byte> reference;
  std::span<const float> x, origin;  // an empty `origin` counts as zeros
  std::span<float> out;              // may be x
  double* squared_norm = nullptr;    // optional; on a device, its last bits depend on the order of warps
};

// Completes an exchange in one pass:
//
//   reference = pack(reference + 0.5 (q + p))
//   d = (weight share) (p - q), where share is 1 less a quarter for each end that has reversed its sign
//   out = (x - origin) + d
//   *squared_norm += |d|^2, before d is rounded
//
// The first line and the update of the gains are symmetric in q and p, so both ends keep the same values.
//
// q and p both get the mean of their scales, so d is zero wherever their signs agree. Otherwise one differing
// weight would move its whole tile, including pruned and frozen weights. In bf16, stochastic rounding would
// turn that into further differences, and the models would drift for ever, even without updates.
//
// Errors: corrupt or version if a payload is invalid; diverged if d or the reference overflows.
Result<> mix_signs(Stream& stream, const Layout& layout, const SignMix& mix);

// Returns the share of the signs that differ between two untrusted payloads of encode_signs(), with each tile
// weighted by the square of its common scale, or 0 if all scales are 0. The order of the payloads does not
// matter, and the result is meaningless if mix_signs() rejects them. Waits for a device.
// Errors: corrupt if a payload has the wrong size; those of the stream.
Result<double> sign_disagreement(Stream& stream, const Layout& layout, std::span<const std::byte> own,
                                 std::span<const std::byte> theirs);

// A round of several hops that stores no model between them. Each pass repeats the exchanges so far, one tile
// at a time, and only the last pass writes the references. The results are bitwise those of mix_signs(). If a
// hop has several exchanges, their corrections are first added up. A device also takes one upload per pass.
struct SignRound {
  VectorView snapshot;                           // each tensor lies within one fp32 or bf16 segment
  std::span<const HeldExchange> exchanges = {};  // in host memory, sorted by hop; may repeat a reference
  std::uint32_t hop = 0;                         // the current one
  // Set if `snapshot` is the model itself. The value is the counter of its stochastic rounding, as in
  // write_view().
  std::optional<std::uint64_t> in_place = {};
};

// Returns the size in bytes of the payloads of encode_signs().
std::size_t signs_size(const Layout& layout);

// Errors: corrupt unless an untrusted payload has the size of those of encode_signs().
Result<> check_signs_size(const Layout& layout, std::span<const std::byte> payload);

// Validates and copies an untrusted payload. Errors: corrupt or version. REQUIRES: `copy` is large enough.
Result<> hold_signs(Stream& stream, const Layout& layout, std::span<const std::byte> payload,
                    std::span<std::byte> copy);

// Like encode_signs(), for the model and the reference that the exchanges lead to.
// REQUIRES: they belong to earlier hops, and have valid payloads.
Result<std::size_t> encode_hop(Stream& stream, const Layout& layout, const SignRound& round,
                               std::span<const std::byte> reference, std::span<std::byte> payload);

// Updates the references, and replaces the snapshot with the correction of the round, rounded to nearest
// even, or in place with the mixed model. Adds the squared norm of each hop's correction to *squared_norm,
// unless that is null. Fails like mix_signs().
// REQUIRES: the payloads of earlier hops are valid, and those of this hop have the right size.
Result<> finish_round(Stream& stream, const Layout& layout, const SignRound& round, double* squared_norm);

}  // namespace gossamer
