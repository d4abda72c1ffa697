// Kernels for vectors that are stored as bf16 or IEEE fp16. Unlike the codecs, they preserve NaN and
// infinity.
#pragma once

#include <cstdint>

#include "base/vector_view.h"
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

  GOSSAMER_HD void operator()(std::uint64_t i) const { to[i] = encode(from[i], i); }

  GOSSAMER_HD std::uint16_t encode(float x, std::uint64_t i) const {
    const std::uint32_t random = hash(counter + static_cast<std::uint32_t>(i)) >> 16;
    const std::uint32_t code = bf16 ? round_bf16(x, random) : round_fp16(x, random);
    return static_cast<std::uint16_t>(magnitude_bits(x) > kInfinityBits ? 0x7fffu : code);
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

// Consecutive ranges of a vector, each with its own addresses and formats. One launch processes all of them.
// The table is a kernel parameter, whose size is limited to 4 KiB.
struct SegmentTable {
  static constexpr unsigned kCapacity = 168;
  static constexpr std::uint32_t kElementsMax = 1u << 31;

  struct Entry {
    const void* from;   // null reads as zeros
    void* to;           // null skips the entry
    std::uint32_t end;  // index in the vector; the entry begins at the end of the previous one
    FloatType from_type, to_type;
  };

  std::uint32_t size = 0;
  Entry entries[kCapacity];

  GOSSAMER_HD std::uint32_t elements() const { return size == 0 ? 0 : entries[size - 1].end; }

  // Calls visit(entry, start, first, last) for each entry that overlaps [begin, end). `start` is the entry's
  // index in the vector, and [first, last) is the overlap, relative to the entry.
  template <class Visit>
  GOSSAMER_HD void for_each(std::uint32_t begin, std::uint32_t end, const Visit& visit) const {
    std::uint32_t index = 0;
    for (std::uint32_t above = size; index < above;) {
      const std::uint32_t middle = (index + above) / 2;
      if (entries[middle].end <= begin)
        index = middle + 1;
      else
        above = middle;
    }
    for (std::uint32_t start = index == 0 ? 0 : entries[index - 1].end; index < size && start < end;
         ++index) {
      const Entry entry = entries[index];
      if (entry.to)
        visit(entry, start, larger(begin, start) - start, (end < entry.end ? end : entry.end) - start);
      start = entry.end;
    }
  }
};

// These two halves of load_as_float() let a kernel start further loads before it waits for one.
GOSSAMER_HD inline std::uint32_t load_bits(const void* data, FloatType type, std::uint64_t i) {
  if (type == FloatType::fp32) return float_bits(static_cast<const float*>(data)[i]);
  return static_cast<const std::uint16_t*>(data)[i];
}
GOSSAMER_HD inline float float_from(FloatType type, std::uint32_t bits) {
  return type == FloatType::fp32 ? float_of(bits) : decode_16bit(type == FloatType::bf16, bits);
}

GOSSAMER_HD inline float load_as_float(const void* data, FloatType type, std::uint64_t i) {
  return float_from(type, load_bits(data, type, i));
}

// Calls body(a, b). For the usual types, these are constants, so that the elements need no tests of their
// own.
template <class Body>
GOSSAMER_HD void with_types(FloatType a, FloatType b, const Body& body) {
  if (a == FloatType::fp32 && b == FloatType::fp32)
    body(FloatType::fp32, FloatType::fp32);
  else if (a == FloatType::bf16 && b == FloatType::bf16)
    body(FloatType::bf16, FloatType::bf16);
  else
    body(a, b);
}

// Elements in any format. Null reads as zeros.
struct TypedArray {
  const void* data = nullptr;
  FloatType type = FloatType::fp32;
};

// Calls use(i, a[i], b[i], a's type, b's type) for a lane's share of the indices from `begin` to `end`.
template <class Use>
GOSSAMER_HD void for_lane_pairs(unsigned lane, std::uint64_t begin, std::uint64_t end, TypedArray a,
                                TypedArray b, const Use& use) {
  with_types(a.type, b.type, [&](FloatType a_type, FloatType b_type) {
    const auto load = [&](std::uint64_t i) {
      return Words<2>{{a.data ? load_bits(a.data, a_type, i) : 0, b.data ? load_bits(b.data, b_type, i) : 0}};
    };
    for_lane_loaded<kLoadsAhead>(lane, begin, end, load, [&](std::uint64_t i, const Words<2>& bits) {
      use(i, float_from(a_type, bits.v[0]), float_from(b_type, bits.v[1]), a_type, b_type);
    });
  });
}

// Likewise use(i, array[i], its type). REQUIRES: the array is not null.
template <class Use>
GOSSAMER_HD void for_lane_elements(unsigned lane, std::uint64_t begin, std::uint64_t end, TypedArray array,
                                   const Use& use) {
  with_types(array.type, array.type, [&](FloatType type, FloatType) {
    for_lane_loaded<2 * kLoadsAhead>(
        lane, begin, end, [&](std::uint64_t i) { return load_bits(array.data, type, i); },
        [&](std::uint64_t i, std::uint32_t bits) { use(i, float_from(type, bits), type); });
  });
}

// Rounds like Store16Bit, and returns the value that it has stored.
GOSSAMER_HD inline float store_as(void* data, FloatType type, std::uint64_t i, float x,
                                  bool stochastic = false, std::uint32_t counter = 0) {
  if (type == FloatType::fp32) return static_cast<float*>(data)[i] = x;
  const std::uint16_t code = Store16Bit{type == FloatType::bf16, stochastic, counter}.encode(x, i);
  static_cast<std::uint16_t*>(data)[i] = code;
  return decode_16bit(type == FloatType::bf16, code);
}

// Returns the bit pattern of the smallest magnitude that rounds to infinity in `type`.
GOSSAMER_HD inline std::uint32_t overflow_bits(FloatType type) {
  return type == FloatType::fp32   ? kInfinityBits
         : type == FloatType::bf16 ? kTooLargeBf16Bits
                                   : float_bits(65520.0f);
}

// One element of extrapolate() (kernels/convert.h). `limit` is the overflow_bits() of the result's type.
GOSSAMER_HD inline float extrapolated(float factor, float x, float previous, std::uint32_t limit) {
  const float result = x + factor * (x - previous);
  // Compilers do not vectorize a conditional choice here, because they move the arithmetic into a branch.
  const std::uint32_t keep = magnitude_bits(result) < limit ? ~0u : 0u;
  return float_of((float_bits(result) & keep) | (float_bits(x) & ~keep));
}

// to = (a to) + from, computed in fp32 and stored like Store16Bit. With a = 0, `to` need not be initialized.
struct UpdateSegments {
  float a = 0;
  bool stochastic = false;
  std::uint32_t counter = 0;
  SegmentTable table;

  GOSSAMER_HD std::uint64_t warps() const { return elementwise_warps(table.elements()); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const auto begin = static_cast<std::uint32_t>(index * kElementsPerWarp);
    const auto update = [&](const SegmentTable::Entry& entry, std::uint32_t start, std::uint32_t first,
                            std::uint32_t last) {
      for_lane_pairs(warp.lane(), first, last, {entry.from, entry.from_type},
                     {a != 0 ? entry.to : nullptr, entry.to_type},
                     [&](std::uint64_t i, float x, float old, FloatType, FloatType to_type) {
                       store_as(entry.to, to_type, i, a != 0 ? a * old + x : x, stochastic, counter + start);
                     });
    };
    table.for_each(begin, begin + static_cast<std::uint32_t>(kElementsPerWarp), update);
  }
};

// For each entry, raises the std::uint32_t at `to` to the fp32 bit pattern of the largest magnitude in
// `from`. NaN is larger than infinity.
struct MaxMagnitudes {
  SegmentTable table;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(std::uint64_t{table.elements()}, kSumChunk); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const auto begin = static_cast<std::uint32_t>(index * kSumChunk);
    const auto measure = [&](const SegmentTable::Entry& entry, std::uint32_t, std::uint32_t first,
                             std::uint32_t last) {
      const std::uint32_t largest = warp.max([&](unsigned lane) {
        std::uint32_t lane_max = 0;
        for_lane_elements(
            lane, first, last, {entry.from, entry.from_type},
            [&](std::uint64_t, float x, FloatType) { lane_max = larger(lane_max, magnitude_bits(x)); });
        return lane_max;
      });
      warp.once([&] { Warp::atomic_max(static_cast<std::uint32_t*>(entry.to), largest); });
    };
    table.for_each(begin, begin + static_cast<std::uint32_t>(kSumChunk), measure);
  }
};

