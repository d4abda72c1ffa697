#include "kernels/gradient_sketch.h"

#include <algorithm>
#include <array>

#include "kernels/device/stream.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

using device::kGradientBuckets;

const float* gradient_signs() {
  static const auto signs = [] {
    std::array<float, 4 * kGradientBuckets> all{};
    for (unsigned i = 0; i < all.size(); ++i) all[i] = device::gradient_sign(i);
    return all;
  }();
  return signs.data();
}

// Returns `count` elements from `at` on: in place if they are fp32, and otherwise in `buffer`.
const float* floats_of(const device::GradientPart& part, std::size_t at, std::size_t count, float* buffer) {
  const auto type = static_cast<FloatType>(part.type);
  if (type == FloatType::fp32) return static_cast<const float*>(part.data) + at;
  const auto* const codes = static_cast<const std::uint16_t*>(part.data) + at;
  best_kernels().load_16bit({.bf16 = type == FloatType::bf16, .from = codes, .to = buffer}, 0, count);
  return buffer;
}

void sketch_on_host(std::span<const device::GradientPart> parts, std::uint32_t seed, std::span<float> sums) {
  alignas(64) float buffer[kGradientBuckets];
  alignas(64) float shifted[2 * kGradientBuckets] = {};  // the second half wraps around
  const float* const signs = gradient_signs();
  const Kernels& kernels = best_kernels();
  double squares = 0;
  for (const device::GradientPart& part : parts)
    for (std::size_t done = 0; done < part.count;) {
      const std::size_t position = part.offset + done, column = position % kGradientBuckets;
      const std::size_t count = std::min<std::size_t>(kGradientBuckets - column, part.count - done);
      const auto row = device::GradientRow::at(position / kGradientBuckets, seed);
      squares += kernels.sketch_row(floats_of(part, done, count, buffer), signs + row.first_sign + column,
                                    shifted + row.shift + column, count);
      done += count;
    }
  std::ranges::fill(sums, 0.0f);
  sums[0] = static_cast<float>(squares);
  for (std::size_t i = 0; i < kGradientBuckets; ++i) sums[1 + i] = shifted[i] + shifted[i + kGradientBuckets];
}

}  // namespace

void sketch_gradient(Stream& stream, std::span<const device::GradientPart> parts, std::uint64_t size,
                     std::uint32_t seed, std::span<float> sums) {
  GOSSAMER_CHECK(!sums.empty() && sums.size() % kGradientSketchWidth == 0, "expected whole rows of sums");
  if (stream.kind() == MemoryKind::host) return sketch_on_host(parts, seed, sums);
  const std::uint64_t partials = sums.size() / kGradientSketchWidth;
  const std::uint64_t rows = device::ceil_div(size, partials * kGradientBuckets);
  static_cast<DeviceStream&>(stream).launch(
      device::SketchGradient{parts.data(), parts.size(), rows, partials, seed, sums.data()});
}

}  // namespace gossamer
