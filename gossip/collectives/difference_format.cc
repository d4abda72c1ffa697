#include "gossip/collectives/difference_format.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>

#include "base/check.h"

namespace gossamer {
namespace {

constexpr float kLargestDifferenceCode = 125;
constexpr std::int8_t kZeroWeightCode = -128;  // keeps a pruned model sparse
constexpr std::int8_t kUnchangedWeightCode = -127;
constexpr std::int8_t kNonFiniteWeightCode = 127;

// Uniform in [-0.5, 0.5). This is the 32-bit finalizer of MurmurHash3.
float dither_of_difference(std::uint64_t number) {
  auto bits = static_cast<std::uint32_t>(number);
  bits = (bits ^ bits >> 16) * 0x85ebca6b;
  bits = (bits ^ bits >> 13) * 0xc2b2ae35;
  return static_cast<float>((bits ^ bits >> 16) >> 8) * 0x1p-24f - 0.5f;
}

float scale_of_differences(std::span<const float> values, std::span<const float> base) {
  float largest = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    const float magnitude = std::abs(values[i] - base[i]);
    if (values[i] != 0 && std::isfinite(magnitude)) largest = std::max(largest, magnitude);
  }
  return largest / kLargestDifferenceCode;
}

std::int8_t code_of_difference(float value, float base, float scale, float dither) {
  if (value == 0) return kZeroWeightCode;
  const float difference = value - base;
  if (!std::isfinite(difference)) return kNonFiniteWeightCode;
  if (difference == 0 || scale == 0) return kUnchangedWeightCode;
  // A subnormal scale may have been rounded far down.
  const float steps =
      std::clamp(difference / scale, -kLargestDifferenceCode, kLargestDifferenceCode) + dither;
  return static_cast<std::int8_t>(steps + std::copysign(0.5f, steps));
}

float value_of_difference(std::int8_t code, float base, float scale, float dither) {
  if (code == kZeroWeightCode) return 0;
  if (code == kNonFiniteWeightCode) return std::numeric_limits<float>::quiet_NaN();
  if (code == kUnchangedWeightCode) return base;
  return base + (static_cast<float>(code) - dither) * scale;
}

}  // namespace

void encode_differences(std::span<const float> values, std::span<const float> base, std::uint64_t noise,
                        std::span<std::byte> payload) {
  GOSSAMER_CHECK(base.size() == values.size() && payload.size() == difference_payload_size(values.size()),
                 "the sizes of the differences must match");
  std::byte* next = payload.data();
  for (std::size_t begin = 0; begin < values.size(); begin += kDifferenceBlock) {
    const std::size_t count = std::min(kDifferenceBlock, values.size() - begin);
    const float scale = scale_of_differences(values.subspan(begin, count), base.subspan(begin, count));
    std::memcpy(next, &scale, sizeof scale);
    next += sizeof scale;
    for (std::size_t i = begin; i < begin + count; ++i)
      *next++ = static_cast<std::byte>(
          code_of_difference(values[i], base[i], scale, dither_of_difference(noise + i)));
  }
}

void decode_differences(std::span<const std::byte> payload, std::span<const float> base, std::uint64_t noise,
                        std::span<float> values) {
  GOSSAMER_CHECK(base.size() == values.size() && payload.size() == difference_payload_size(values.size()),
                 "the sizes of the differences must match");
  const std::byte* next = payload.data();
  for (std::size_t begin = 0; begin < values.size(); begin += kDifferenceBlock) {
    const std::size_t count = std::min(kDifferenceBlock, values.size() - begin);
    float scale = 0;
    std::memcpy(&scale, next, sizeof scale);
    next += sizeof scale;
    for (std::size_t i = begin; i < begin + count; ++i)
      values[i] = value_of_difference(static_cast<std::int8_t>(*next++), base[i], scale,
                                      dither_of_difference(noise + i));
  }
}

}  // namespace gossamer
