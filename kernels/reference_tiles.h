// Format and element-wise arithmetic of packed references (kernels/edge_reference.h), shared by all
// implementations.
//
//   reference = one int16 code per element, one ReferenceFormat per tile, zeros up to a multiple of 16 bytes
//
// The tiles are those of the `sign` codec. An element is its code times the scale of its tile. Scales are at
// least 2^-126, so no element is subnormal, and peers agree even if some of them flush subnormals to zero.
//
// While the payloads of a tile move it by many steps of that scale, the low bits of its codes would be noise.
// They then count as zeros, and hold each element's history instead, which thus needs no memory:
//
//   bits 0 to 2: the level of its gain;   bit 3: the last sign sent;   bit 4: the last sign received
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/codes.h"

namespace gossamer {

inline constexpr std::int32_t kReferenceCodeMax = 32767;
inline constexpr std::uint32_t kHistoryBits = 5, kTopLevel = 7, kOwnSignBit = 3, kTheirSignBit = 4;
// The scales of sign payloads are bf16.
inline constexpr std::size_t kSignScaleBytes = 2;

// Returns the exponent of the smallest scale for which a finite magnitude is at most kReferenceCodeMax steps.
// Scales end at 2^113, because the largest floats would otherwise round to infinity. They saturate instead.
GOSSAMER_HD inline std::uint32_t reference_exponent(std::uint32_t max_bits) {
  const std::uint32_t exponent = (max_bits + 0x1ffu) >> 23;
  return (exponent < 15u ? 15u : exponent > 254u ? 254u : exponent) - 14u;
}
GOSSAMER_HD inline float reference_scale(std::uint32_t exponent) { return float_of(exponent << 23); }
// Returns 1 / reference_scale(exponent).
GOSSAMER_HD inline float reference_factor(std::uint32_t exponent) { return reference_scale(254u - exponent); }

// How the codes of one tile are read.
struct ReferenceFormat {
  std::uint8_t exponent = 0;  // the float32 exponent field of the scale
  std::uint8_t has_history = 0;

  GOSSAMER_HD std::uint32_t history_bits() const { return has_history != 0 ? kHistoryBits : 0; }
  GOSSAMER_HD std::uint32_t history_mask() const { return (1u << history_bits()) - 1; }

  GOSSAMER_HD std::uint32_t history(std::int32_t code) const {
    return static_cast<std::uint32_t>(code) & history_mask();
  }
  GOSSAMER_HD float value(std::int32_t code) const {
    return static_cast<float>(code & ~static_cast<std::int32_t>(history_mask())) * reference_scale(exponent);
  }
  GOSSAMER_HD std::int16_t code(float x, std::uint32_t next) const {
    const std::int32_t limit = kReferenceCodeMax >> history_bits(),
                       steps = to_nearest(x * reference_factor(exponent + history_bits())),
                       clamped = steps > limit    ? limit
                                 : steps < -limit ? -limit
                                                  : steps;
    return static_cast<std::int16_t>(static_cast<std::uint32_t>(clamped) << history_bits() |
                                     (next & history_mask()));
  }

