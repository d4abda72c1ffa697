// The numbers that the update rule measures, in host memory and in messages.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace gossamer {

// Numbers in host memory, to which a GPU may still be copying.
struct HostValues {
  std::span<const float> span = {};
  std::shared_ptr<const void> owner = {};  // keeps that memory alive

  static HostValues of(std::vector<float> values);
};

inline float finite_or_zero(float value) { return std::isfinite(value) ? value : 0; }

// They travel as bfloat16, which has the range of any gradient.
inline constexpr std::size_t kBf16Bytes = sizeof(std::uint16_t);

void append_bf16(std::span<const float> values, std::string& to);
// Fills `values` from the start of `from`, and removes those bytes. Values that are not finite become zeros.
// REQUIRES: there are enough bytes.
void take_bf16(std::string_view& from, std::span<float> values);
// Adds encoded values to as many others, with the results of decoding, adding and encoding them.
void add_bf16(std::string_view terms, std::string& sums);

}  // namespace gossamer
