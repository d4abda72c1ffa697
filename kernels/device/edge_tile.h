// How the kernels of one-bit gossip (reference_kernels.h) divide a tile among lanes, and access its memory.
//
// A tile is 8 rows of 32 columns. Eight lanes share it, and each holds four adjacent columns. So every access
// has 8 or 16 bytes, a warp pays the overhead of a tile for four at once, and a lane can add up each column
// in the order of kernels/reduce.h. Elements beyond the end of a partial tile are zeros.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/device/convert_kernels.h"
#include "kernels/reference_tiles.h"

namespace gossamer::device {

inline constexpr unsigned kLanesPerTile = 8;
inline constexpr unsigned kTileRows = 8;
inline constexpr unsigned kLaneColumns = 4;
inline constexpr unsigned kLaneElements = kTileRows * kLaneColumns;
inline constexpr unsigned kLanePairs = kLaneElements / 2;
inline constexpr unsigned kMinEdgeBlocks = 3;  // leaves a thread 168 registers; see kernels/cuda/kernels.cu

// Element e of a lane is in row e / 4, and in the lane's column e % 4.
struct LaneValues {
  float v[kLaneElements];
};

// Values of 16 bits. Word j has element j in its low half, and element j + 16 in its high half.
struct LanePairs {
  std::uint32_t v[kLanePairs];
};

// Calls body(0), ..., body(kCount - 1), with constant arguments so that arrays stay in registers.
template <unsigned kCount, class Body>
GOSSAMER_HD void unrolled(const Body& body) {
  GOSSAMER_UNROLL
  for (unsigned i = 0; i < kCount; ++i) body(i);
}

GOSSAMER_HD inline std::uint32_t low_halves(std::uint32_t first, std::uint32_t second) {
  return (first & 0xffffU) | second << 16;
}
GOSSAMER_HD inline std::uint32_t high_halves(std::uint32_t first, std::uint32_t second) {
  return first >> 16 | (second & 0xffff0000U);
}
// Returns half 0 or 1 of a word, read as bf16.
GOSSAMER_HD inline float bf16_in(std::uint32_t pair, unsigned half) {
  return float_of(half == 0 ? pair << 16 : pair & 0xffff0000U);
}

// Combines a value over the lanes of a tile, in the tree order of kernels/reduce.h. Collective in the warp.
template <class Warp, class T, class Combine>
GOSSAMER_HD T over_tile(Warp& warp, T value, const Combine& combine) {
  GOSSAMER_UNROLL
  for (unsigned width = kLanesPerTile / 2; width > 0; width /= 2)
    value = combine(value, warp.shuffle(value, warp.lane() ^ width));
  return value;
}

// Turns one bit per element of each row of a tile into one per element of each lane, and back. Lane r has row
// r. Collective in the warp.
template <class Warp>
GOSSAMER_HD std::uint32_t transpose_signs(Warp& warp, std::uint32_t word) {
  GOSSAMER_UNROLL
  for (unsigned width = kLanesPerTile / 2; width > 0; width /= 2) {
    const unsigned shift = kLaneColumns * width;
    const std::uint32_t low = 0xffffffffU / ((1U << shift) + 1);  // every other group of `shift` bits
    const std::uint32_t other = warp.shuffle(word, warp.lane() ^ width);
    word = (warp.lane() & width) == 0 ? (word & low) | (other & low) << shift
                                      : (word & ~low) | (other & ~low) >> shift;
  }
  return word;
}

// One lane's part of a tile of a vector, of its reference and of its sign payload.
struct EdgeTile {
  std::uint64_t first = 0;     // the index of its first element in the vector
  std::uint64_t in_chunk = 0;  // and in its chunk
  std::uint64_t number = 0;    // among the tiles of all chunks
  std::uint64_t signs = 0;     // a byte offset in a payload
  std::uint64_t scale = 0;     // likewise
  std::uint32_t chunk = 0;
  unsigned count = 0;  // of the elements of all its lanes; 0 if the warp has run out of tiles
  unsigned lane = 0;   // within the tile

  GOSSAMER_HD bool is_full() const { return count == kTile; }
  GOSSAMER_HD bool leads() const { return lane == 0 && count > 0; }
  GOSSAMER_HD unsigned position(unsigned e) const {
    return (kLanes * (e / kLaneColumns)) + (kLaneColumns * lane) + (e % kLaneColumns);
  }
  GOSSAMER_HD bool has(unsigned e) const { return position(e) < count; }

  // The pointers of these methods refer to the first element of the tile.

  GOSSAMER_HD LaneValues load(const float* from) const {
    LaneValues values{};
    if (!is_full() || !aligned(from, sizeof(Float4))) {
      unrolled<kLaneElements>([&](unsigned e) { values.v[e] = has(e) ? from[position(e)] : 0; });
      return values;
    }
    const Float4* const own = reinterpret_cast<const Float4*>(from) + lane;
    unrolled<kTileRows>([&](std::size_t row) {
      const Float4 four = own[kLanesPerTile * row];
      unrolled<kLaneColumns>(
          [&](unsigned column) { values.v[(kLaneColumns * row) + column] = four.v[column]; });
    });
    return values;
  }

  GOSSAMER_HD void store(const LaneValues& values, float* to) const {
    if (!is_full() || !aligned(to, sizeof(Float4))) {
      unrolled<kLaneElements>([&](unsigned e) {
        if (has(e)) to[position(e)] = values.v[e];
      });
      return;
    }
    float* const own = to + position(0);
    unrolled<kTileRows>([&](std::size_t row) {
      const float* const four = values.v + (kLaneColumns * row);
      store_aligned(Float4{{four[0], four[1], four[2], four[3]}}, own + (kLanes * row));
    });
  }

