// Vectorized loads and stores for device kernels: up to 16 bytes per access, with a fallback for unaligned
// addresses.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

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

// Loads from a possibly unaligned address. Word is an integer type, float or Words.
template <class Word>
GOSSAMER_HD Word load_any(const std::byte* from) {
  if (aligned(from, alignof(Word))) return *reinterpret_cast<const Word*>(from);
  Word word;
  std::memcpy(&word, from, sizeof word);
  return word;
}

template <class Word>
GOSSAMER_HD void store_any(const Word& word, std::byte* to) {
  if (aligned(to, alignof(Word))) {
    *reinterpret_cast<Word*>(to) = word;
    return;
  }
  std::memcpy(to, &word, sizeof word);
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

GOSSAMER_HD inline void store_four(const Float4& four, float* to) {
#if defined(__CUDA_ARCH__)
  if (aligned(to, 16)) {
    // nvcc would merge a plain assignment with the fallback below, and emit four 32-bit stores.
    __stwb(reinterpret_cast<float4*>(to), make_float4(four.v[0], four.v[1], four.v[2], four.v[3]));
    return;
  }
#endif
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

}  // namespace gossamer::device
