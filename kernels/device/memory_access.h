// Vectorized loads and stores for device kernels: up to 16 bytes per access, with a fallback for unaligned
// addresses.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "kernels/device/warp.h"
#include "kernels/host_device.h"
#include "kernels/tiles.h"

namespace gossamer::device {

struct alignas(16) Float4 {
  float v[4];
};
template <std::size_t kCount>
struct alignas(4 * kCount) Words {
  std::uint32_t v[kCount];
};

// The elements of a full tile that belong to lane t: [4t, 4t+4) and [128+4t, 128+4t+4). See kernels/draws.h.
struct Float8 {
  float v[8];
};
struct Code8 {
  std::uint32_t v[8];
};

// The position within a tile of element i of a lane's Float8.
GOSSAMER_HD inline unsigned element_of(unsigned lane, unsigned i) {
  return 4 * lane + i + (i < 4 ? 0 : unsigned{kTile} / 2 - 4);
}

GOSSAMER_HD inline bool aligned(const void* at, std::uintptr_t to) {
  return (reinterpret_cast<std::uintptr_t>(at) & (to - 1)) == 0;
}

// In the next two functions, `volatile` keeps nvcc from merging both branches, with either one's alignment.

// Loads from a possibly unaligned address. Word is an integer type, float or Words.
template <class Word>
GOSSAMER_HD Word load_any(const std::byte* from) {
  if (aligned(from, alignof(Word))) return *reinterpret_cast<const Word*>(from);
  std::byte bytes[sizeof(Word)];
  GOSSAMER_UNROLL
  for (std::size_t i = 0; i < sizeof bytes; ++i) bytes[i] = static_cast<const volatile std::byte*>(from)[i];
  Word word;
  std::memcpy(&word, bytes, sizeof word);
  return word;
}

template <class Word>
GOSSAMER_HD void store_any(const Word& word, std::byte* to) {
  if (aligned(to, alignof(Word))) {
    *reinterpret_cast<Word*>(to) = word;
    return;
  }
  std::byte bytes[sizeof word];
  std::memcpy(bytes, &word, sizeof word);
  GOSSAMER_UNROLL
  for (std::size_t i = 0; i < sizeof bytes; ++i) static_cast<volatile std::byte*>(to)[i] = bytes[i];
}

// Returns the magnitude of value i as a float32 bit pattern. REQUIRES: `code` is f32 or bf16.
GOSSAMER_HD inline std::uint32_t coded_magnitude(Code code, const std::byte* codes, std::uint64_t i) {
  const std::uint32_t bits = code == Code::f32 ? load_any<std::uint32_t>(codes + 4 * i)
                                               : std::uint32_t{load_any<std::uint16_t>(codes + 2 * i)} << 16;
  return bits & 0x7fffffffu;
}

// Loads four consecutive floats. `from` only needs float alignment.
GOSSAMER_HD inline Float4 load_four(const float* from) {
  if (aligned(from, 16)) return *reinterpret_cast<const Float4*>(from);
  return {{from[0], from[1], from[2], from[3]}};
}

// nvcc would merge a plain assignment with the caller's fallback for unaligned addresses, and store each
// word.
GOSSAMER_HD inline void store_aligned(const Float4& four, float* to) {
#if defined(__CUDA_ARCH__)
  __stwb(reinterpret_cast<float4*>(to), make_float4(four.v[0], four.v[1], four.v[2], four.v[3]));
#else
  std::memcpy(to, &four, sizeof four);
#endif
}
GOSSAMER_HD inline void store_aligned(const Words<2>& words, std::uint16_t* to) {
#if defined(__CUDA_ARCH__)
  __stwb(reinterpret_cast<uint2*>(to), make_uint2(words.v[0], words.v[1]));
#else
  std::memcpy(to, &words, sizeof words);
#endif
}

GOSSAMER_HD inline void store_four(const Float4& four, float* to) {
  if (aligned(to, 16)) return store_aligned(four, to);
  GOSSAMER_UNROLL
  for (int i = 0; i < 4; ++i) to[i] = four.v[i];
}

GOSSAMER_HD inline Float8 load_eight(const float* tile, unsigned lane) {
  const Float4 low = load_four(tile + 4 * lane), high = load_four(tile + kTile / 2 + 4 * lane);
  Float8 all;
  GOSSAMER_UNROLL
  for (int i = 0; i < 4; ++i) {
    all.v[i] = low.v[i];
    all.v[4 + i] = high.v[i];
  }
  return all;
}

GOSSAMER_HD inline void store_eight(const Float8& all, float* tile, unsigned lane) {
  store_four({{all.v[0], all.v[1], all.v[2], all.v[3]}}, tile + 4 * lane);
  store_four({{all.v[4], all.v[5], all.v[6], all.v[7]}}, tile + kTile / 2 + 4 * lane);
}

// Starts to bring the memory at an address into the L2 cache.
GOSSAMER_HD inline void prefetch([[maybe_unused]] const void* address) {
#if defined(__CUDA_ARCH__)
  asm volatile("prefetch.global.L2 [%0];" : : "l"(address));
#endif
}

// For a kernel that reads two vectors, this keeps enough bytes in flight to cover the latency of memory.
inline constexpr std::uint64_t kLoadsAhead = 16;

// Calls use(k, load(k)) for k = 0, ..., count - 1, but starts kAhead loads before it uses the first. A lane
// with only one load in flight would spend nearly all of its time waiting for that.
template <std::uint64_t kAhead, class Load, class Use>
GOSSAMER_HD void for_each_loaded(std::uint64_t count, const Load& load, const Use& use) {
  decltype(load(count)) loaded[kAhead] = {};
  std::uint64_t done = 0;
  GOSSAMER_UNROLL_BY(1)
  for (; done + kAhead <= count; done += kAhead) {
    GOSSAMER_UNROLL
    for (std::uint64_t k = 0; k < kAhead; ++k) loaded[k] = load(done + k);
    GOSSAMER_UNROLL
    for (std::uint64_t k = 0; k < kAhead; ++k) use(done + k, loaded[k]);
  }
  const auto left = static_cast<unsigned>(count - done);
  if (left == 0) return;
  GOSSAMER_UNROLL
  for (unsigned k = 0; k + 1 < kAhead; ++k)
    if (k < left) loaded[k] = load(done + k);
  GOSSAMER_UNROLL
  for (unsigned k = 0; k + 1 < kAhead; ++k)
    if (k < left) use(done + k, loaded[k]);
}

// Likewise for the indices begin + lane, begin + lane + kLanes, ... below `end`.
template <std::uint64_t kAhead, class Load, class Use>
GOSSAMER_HD void for_lane_loaded(unsigned lane, std::uint64_t begin, std::uint64_t end, const Load& load,
                                 const Use& use) {
  const std::uint64_t first = begin + lane;
  for_each_loaded<kAhead>(
      first < end ? (end - first + kLanes - 1) / kLanes : 0,
      [&](std::uint64_t k) { return load(first + k * kLanes); },
      [&](std::uint64_t k, const auto& loaded) { use(first + k * kLanes, loaded); });
}

}  // namespace gossamer::device
