// Element-wise definition of each quantized format (Code). All implementations must match it bitwise.
//
// All arithmetic is float32 or integer, with one rounding per operation. Compile with -ffp-contract=off
// (nvcc: -fmad=false), because fused operations round differently. In a scaled format with a valid scale,
// every bit pattern decodes to a finite number, so decoders only need to validate the scales.
#pragma once

#include <bit>
#include <cstdint>

#include "kernels/host_device.h"
#include "kernels/tiles.h"

namespace gossamer {

GOSSAMER_HD inline std::uint32_t float_bits(float x) { return std::bit_cast<std::uint32_t>(x); }
GOSSAMER_HD inline float float_of(std::uint32_t bits) { return std::bit_cast<float>(bits); }
GOSSAMER_HD inline std::uint32_t magnitude_bits(float x) { return float_bits(x) & 0x7fffffffu; }

// Tiles whose measure (norm, mean or maximum) is below 2^-80 = 8.3e-25 are encoded as zeros. This keeps
// reciprocals within float32 range and avoids decoding to denormals, which a CPU may flush to zero.
inline constexpr float kMinScale = 0x1p-80f;
// Scaled formats reject elements of at least this magnitude, which keeps all decoded values finite.
inline constexpr float kTooLarge = 0x1p120f;
inline constexpr std::uint32_t kTooLargeBits = 0x7b800000u;
inline constexpr std::uint32_t kInfinityBits = 0x7f800000u;
// Smallest magnitude that rounds to infinity in bfloat16.
inline constexpr std::uint32_t kTooLargeBf16Bits = 0x7f7f8000u;

// Returns the bit pattern of the smallest magnitude that `code` cannot encode.
GOSSAMER_HD inline std::uint32_t rejected_bits(Code code) {
  return code == Code::f32 ? kInfinityBits : code == Code::bf16 ? kTooLargeBf16Bits : kTooLargeBits;
}

// Returns the largest valid scale. Encoders never exceed it, and scaling any code by it stays finite: decoded
// magnitudes are below 2^17 for fp16, at most 480 for e4m3 and at most 128 for integers.
GOSSAMER_HD inline float largest_scale(Code code) {
  return code == Code::f16 ? 0x1p110f : code == Code::e4m3 ? 0x1p112f : kTooLarge;
}

// Returns false for negative, NaN and oversized scales.
GOSSAMER_HD inline bool valid_scale(Code code, float scale) {
  return scale >= 0 && scale <= largest_scale(code);
}

// Returns 1 if x < 0 and 0 otherwise (including -0). Compares bit patterns so that the result does not depend
// on the denormals-are-zero mode.
GOSSAMER_HD inline std::uint32_t is_negative(float x) { return float_bits(x) > 0x80000000u ? 1 : 0; }

// Returns element i of the vector to encode. `memory` is unused for EncodeOf::plain.
GOSSAMER_HD inline float source_of(EncodeOf source, const float* x, const float* memory, std::uint64_t i) {
  return source == EncodeOf::plain        ? x[i]
         : source == EncodeOf::difference ? x[i] - memory[i]
                                          : x[i] + memory[i];
}

// Per-tile scaling, derived from the tile's measure: its maximum magnitude, norm or mean magnitude.

struct Scaling {
  float scale = 0;   // dequantization scale, stored in the payload
  float factor = 0;  // quantization multiplier: code = round(x * factor)
};

// Returns the Scaling::factor of a dithered format's level, which is a power of two.
GOSSAMER_HD inline float dither_factor(float level) {
  return float_of(((254u + 16u) << 23) - float_bits(level));
}

// Returns zeros if the measure is below kMinScale. For stochastic formats, the factor 1 - 2^-22 prevents the
// largest element from rounding up beyond level s.
GOSSAMER_HD inline Scaling scaling_of(const Quantizer& quantizer, float measure) {
  if (measure < kMinScale) return {0.0f, 0.0f};
  switch (quantizer.code) {
    case Code::f32:
    case Code::bf16: return {1.0f, 1.0f};
    case Code::f16: {  // 2^e and 2^-e, e = exponent - 14
      const std::uint32_t exponent = float_bits(measure) >> 23;
      return {float_of((exponent - 14u) << 23), float_of((254u + 14u - exponent) << 23)};
    }
    case Code::e4m3: return {measure / 448.0f, 448.0f / measure};
    case Code::nearest8: return {measure / 127.0f, 127.0f / measure};
    case Code::nearest4: return {measure / 7.0f, 7.0f / measure};
    case Code::stochastic8:
    case Code::stochastic4:
    case Code::stochastic2: {
      const float top = static_cast<float>(quantizer.levels) * (65536.0f * (1.0f - 0x1p-22f));
      return {measure / quantizer.divisor, top / measure};
    }
    case Code::dither8:
    case Code::dither16: {
      // The smallest power of two that is at least measure / 127. Similar values thus share a grid.
      const std::uint32_t exponent = ((float_bits(measure) + 0x1ffffu) >> 23) - 6u;
      return {float_of(exponent << 23), dither_factor(float_of(exponent << 23))};
    }
    case Code::sign: return {measure, 1.0f};
    case Code::natural:  // the next power of two above the measure
      return {float_of((((float_bits(measure) >> 23) + 1u) << 23)), 1.0f};
  }
  return {};
}

// ---- Split tiles of the dithered formats.
//
// With one level per tile, an outlier would bury the other weights in rounding noise. A split tile has four
// levels instead. The low 2 bits of a code select one, and the others count -31 to 31 such levels. The
// exponent of the scale is that of level 0. Its mantissa, which is otherwise zero, has three 7-bit fields
// that say how many times levels 1 to 3 are halved from it.

GOSSAMER_HD inline bool is_split(float scale) { return (float_bits(scale) & 0x7fffffu) != 0; }

GOSSAMER_HD inline float split_level(float scale, std::uint32_t index) {
  const std::uint32_t exponent = float_bits(scale) >> 23,
                      halvings = float_bits(scale) << 7 >> 7 * index & 127u;
  return float_of(exponent > halvings ? (exponent - halvings) << 23 : 0u);
}

// Returns the bit pattern of the largest magnitude that a level can represent.
GOSSAMER_HD inline std::uint32_t split_range(float level) { return float_bits(31.0f * level); }

// Returns the scaling of a tile, which is split if it has more nonzero elements below 4 plain levels than
// from 4 to 16. Weights of one scale have about a third as many. The callbacks take bit patterns of
// magnitudes: balance(a, b, c) counts the elements in [a, b) minus those in [b, c), and largest(limit)
// returns the largest up to `limit`, or 0.
//
// Each level fits the largest element that is within 1/8 of the previous level's range. Elements of the first
// three levels thus span at least 31/8 levels, and the largest elements never suffer from the smallest.
template <class Balance, class Largest>
GOSSAMER_HD Scaling dithered_scaling(std::uint32_t max_bits, const Balance& balance, const Largest& largest) {
  const Scaling plain = scaling_of({.code = Code::dither8}, float_of(max_bits));
  const std::uint32_t least = float_bits(kMinScale), middle = float_bits(4 * plain.scale);
  if (middle <= least || balance(least, middle, float_bits(16 * plain.scale)) <= 0) return plain;

  // The exponent of the smallest power of two that is at least 1/31 of a magnitude.
  const auto exponent_for = [least](std::uint32_t bits) {
    return (((bits > least ? bits : least) + 0x7ffffu) >> 23) - 4u;
  };
  const std::uint32_t top = exponent_for(max_bits);
  std::uint32_t scale = top << 23;
  for (std::uint32_t previous = 0; previous < 3; ++previous) {
    const std::uint32_t limit = split_range(split_level(float_of(scale), previous) * 0.125f);
    const std::uint32_t halvings = top - exponent_for(largest(limit));
    scale |= (halvings < 127u ? halvings : 127u) << 7 * previous;
  }
  return {float_of(scale), 0.0f};
}

// ---- Conversions between floats and codes. Magnitudes of `x` are below rejected_bits().

GOSSAMER_HD inline std::uint32_t to_bf16(float x) {
  const std::uint32_t bits = float_bits(x);
  return (bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16;
}

// Rounds to nearest even. REQUIRES: |v| < 65520.
GOSSAMER_HD inline std::uint32_t to_half(float v) {
#if defined(__CUDA_ARCH__)
  std::uint16_t half;
  asm("cvt.rn.f16.f32 %0, %1;" : "=h"(half) : "f"(v));
  return half;
#else
  const std::uint32_t magnitude = magnitude_bits(v);
  // Below 2^-14, fp16 values are multiples of 2^-24. That is the float32 spacing in [0.5, 1), so adding 0.5
  // performs the rounding.
  const std::uint32_t small = float_bits(float_of(magnitude) + 0.5f) - 0x3f000000u;
  const std::uint32_t normal = (magnitude - (112u << 23) + 0xfffu + ((magnitude >> 13) & 1u)) >> 13;
  return ((float_bits(v) >> 16) & 0x8000u) | (magnitude < 0x38800000u ? small : normal);
#endif
}

// Unlike in IEEE fp16, exponent 31 decodes to finite values below 2^17 instead of infinity or NaN.
GOSSAMER_HD inline float from_half(std::uint32_t h) {
  const std::uint32_t magnitude = (h & 0x7fffu) << 13;
#if defined(__CUDA_ARCH__)
  return float_of(magnitude | (h & 0x8000u) << 16) * 0x1p112f;  // GPUs multiply denormals at full speed
#else
  const float small = float_of(magnitude + (113u << 23)) - 0x1p-14f;
  const float normal = float_of(magnitude + (112u << 23));
  return float_of(float_bits(magnitude < (1u << 23) ? small : normal) | (h & 0x8000u) << 16);
#endif
}

// Rounds to nearest even and saturates at 448.
GOSSAMER_HD inline std::uint32_t to_e4m3(float v) {
  const std::uint32_t bits = magnitude_bits(v);
  const std::uint32_t magnitude = bits < 0x43e00000u ? bits : 0x43e00000u;
  // Below 2^-6, e4m3 values are multiples of 2^-9. That is the float32 spacing in [2^14, 2^15), so adding
  // 2^14 performs the rounding.
  const std::uint32_t small = float_bits(float_of(magnitude) + 16384.0f) - 0x46800000u;
  const std::uint32_t normal = (magnitude - (120u << 23) + 0x7ffffu + ((magnitude >> 20) & 1u)) >> 20;
  return ((float_bits(v) >> 24) & 0x80u) | (magnitude < 0x3c800000u ? small : normal);
}

// Code 0x7f decodes to 480 instead of NaN.
GOSSAMER_HD inline float from_e4m3(std::uint32_t code) {
  const std::uint32_t magnitude = (code & 0x7fu) << 20;
  const float small = float_of(magnitude + (121u << 23)) - 0x1p-6f;
  const float normal = float_of(magnitude + (120u << 23));
  return float_of(float_bits(magnitude < (1u << 23) ? small : normal) | (code & 0x80u) << 24);
}

// Rounds to nearest even. REQUIRES: |v| < 2^22.
GOSSAMER_HD inline std::int32_t to_nearest(float v) {
  // The float32 spacing in [2^23, 2^24) is 1, so the addition performs the rounding.
  return static_cast<std::int32_t>(float_bits(v + 0x1.8p23f)) - 0x4b400000;
}

// Fixed-point stochastic rounding, with v in units of 2^-16 levels. to_fixed() rounds v to an integer.
// to_stochastic() adds 16 random bits and discards the low 16 bits, so its expected value is v / 2^16.
// REQUIRES: |v| <= 127 * 2^16 < 2^23.
GOSSAMER_HD inline std::int32_t to_fixed(float v) {
  // to_nearest() requires |v| < 2^22, so round the magnitude and then restore the sign.
  const std::uint32_t magnitude = float_bits(float_of(magnitude_bits(v)) + 0x1p23f) - 0x4b000000u;
  const auto fixed = static_cast<std::int32_t>(magnitude);
  return float_bits(v) >> 31 != 0 ? -fixed : fixed;
}
GOSSAMER_HD inline std::int32_t to_stochastic(float v, std::uint32_t r16) {
  return (to_fixed(v) + static_cast<std::int32_t>(r16)) >> 16;
}

// Natural compression (Horvath et al. 2019). Adding random bits to the mantissa carries into the exponent
// with the required probability of rounding up. Code 0 is zero, code 1 + d is scale * 2^-d, and bit 7 is the
// sign. Values below scale * 2^-126 are flushed to zero.
GOSSAMER_HD inline std::uint32_t to_natural(float x, float scale, std::uint32_t r16) {
  const std::uint32_t exponent = (magnitude_bits(x) + (r16 << 7)) >> 23;
  const std::uint32_t below = (float_bits(scale) >> 23) - exponent;
  const bool zero = exponent == 0 || below > 126u;
  return zero ? 0 : ((float_bits(x) >> 24) & 0x80u) | (below + 1u);
}
GOSSAMER_HD inline float from_natural(std::uint32_t code, float scale) {
  const std::uint32_t below = ((code & 0x7fu) - 1u) << 23;
  const std::uint32_t bits = float_bits(scale);
  const bool zero = (code & 0x7fu) == 0 || bits < below + (1u << 23);
  return float_of((zero ? 0u : bits - below) | (code & 0x80u) << 24);
}

// `fraction` is the number of bits that the code has below one level: 0 or 8.
GOSSAMER_HD inline std::uint32_t to_dithered(float x, const Scaling& scaling, std::uint32_t r16,
                                             int fraction) {
  const auto rounded = [&](float factor) {
    return static_cast<std::uint32_t>((to_fixed(x * factor) + static_cast<std::int32_t>(r16 >> fraction)) >>
                                      (16 - fraction));
  };
  if (!is_split(scaling.scale)) return rounded(scaling.factor);
  std::uint32_t index = 0;
  for (std::uint32_t finer = 1; finer < 4; ++finer)
    index += magnitude_bits(x) <= split_range(split_level(scaling.scale, finer)) ? 1 : 0;
  return rounded(dither_factor(split_level(scaling.scale, index))) << 2 | index;
}
GOSSAMER_HD inline float from_dithered(std::int32_t code, float scale, float unit) {
  if (!is_split(scale)) return static_cast<float>(code) * unit * scale;
  return static_cast<float>(code >> 2) * unit * split_level(scale, static_cast<std::uint32_t>(code) & 3u);
}

// Encodes x into the low code_bits() bits. `r16` must hold 16 random bits if uses_rng(code).
GOSSAMER_HD inline std::uint32_t encode_element(Code code, float x, const Scaling& scaling,
                                                std::uint32_t r16) {
  switch (code) {
    case Code::f32: return float_bits(x);
    case Code::f16: return to_half(x * scaling.factor);
    case Code::bf16: return to_bf16(x);
    case Code::e4m3: return to_e4m3(x * scaling.factor);
    case Code::nearest8: return static_cast<std::uint32_t>(to_nearest(x * scaling.factor)) & 0xffu;
    case Code::nearest4: return static_cast<std::uint32_t>(to_nearest(x * scaling.factor)) & 0xfu;
    case Code::dither16: return to_dithered(x, scaling, r16, 8) & 0xffffu;
    case Code::dither8: return to_dithered(x, scaling, r16, 0) & 0xffu;
    case Code::stochastic8: return static_cast<std::uint32_t>(to_stochastic(x * scaling.factor, r16)) & 0xffu;
    case Code::stochastic4: return static_cast<std::uint32_t>(to_stochastic(x * scaling.factor, r16)) & 0xfu;
    case Code::stochastic2: return static_cast<std::uint32_t>(to_stochastic(x * scaling.factor, r16)) & 0x3u;
    case Code::sign: return scaling.scale == 0 ? 0u : is_negative(x);
    case Code::natural: return to_natural(x, scaling.scale, r16);
  }
  return 0;
}

// Decodes one zero-extended code.
GOSSAMER_HD inline float decode_element(Code format, std::uint32_t code, float scale) {
  switch (format) {
    case Code::f32: return float_of(code);
    case Code::f16: return from_half(code) * scale;
    case Code::bf16: return float_of(code << 16);
    case Code::e4m3: return from_e4m3(code) * scale;
    case Code::dither16: return from_dithered(static_cast<std::int32_t>(code << 16) >> 16, scale, 0x1p-8f);
    case Code::dither8: return from_dithered(static_cast<std::int32_t>(code << 24) >> 24, scale, 1.0f);
    case Code::nearest8:
    case Code::stochastic8: return static_cast<float>(static_cast<std::int32_t>(code << 24) >> 24) * scale;
    case Code::nearest4:
    case Code::stochastic4: return static_cast<float>(static_cast<std::int32_t>(code << 28) >> 28) * scale;
    case Code::stochastic2: return static_cast<float>(static_cast<std::int32_t>(code << 30) >> 30) * scale;
    case Code::sign: return float_of(float_bits(scale) ^ (code << 31));
    case Code::natural: return from_natural(code, scale);
  }
  return 0;
}

}  // namespace gossamer