  // Returns how many ends have reversed their signs. Without a history, that is the neutral 1.
  GOSSAMER_HD std::uint32_t reversals(std::uint32_t last, std::uint32_t own_sign,
                                      std::uint32_t their_sign) const {
    if (has_history == 0) return 1;
    return ((last >> kOwnSignBit & 1u) ^ own_sign) + (last >> kTheirSignBit ^ their_sign);
  }
};
static_assert(sizeof(ReferenceFormat) == 2);

// Returns the format of a tile that has just been mixed with `sign_scale`, which is 0 for a new one. It keeps
// a history only if the coarser rounding does not undo a move of that size.
GOSSAMER_HD inline ReferenceFormat reference_format(std::uint32_t max_bits, float sign_scale) {
  const std::uint32_t exponent = reference_exponent(max_bits);
  return {static_cast<std::uint8_t>(exponent), sign_scale >= reference_scale(exponent + kHistoryBits - 1)};
}

// The level rises if both ends repeat their signs, and falls if both reverse them.
GOSSAMER_HD inline std::uint32_t next_history(std::uint32_t last, std::uint32_t reversals,
                                              std::uint32_t own_sign, std::uint32_t their_sign) {
  const std::uint32_t raised = (last & kTopLevel) + 1, level = raised > reversals ? raised - reversals : 0;
  return (level < kTopLevel ? level : kTopLevel) | own_sign << kOwnSignBit | their_sign << kTheirSignBit;
}

// Returns the share of a correction that is applied. Reversals indicate an oscillation, which full
// corrections would amplify: with momentum, the largest stable learning rate would fall by a quarter.
GOSSAMER_HD inline float share_of(std::uint32_t reversals) {
  return 1 - 0.25f * static_cast<float>(reversals);
}

// Returns 1, 1.5, 2, 3, 4, 6, 8 or 12. Sums of their squares over a tile are exact in any order, also with
// shares.
GOSSAMER_HD inline float gain_of(std::uint32_t history) {
  return float_of(float_bits(1.0f) + ((history & kTopLevel) << 22));
}

// Returns the bf16 scale of a tile with distances v and gains g, from the sums of g |v|, v^2 and g^2. The
// unit of v is reference_scale(exponent), which keeps the squares in range.
//
// The payload gets the norm of v, because the least-squares fit is shorter and mixes too slowly. Beyond twice
// that fit, the distances from the reference would grow, so the scale stays well below it.
GOSSAMER_HD inline std::uint16_t sign_scale_of(float products, float squares, float gain_squares,
                                               std::uint32_t exponent) {
  const float same_norm = std::sqrt(squares / gain_squares), limit = 1.5f * (products / gain_squares);
  const float scale = (same_norm < limit ? same_norm : limit) * reference_scale(exponent);
  return static_cast<std::uint16_t>(scale < kMinScale ? 0 : to_bf16(scale));
}

// The scale that both payloads of a tile are given before they are mixed; see mix_signs().
GOSSAMER_HD inline float common_scale(std::uint32_t q_scale, std::uint32_t p_scale) {
  return 0.5f * float_of(q_scale << 16) + 0.5f * float_of(p_scale << 16);
}

// Returns the sum of d^2 over a tile, from that of (share gain)^2 over the elements whose signs differ. It is
// infinite if d would overflow at the largest gain.
GOSSAMER_HD inline double sign_mix_squares(float weight, float scale, float gain_squares) {
  if (gain_squares == 0) return 0;
  if (magnitude_bits(weight * (2 * gain_of(kTopLevel) * scale)) >= kInfinityBits)
    return float_of(kInfinityBits);
  const double move = 2.0 * weight * scale;
  return move * move * gain_squares;
}

// The part of a packed reference that begins at some tile. Only functions that update a reference write it.
struct ReferenceTiles {
  std::int16_t* codes = nullptr;
  ReferenceFormat* formats = nullptr;

  GOSSAMER_HD ReferenceTiles advanced(std::uint64_t elements, std::uint64_t tiles) const {
    return {codes + elements, formats + tiles};
  }
  // REQUIRES: the tiles before `tile` are full.
  GOSSAMER_HD ReferenceTiles from_tile(std::uint64_t tile) const { return advanced(tile * kTile, tile); }
};

// The arguments of Kernels::mix_signs: consecutive tiles of one chunk. See SignMix for the operation.
struct MixSignTiles {
  CodedTiles own, theirs;  // with valid scales; their weights are unused
  float weight = 0;
  ReferenceTiles reference;
  const float* x = nullptr;
  const float* origin = nullptr;  // may be null
  float* out = nullptr;
  std::size_t count = 0;    // elements; a multiple of 256 unless the range ends the chunk
  bool only_moves = false;  // writes `out`, but neither updates the reference nor measures d
};

// An exchange whose correction is still held as its two payloads; see SignRound.
struct HeldExchange {
  const std::byte* own = nullptr;
  const std::byte* theirs = nullptr;
  std::byte* reference = nullptr;
  float weight = 0;
  std::uint32_t hop = 0;
};

}  // namespace gossamer
