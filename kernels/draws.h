// Assignment of Philox4x32-7 counters to the random numbers used by the kernels.
//
//   key      mix_seed(seed, Purpose::codec)
//   counter  {low 32 bits of index, high 32 bits of index, block, use}
//
// `block` is the tensor index in the layout (0 for Scope::model), and `use` is a DrawUse. `index` depends
// only on the element's position within the block.
//
// Each element needs 16 bits, so one call covers 8 elements. Call t (0 to 31) of the 256-element tile T has
// index 32 T + t. The low halves of its four words go to elements [4t, 4t+4) of the tile, and the high halves
// to [128+4t, 128+4t+4). Each GPU lane therefore handles two aligned groups of four floats.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "base/random.h"
#include "kernels/host_device.h"

namespace gossamer {

// These values are part of the wire format, because random-k receivers regenerate the sender's random
// numbers. Never reuse one.
enum class DrawUse : std::uint32_t { rounding = 1, rotation = 2, strata = 3, sketch = 4, low_rank = 5 };

inline constexpr std::size_t kDrawTile = 256;

// Derives the Philox key from the seed of an encode call.
inline std::uint64_t draw_key(std::uint64_t seed) {
  return mix_seed(seed, static_cast<std::uint64_t>(Purpose::codec));
}

class CodecDraws {
 public:
  explicit CodecDraws(std::uint64_t seed) : CodecDraws(Key{draw_key(seed)}) {}

  struct Key {
    std::uint64_t value;
  };
  GOSSAMER_HD explicit CodecDraws(Key key)
      : key_{static_cast<std::uint32_t>(key.value), static_cast<std::uint32_t>(key.value >> 32)} {}

  GOSSAMER_HD Philox4 words(DrawUse use, std::size_t block, std::uint64_t index) const {
    return philox4x32<7>({static_cast<std::uint32_t>(index), static_cast<std::uint32_t>(index >> 32),
                          static_cast<std::uint32_t>(block), static_cast<std::uint32_t>(use)},
                         key_);
  }

  // Writes 16 random bits for each of the first `count` elements of a tile; the rest of `bits` is
  // unspecified.
  void tile(DrawUse use, std::size_t block, std::uint64_t tile, std::size_t count,
            std::uint16_t (&bits)[kDrawTile]) const {
    constexpr std::size_t kHalf = kDrawTile / 2;
    const std::size_t calls = count >= kHalf ? kHalf / 4 : (count + 3) / 4;
    for (std::size_t t = 0; t < calls; ++t) {
      const Philox4 r = words(use, block, tile * (kHalf / 4) + t);
      for (std::size_t w = 0; w < 4; ++w) {
        bits[4 * t + w] = static_cast<std::uint16_t>(r[w]);
        bits[kHalf + 4 * t + w] = static_cast<std::uint16_t>(r[w] >> 16);
      }
    }
  }

 private:
  std::array<std::uint32_t, 2> key_;
};

}  // namespace gossamer
