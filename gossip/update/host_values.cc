#include "gossip/update/host_values.h"

#include <cstring>
#include <utility>

#include "kernels/codes.h"

namespace gossamer {
namespace {

// Like finite_or_zero(), but a loop over it can be vectorized.
float finite_value_of(std::uint32_t bits) {
  const std::uint32_t keep = -static_cast<std::uint32_t>((bits & kInfinityBits) != kInfinityBits);
  return float_of(bits & keep);
}

float load_bf16(const char* bytes, std::size_t index) {
  std::uint16_t code = 0;
  std::memcpy(&code, bytes + index * kBf16Bytes, kBf16Bytes);
  return finite_value_of(std::uint32_t{code} << 16);
}

void store_bf16(float value, char* bytes, std::size_t index) {
  const auto code = static_cast<std::uint16_t>(to_bf16(value));
  std::memcpy(bytes + index * kBf16Bytes, &code, kBf16Bytes);
}

}  // namespace

HostValues HostValues::of(std::vector<float> values) {
  const auto shared = std::make_shared<const std::vector<float>>(std::move(values));
  return {*shared, shared};
}

void append_bf16(std::span<const float> values, std::string& to) {
  const std::size_t start = to.size();
  to.resize(start + values.size() * kBf16Bytes);
  char* const bytes = to.data() + start;
  for (std::size_t i = 0; i < values.size(); ++i) store_bf16(values[i], bytes, i);
}

void take_bf16(std::string_view& from, std::span<float> values) {
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = load_bf16(from.data(), i);
  from.remove_prefix(values.size() * kBf16Bytes);
}

void add_bf16(std::string_view terms, std::string& sums) {
  char* const bytes = sums.data();
  for (std::size_t i = 0; i < terms.size() / kBf16Bytes; ++i)
    store_bf16(finite_value_of(float_bits(load_bf16(bytes, i) + load_bf16(terms.data(), i))), bytes, i);
}

}  // namespace gossamer
