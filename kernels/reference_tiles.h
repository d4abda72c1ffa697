// Format and element-wise arithmetic of packed references (kernels/edge_reference.h), shared by all
// implementations.
//
//   reference = one int16 code per element, one exponent byte per tile, zeros up to a multiple of 16 bytes
//
// The tiles are those of the `sign` codec. An element is its code times the scale of its tile, whose float32
// exponent field is that byte. Scales are at least 2^-126, so no element is subnormal, and peers agree even
// if some of them flush subnormals to zero.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/codes.h"

namespace gossamer {

inline constexpr std::int32_t kReferenceCodeMax = 32767;

// Returns the exponent of the smallest scale for which a finite magnitude is at most kReferenceCodeMax steps.
// Scales end at 2^113, because the largest floats would otherwise round to infinity. They saturate instead.
GOSSAMER_HD inline std::uint32_t reference_exponent(std::uint32_t max_bits) {
  const std::uint32_t exponent = (max_bits + 0x1ffu) >> 23;
  return (exponent < 15u ? 15u : exponent > 254u ? 254u : exponent) - 14u;
}
GOSSAMER_HD inline float reference_scale(std::uint32_t exponent) { return float_of(exponent << 23); }
// Returns 1 / reference_scale(exponent).
GOSSAMER_HD inline float reference_factor(std::uint32_t exponent) { return reference_scale(254u - exponent); }

GOSSAMER_HD inline std::int16_t to_reference(float x, std::uint32_t exponent) {
  const std::int32_t code = to_nearest(x * reference_factor(exponent));
  return static_cast<std::int16_t>(code > kReferenceCodeMax    ? kReferenceCodeMax
                                   : code < -kReferenceCodeMax ? -kReferenceCodeMax
                                                               : code);
}
GOSSAMER_HD inline float from_reference(std::int32_t code, std::uint32_t exponent) {
  return static_cast<float>(code) * reference_scale(exponent);
}

// The scale that both payloads of a bf16 tile are given before they are mixed; see mix_signs().
GOSSAMER_HD inline float common_scale(float q_scale, float p_scale) {
  return 0.5f * q_scale + 0.5f * p_scale;
}

// Returns the sum of (weight (p - q))^2 over `count` elements, where p and q have fixed magnitudes and differ
// in sign for `opposite` of the elements.
GOSSAMER_HD inline double sign_mix_squares(float weight, float p_scale, float q_scale, unsigned count,
                                           unsigned opposite) {
  const double near = count > opposite ? weight * (p_scale - q_scale) : 0.0f;
  const double far = opposite > 0 ? weight * (p_scale + q_scale) : 0.0f;
  return near * near * (count - opposite) + far * far * opposite;
}

// The part of a packed reference that begins at some tile. Only functions that update a reference write it.
struct ReferenceTiles {
  std::int16_t* codes = nullptr;
  std::uint8_t* exponents = nullptr;

  GOSSAMER_HD ReferenceTiles advanced(std::uint64_t elements, std::uint64_t tiles) const {
    return {codes + elements, exponents + tiles};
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
  std::size_t count = 0;  // elements; a multiple of 256 unless the range ends the chunk
};

}  // namespace gossamer
