#include "gossip/update/host_values.h"

#include <cstring>
#include <utility>

#include "kernels/codes.h"

namespace gossamer {

HostValues HostValues::of(std::vector<float> values) {
  const auto shared = std::make_shared<const std::vector<float>>(std::move(values));
  return {*shared, shared};
}

void append_bf16(std::span<const float> values, std::string& to) {
  const std::size_t start = to.size();
  to.resize(start + values.size() * kBf16Bytes);
  for (std::size_t i = 0; i < values.size(); ++i) {
    const auto code = static_cast<std::uint16_t>(to_bf16(values[i]));
    std::memcpy(&to[start + i * kBf16Bytes], &code, kBf16Bytes);
  }
}

void take_bf16(std::string_view& from, std::span<float> values) {
  for (float& value : values) {
    std::uint16_t code = 0;
    std::memcpy(&code, from.data(), kBf16Bytes);
    from.remove_prefix(kBf16Bytes);
    value = finite_or_zero(float_of(std::uint32_t{code} << 16));
  }
}

}  // namespace gossamer