static_assert(sizeof(UpdateSegments) <= 4096);

// Elements that are consecutive in the memory of two vectors. Null reads as zeros and ignores writes.
struct SegmentPair {
  void* x;
  void* other;
  std::uint64_t count;
  std::uint64_t first_warp;
  std::uint32_t* max_bits;  // this and `factor` are as in ExtrapolatedRange
  float factor;
  std::uint32_t offset;  // in the vectors, modulo 2^32
  FloatType x_type, other_type;
};

// A table in device memory, which unlike a SegmentTable has no limit. Each warp works on one pair.
struct SegmentPairs {
  const SegmentPair* pairs = nullptr;
  std::uint32_t size = 0;
  std::uint64_t warps = 0;

  GOSSAMER_HD SegmentPair of_warp(std::uint64_t index) const {
    return pairs[entry_at(pairs, size, index, &SegmentPair::first_warp)];
  }

  // Calls for_lane_pairs() with x and other, and one lane's indices in the pair.
  template <class Use>
  GOSSAMER_HD static void for_elements(const SegmentPair& pair, std::uint64_t index, unsigned lane,
                                       const Use& use) {
    const std::uint64_t begin = (index - pair.first_warp) * kElementsPerWarp;
    for_lane_pairs(lane, begin, smaller(begin + kElementsPerWarp, pair.count), {pair.x, pair.x_type},
                   {pair.other, pair.other_type}, use);
  }
};

