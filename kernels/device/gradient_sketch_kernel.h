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

// Returns the index of the first of the sorted parts that ends after `position`.
GOSSAMER_HD inline std::uint64_t first_part_after(const GradientPart* parts, std::uint64_t count,
                                                  std::uint64_t position) {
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
    std::uint32_t signs = 0;  // bit j is that of gradient_sign(lane + 32 j)
    for (unsigned j = 0; j < 32; ++j) signs |= float_bits(gradient_sign(warp.lane() + kLanes * j)) >> 31 << j;
    Sums own;
    for (std::uint64_t i = first_part_after(parts, count, begin); i < count && parts[i].offset < end; ++i) {
      const GradientPart part = parts[i];
      const auto type = static_cast<FloatType>(part.type);
      with_types(type, type,
                 [&](FloatType known, FloatType) { add(warp, part, known, begin, end, signs, own); });
    }
    GOSSAMER_UNROLL
    for (unsigned k = 0; k < kPerLane; ++k) out[1 + k * kLanes + warp.lane()] = own.buckets[k];
    const float total = warp.sum([&](unsigned) { return own.squares; });
    warp.once([&] { out[0] = total; });
  }

 private:
  // Those of one lane, which has the buckets lane, lane + 32, ...
  struct Sums {
    float buckets[kPerLane] = {};
    float squares = 0;
  };

  // Adds the lane's elements of a part within [begin, end) to its sums.
  template <class Warp>
  GOSSAMER_HD void add(Warp& warp, const GradientPart& part, FloatType type, std::uint64_t begin,
                       std::uint64_t end, std::uint32_t signs, Sums& own) const {
    const std::uint64_t first = begin < part.offset ? part.offset : begin;
    const std::uint64_t last = smaller(end, part.offset + part.count);
    float squares = 0;
    GOSSAMER_UNROLL_BY(1)
    for (std::uint64_t row = first / kGradientBuckets; row * kGradientBuckets < last; ++row) {
      const GradientRow choice = GradientRow::at(row, seed);
      const unsigned column = (warp.lane() - choice.shift) % kGradientBuckets;  // for the first bucket
      const std::uint64_t start = row * kGradientBuckets - part.offset;  // wraps around before the part
      std::uint32_t bits[kPerLane];
      const auto load_all = [&](bool is_whole) {
        GOSSAMER_UNROLL
        for (unsigned k = 0; k < kPerLane; ++k) {
          const std::uint64_t i = start + (column + k * kLanes) % kGradientBuckets;
          bits[k] = is_whole || i < part.count ? load_bits(part.data, type, i) : 0;
        }
      };
      if (start < part.count && part.count - start >= kGradientBuckets)
        load_all(true);
      else
        load_all(false);
      const std::uint32_t negated = signs_of_buckets(warp, choice, column, signs);
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kPerLane; ++k) {
        const float x = float_from(type, bits[k]);
        own.buckets[k] += float_of(float_bits(x) ^ (negated << (31 - k) & 0x80000000u));
        squares += x * x;
      }
    }
    own.squares += squares;
  }

  // Returns a word whose bit k tells whether the lane's element for its bucket k is negated.
  template <class Warp>
  GOSSAMER_HD static std::uint32_t signs_of_buckets(Warp& warp, const GradientRow& row, unsigned column,
                                                    std::uint32_t signs) {
    constexpr unsigned kHalf = 2 * kGradientBuckets;
    const unsigned index = row.first_sign % kHalf + column % kLanes;  // for the lane's lowest column
    const std::uint32_t by_column = warp.shuffle(signs, index % kLanes) >> (index / kLanes) & 0xffffu;
    const std::uint32_t by_bucket = (by_column | by_column << kPerLane) >> (column / kLanes);
    return row.first_sign < kHalf ? by_bucket : ~by_bucket;
  }
};

}  // namespace gossamer::device