  GOSSAMER_HD LanePairs load(const std::uint16_t* from) const {
    LanePairs pairs{};
    if (!is_full() || !aligned(from, sizeof(Words<2>))) {
      const auto element = [&](unsigned e) -> std::uint32_t { return has(e) ? from[position(e)] : 0; };
      unrolled<kLanePairs>([&](unsigned j) { pairs.v[j] = low_halves(element(j), element(j + kLanePairs)); });
      return pairs;
    }
    const Words<2>* const own = reinterpret_cast<const Words<2>*>(from) + lane;
    unrolled<kTileRows / 2>([&](std::size_t row) {
      const Words<2> upper = own[kLanesPerTile * row];
      const Words<2> lower = own[kLanesPerTile * (row + (kTileRows / 2))];
      unrolled<2>([&](std::size_t word) {
        pairs.v[(kLaneColumns * row) + (2 * word)] = low_halves(upper.v[word], lower.v[word]);
        pairs.v[(kLaneColumns * row) + (2 * word) + 1] = high_halves(upper.v[word], lower.v[word]);
      });
    });
    return pairs;
  }

  GOSSAMER_HD void store(const LanePairs& pairs, std::uint16_t* to) const {
    if (!is_full() || !aligned(to, sizeof(Words<2>))) {
      unrolled<kLaneElements>([&](unsigned e) {
        if (has(e))
          to[position(e)] = static_cast<std::uint16_t>(pairs.v[e % kLanePairs] >> (e / kLanePairs * 16));
      });
      return;
    }
    std::uint16_t* const own = to + position(0);
    unrolled<kTileRows / 2>([&](std::size_t row) {
      const std::uint32_t* const four = pairs.v + (kLaneColumns * row);
      store_aligned(Words<2>{{low_halves(four[0], four[1]), low_halves(four[2], four[3])}},
                    own + (kLanes * row));
      store_aligned(Words<2>{{high_halves(four[0], four[1]), high_halves(four[2], four[3])}},
                    own + (kLanes * (row + (kTileRows / 2))));
    });
  }

  // Returns the lane's row of the signs, for transpose_signs().
  GOSSAMER_HD std::uint32_t load_signs(const std::byte* payload) const {
    if (kLanes * lane >= count) return 0;
    const unsigned valid = count - (kLanes * lane);
    const auto word = load_any<std::uint32_t>(payload + signs + (sizeof(std::uint32_t) * lane));
    return valid >= kLanes ? word : word & ((1U << valid) - 1);
  }

  // A partial tile ends its chunk, which is padded to 64 bits.
  GOSSAMER_HD void store_signs(std::uint32_t row, std::byte* payload) const {
    if (lane < (count + 63) / 64 * 2) store_any(row, payload + signs + (sizeof row * lane));
  }
};

// The tiles of all chunks of a sign payload.
struct EdgeTiles {
  static constexpr unsigned kAtOnce = kLanes / kLanesPerTile;
  static constexpr std::uint64_t kPerWarp = 2 * std::uint64_t{kAtOnce};

  Chunks chunks;
  ReferenceTiles reference;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.tiles == 0 ? 1 : ceil_div(chunks.tiles, kPerWarp); }

  // Calls visit(EdgeTile) for the tiles of warp `index`, equally often on all lanes.
  template <class Visit>
  GOSSAMER_HD void for_each(std::uint64_t index, unsigned lane, const Visit& visit) const {
    const std::uint64_t end = smaller((index + 1) * kPerWarp, chunks.tiles);
    std::uint32_t c = entry_at(chunks.table, chunks.count, index * kPerWarp, &Chunk::first_tile);
    GOSSAMER_UNROLL_BY(1)
    for (std::uint64_t begin = index * kPerWarp; begin < end; begin += kAtOnce) {
      const std::uint64_t wanted = begin + (lane / kLanesPerTile);
      const std::uint64_t number = smaller(wanted, end - 1);
      while (c + 1 < chunks.count && chunks.table[c + 1].first_tile <= number) ++c;
      const Chunk& chunk = chunks.table[c];
      const std::uint64_t tile = number - chunk.first_tile;
      const auto count = static_cast<unsigned>(smaller(chunk.count - (tile * kTile), kTile));
      visit(EdgeTile{.first = chunk.first + (tile * kTile),
                     .in_chunk = tile * kTile,
                     .number = number,
                     .signs = chunk.codes + (tile * tile_stride(Code::sign, kTile)),
                     .scale = chunk.scales + (kSignScaleBytes * tile),
                     .chunk = c,
                     .count = wanted == number ? count : 0,
                     .lane = lane % kLanesPerTile});
    }
  }

  // Returns a tile of `reference`, or of another one that begins at `packed`.
  GOSSAMER_HD ReferenceTiles of(const EdgeTile& tile) const {
    return reference.advanced(tile.first, tile.number);
  }
  GOSSAMER_HD ReferenceTiles of(const EdgeTile& tile, std::byte* packed) const {
    const std::ptrdiff_t formats =
        reinterpret_cast<std::byte*>(reference.formats) - reinterpret_cast<std::byte*>(reference.codes);
    const ReferenceTiles other{reinterpret_cast<std::int16_t*>(packed),
                               reinterpret_cast<ReferenceFormat*>(packed + formats)};
    return other.advanced(tile.first, tile.number);
  }
};

}  // namespace gossamer::device
