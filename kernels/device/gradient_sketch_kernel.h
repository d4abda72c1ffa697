// The device kernel of kernels/gradient_sketch.h, and the random choices that it shares with the host.
#pragma once

#include <cstdint>

#include "kernels/device/convert_kernels.h"

namespace gossamer::device {

inline constexpr unsigned kGradientBuckets = 512;

// Consecutive elements of a gradient. All fields have 64 bits, so that a table is a matrix of integers.
struct GradientPart {
  const void* data;
  std::uint64_t offset;  // of the first element in the vector
  std::uint64_t count;
  std::uint64_t type;  // a FloatType
};

GOSSAMER_HD inline std::uint32_t scramble(std::uint32_t x) {
  for (int pass = 0; pass < 3; ++pass) x = (x ^ x >> 15) * 0x9e3779b1u;
  return x ^ x >> 15;
}

// A fixed random sequence of 2 * kGradientBuckets signs, followed by their opposites.
GOSSAMER_HD inline float gradient_sign(unsigned index) {
  constexpr unsigned kHalf = 2 * kGradientBuckets;
  return scramble(index % kHalf + 1) >> 31 == index / kHalf ? 1.0f : -1.0f;
}

// The vector consists of rows of kGradientBuckets elements. Column c of a row is multiplied by
// gradient_sign(first_sign + c), and added to the bucket (shift + c) % kGradientBuckets.
struct GradientRow {
  unsigned shift, first_sign;

  GOSSAMER_HD static GradientRow at(std::uint64_t row, std::uint32_t seed) {
    const std::uint32_t bits = scramble(static_cast<std::uint32_t>(row) + scramble(seed + 1));
    return {bits % kGradientBuckets, (bits >> 16) % kGradientBuckets + (bits >> 31) * 2 * kGradientBuckets};
  }
};

// Warp i covers `rows` rows of the vector, and writes their squared norm and buckets to row i of `sums`.
struct SketchGradient {
  const GradientPart* parts = nullptr;
  std::uint64_t count = 0;  // of the parts
  std::uint64_t rows = 0;
  std::uint64_t partials = 0;
  std::uint32_t seed = 0;
  float* sums = nullptr;

  static constexpr unsigned kPerLane = kGradientBuckets / kLanes;

  GOSSAMER_HD std::uint64_t warps() const { return partials; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * rows * kGradientBuckets, end = begin + rows * kGradientBuckets;
    float* const out = sums + index * (1 + kGradientBuckets);
    const float total = warp.sum([&](unsigned lane) {
      float buckets[kPerLane] = {};
      float squares = 0;
      for (std::uint64_t i = first_part_after(begin); i < count && parts[i].offset < end; ++i)
        squares += add(parts[i], begin, end, lane, buckets);
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kPerLane; ++k) out[1 + k * kLanes + lane] = buckets[k];
      return squares;
    });
    warp.once([&] { out[0] = total; });
  }

 private:
  // Returns the index of the first part that ends after `position`.
  GOSSAMER_HD std::uint64_t first_part_after(std::uint64_t position) const {
    std::uint64_t index = 0;
    for (std::uint64_t above = count; index < above;) {
      const std::uint64_t middle = (index + above) / 2;
      if (parts[middle].offset + parts[middle].count <= position)
        index = middle + 1;
      else
        above = middle;
    }
    return index;
  }

  // Adds the lane's elements of a part within [begin, end) to its buckets. Returns the sum of their squares.
  GOSSAMER_HD float add(const GradientPart part, std::uint64_t begin, std::uint64_t end, unsigned lane,
                        float (&buckets)[kPerLane]) const {
    const std::uint64_t first = begin < part.offset ? part.offset : begin;
    const std::uint64_t last = smaller(end, part.offset + part.count);
    float squares = 0;
    for (std::uint64_t row = first / kGradientBuckets; row * kGradientBuckets < last; ++row) {
      const GradientRow choice = GradientRow::at(row, seed);
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kPerLane; ++k) {
        const unsigned column = (k * kLanes + lane - choice.shift) % kGradientBuckets;
        const std::uint64_t i =
            row * kGradientBuckets + column - part.offset;  // wraps around before the part
        if (i >= part.count) continue;
        const float x = load_as_float(part.data, static_cast<FloatType>(part.type), i);
        buckets[k] += x * gradient_sign(choice.first_sign + column);
        squares += x * x;
      }
    }
    return squares;
  }
};

}  // namespace gossamer::device
