// Kernels for vectors that are stored as bf16 or IEEE fp16. Unlike the codecs, they preserve NaN and
// infinity.
#pragma once

#include <cstdint>

#include "kernels/codes.h"
#include "kernels/device/vector_kernels.h"

namespace gossamer::device {

GOSSAMER_HD inline float decode_16bit(bool bf16, std::uint32_t code) {
  if (bf16) return float_of(code << 16);
  if ((code & 0x7c00u) != 0x7c00u) return from_half(code);
  return float_of((code & 0x8000u) << 16 | kInfinityBits | (code & 0x3ffu) << 13);
}

struct Load16Bit {
  bool bf16 = true;
  const std::uint16_t* from = nullptr;
  float* to = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const { to[i] = decode_16bit(bf16, from[i]); }
};

// Rounds to nearest even, or stochastically with random bits that depend only on `counter` + i.
struct Store16Bit {
  bool bf16 = true;
  bool stochastic = false;
  std::uint32_t counter = 0;
  const float* from = nullptr;
  std::uint16_t* to = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    const std::uint32_t random = hash(counter + static_cast<std::uint32_t>(i)) >> 16;
    const std::uint32_t code = bf16 ? round_bf16(from[i], random) : round_fp16(from[i], random);
    to[i] = static_cast<std::uint16_t>(magnitude_bits(from[i]) > kInfinityBits ? 0x7fffu : code);
  }

 private:
  // A multiply-xorshift hash. Philox would cost more than the conversion itself.
  GOSSAMER_HD static std::uint32_t hash(std::uint32_t x) {
    for (int pass = 0; pass < 3; ++pass) x = (x ^ x >> 15) * 0x9e3779b1u;
    return x;
  }

  GOSSAMER_HD std::uint32_t round_bf16(float x, std::uint32_t random) const {
    return stochastic ? (float_bits(x) + random) >> 16 : to_bf16(x);
  }

  GOSSAMER_HD std::uint32_t round_fp16(float x, std::uint32_t random) const {
    const std::uint32_t sign = (float_bits(x) >> 16) & 0x8000u, magnitude = magnitude_bits(x);
    if (magnitude >= float_bits(65520.0f)) return sign | 0x7c00u;
    if (!stochastic) return to_half(x);
    // Subnormal values are multiples of 2^-24, so they are rounded in fixed point.
    if (magnitude < float_bits(0x1p-14f))
      return sign | (static_cast<std::uint32_t>(float_of(magnitude) * 0x1p40f) + random) >> 16;
    return sign | (magnitude - (112u << 23) + (random >> 3)) >> 13;
  }
};

// Raises *max_bits to the fp32 bit pattern of the largest magnitude. NaN is larger than infinity.
struct MaxMagnitude {
  const float* values = nullptr;         // either this
  const std::uint16_t* codes = nullptr;  // or this is set
  bool bf16 = true;
  std::uint64_t count = 0;
  std::uint32_t* max_bits = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kSumChunk); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * kSumChunk, end = smaller(begin + kSumChunk, count);
    const std::uint32_t largest = warp.max([&](unsigned lane) {
      std::uint32_t lane_max = 0;
      GOSSAMER_UNROLL_BY(8)
      for (std::uint64_t i = begin + lane; i < end; i += kLanes)
        lane_max = larger(lane_max, magnitude_bits(values ? values[i] : decode_16bit(bf16, codes[i])));
      return lane_max;
    });
    warp.once([&] { Warp::atomic_max(max_bits, largest); });
  }
};

}  // namespace gossamer::device