// The kernel of add_and_copy() (kernels/convert.h).
struct AddAndCopy {
  SegmentPairs table;
  std::uint32_t counter = 0;

  GOSSAMER_HD std::uint64_t warps() const { return table.warps; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const SegmentPair pair = table.of_warp(index);
    const auto add = [&](std::uint64_t i, float x, float other, FloatType x_type, FloatType other_type) {
      if (pair.x) x = store_as(pair.x, x_type, i, x + other, true, counter + pair.offset);
      if (pair.other) store_as(pair.other, other_type, i, x);
    };
    SegmentPairs::for_elements(pair, index, warp.lane(), add);
  }
};

// The kernel of extrapolate().
struct Extrapolate {
  SegmentPairs table;

  GOSSAMER_HD std::uint64_t warps() const { return table.warps; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const SegmentPair pair = table.of_warp(index);
    std::uint32_t lane_max = 0;
    const auto predict = [&](std::uint64_t i, float x, float previous, FloatType, FloatType type) {
      lane_max = larger(lane_max, magnitude_bits(x));
      if (pair.other)
        store_as(pair.other, type, i, extrapolated(pair.factor, x, previous, overflow_bits(type)));
    };
    SegmentPairs::for_elements(pair, index, warp.lane(), predict);
    const std::uint32_t largest = warp.max([&](unsigned) { return lane_max; });
    if (pair.max_bits) warp.once([&] { Warp::atomic_max(pair.max_bits, largest); });
  }
};

}  // namespace gossamer::device
