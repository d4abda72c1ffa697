// The payloads in which an average sends weights as 8-bit differences from a base that all members have.
//
// The error of a weight is at most 1/250 of the largest difference in its block. It therefore shrinks with
// what was learnt since the base, whereas that of a 16-bit weight would not. Weights that equal the base, and
// weights that are zero, stay exactly so. A weight that is not finite becomes NaN.
//
// Rounding uses subtractive dither: the sender adds pseudo-random noise, which the receiver subtracts again.
// That is as accurate as rounding to nearest, but has no bias, so small steps next to large ones survive on
// average.
//
// Each block is a float32 scale, followed by one signed byte per element. All spans are in host memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace gossamer {

inline constexpr std::size_t kDifferenceBlock = 128;  // elements; the last block may have fewer

// The bytes of a payload with `count` elements.
constexpr std::size_t difference_payload_size(std::size_t count) {
  return count + sizeof(float) * ((count + kDifferenceBlock - 1) / kDifferenceBlock);
}

// Element i gets noise number `noise` + i, so both sides must pass the same value.
// REQUIRES: `values` and `base` have the same size, and `payload` has the matching one.
void encode_differences(std::span<const float> values, std::span<const float> base, std::uint64_t noise,
                        std::span<std::byte> payload);
void decode_differences(std::span<const std::byte> payload, std::span<const float> base, std::uint64_t noise,
                        std::span<float> values);

}  // namespace gossamer
