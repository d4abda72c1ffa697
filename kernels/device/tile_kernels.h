// Device kernels for dense encoding. Each warp (kernels/device/warp.h) processes one tile at a time.
//
// The element-wise arithmetic comes from kernels/codes.h, so the output matches the scalar reference bitwise.
// In a full tile, lane t handles elements [4t, 4t+4) and [128+4t, 128+4t+4), which share one Philox call and
// are stored as whole words. In reductions, lane l sums elements l, l+32, ... as kernels/reduce.h requires.
// The partial tile at the end of a chunk is written byte by byte.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/codec_header.h"
#include "kernels/codes.h"
#include "kernels/device/memory_access.h"
#include "kernels/device/warp.h"
#include "kernels/draws.h"
#include "kernels/tiles.h"

namespace gossamer::device {

// A chunk table in device memory.
struct Chunks {
  const Chunk* table = nullptr;
  std::uint32_t count = 0;
  std::uint64_t tiles = 0;
  std::uint64_t parts = 0;  // number of kSumChunk-element blocks
};

// Error flags shared by the kernels of one call. Zeroed before the first launch.
struct Status {
  std::uint32_t rejected = 0;    // an element cannot be encoded, or a payload is invalid
  std::uint32_t non_finite = 0;  // a decoded value is NaN or infinite
  std::uint64_t bad_scale = 0;   // bitwise NOT of the first invalid scale's index, or 0 if all are valid
};

// Sets a flag of Status, which any number of threads may do at once. A GPU stores an aligned word as a whole.
GOSSAMER_HD inline void set_flag(std::uint32_t* flag) {
#ifdef __CUDACC__
  *flag = 1;
#else
  __atomic_store_n(flag, 1, __ATOMIC_RELAXED);
#endif
}

// Reads a field of Status. It may miss what another thread of the same launch has stored.
template <class Word>
GOSSAMER_HD bool is_flag_set(const Word* flag) {
#ifdef __CUDACC__
  return *flag != 0;
#else
  return __atomic_load_n(flag, __ATOMIC_RELAXED) != 0;
#endif
}

GOSSAMER_HD inline std::uint64_t smaller(std::uint64_t a, std::uint64_t b) { return a < b ? a : b; }
GOSSAMER_HD inline std::uint32_t larger(std::uint32_t a, std::uint32_t b) { return a > b ? a : b; }

// Returns the index of the last entry whose `begin` is at most `at`, which skips empty entries.
template <class Entry>
GOSSAMER_HD std::uint32_t entry_at(const Entry* table, std::uint32_t count, std::uint64_t at,
                                   std::uint64_t Entry::*begin) {
  std::uint32_t low = 0, high = count;
  while (high - low > 1) {
    const std::uint32_t middle = low + (high - low) / 2;
    (table[middle].*begin <= at ? low : high) = middle;
  }
  return low;
}

// A lazily evaluated x, x - memory or x + memory, depending on `source`.
struct Vector {
  EncodeOf source = EncodeOf::plain;
  const float* x = nullptr;
  const float* memory = nullptr;  // null for plain
  GOSSAMER_HD float operator[](std::uint64_t i) const { return source_of(source, x, memory, i); }
};

// Returns the updated replica or residual, given that v was quantized to q.
GOSSAMER_HD inline float updated_memory(EncodeOf source, float v, float memory, float q) {
  return source == EncodeOf::difference ? memory + q : v - q;
}

// Consecutive tiles. A chunk of 2^20 elements then has 256 blocks, two for each SM of a large GPU.
inline constexpr std::uint64_t kTilesPerWarp = 2;
inline constexpr unsigned kPayloadsPerPass = 16;  // maximum number of payloads summed per pass

GOSSAMER_HD inline std::uint64_t ceil_div(std::uint64_t all, std::uint64_t each) {
  return (all + each - 1) / each;
}

// Calls visit(chunk index, tile index within the chunk, remaining elements) for each tile of warp `index`.
template <class Visit>
GOSSAMER_HD void for_tiles_of_warp(const Chunks& chunks, std::uint64_t index, const Visit& visit) {
  const std::uint64_t begin = index * kTilesPerWarp, end = smaller(begin + kTilesPerWarp, chunks.tiles);
  std::uint32_t c = entry_at(chunks.table, chunks.count, begin, &Chunk::first_tile);
  for (std::uint64_t t = begin; t < end; ++t) {
    while (c + 1 < chunks.count && chunks.table[c + 1].first_tile <= t) ++c;
    const std::uint64_t tile = t - chunks.table[c].first_tile;
    visit(c, tile, chunks.table[c].count - tile * kTile);
  }
}

// Returns the bit pattern of the largest magnitude up to `limit`. NaN compares greater than infinity.
GOSSAMER_HD inline std::uint32_t largest_bits(const Float8& values, std::uint32_t limit = ~0u) {
  std::uint32_t largest = 0;
  GOSSAMER_UNROLL
  for (int i = 0; i < 8; ++i)
    if (magnitude_bits(values.v[i]) <= limit) largest = larger(largest, magnitude_bits(values.v[i]));
  return largest;
}

struct EncodeWork {
  Quantizer quantizer;
  Vector v;                 // all pointers refer to element 0
  float* memory = nullptr;  // writable alias of v.memory
  float* reconstructed = nullptr;
  std::byte* payload = nullptr;
  Chunks chunks;
  const float* measures = nullptr;  // one per chunk, or null for per-tile scales
  bool padded = true;               // zero-pad each chunk's codes to a multiple of 8 bytes
  std::uint64_t key = 0;
  Status* status = nullptr;
  bool deferred = false;   // `status` is in host memory, so it must not be read
  double* wide = nullptr;  // as in EncodeInput
  double wide_weight = 1;
  CodecHeader header = {};                     // written unless codes_at is 0
  std::uint64_t scales_end = 0, codes_at = 0;  // the bytes in between are cleared
};

template <Code kCode>
struct EncodeTile {
  const EncodeWork& work;

  static constexpr std::size_t kBits = code_bits(kCode);

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint32_t c, std::uint64_t tile, std::uint64_t left) const {
    const Chunk& chunk = work.chunks.table[c];
    Location at{.first = chunk.first + tile * kTile,
                .count = static_cast<unsigned>(left < kTile ? left : kTile),
                .tile = tile,
                .random_tile = chunk.skipped_tiles + tile,
                .number = chunk.number,
                .codes = work.payload + chunk.codes + tile * tile_stride(kCode, kTile),
                .scale = work.measures != nullptr || !has_scale(kCode)
                             ? nullptr
                             : work.payload + chunk.scales + 4 * tile,
                .measure = work.measures != nullptr ? work.measures[c] : 0.0f,
                .quantizer = work.quantizer};
    at.quantizer.code = kCode;
    at.quantizer.divisor = chunk.divisor;
    if (at.count < kTile)
      partial_tile(warp, at, left);
    else if constexpr (kBits == 1)
      one_bit_tile(warp, at);
    else
      full_tile(warp, at);
  }

 private:
  struct Location {
    std::uint64_t first;
    unsigned count;
    std::uint64_t tile;
    std::uint64_t random_tile;  // tile index for the RNG counter
    std::uint32_t number;
    std::byte* codes;
    std::byte* scale;
    float measure;
    Quantizer quantizer;
  };

  // Computes and stores the scale of a tile. `values` has its elements in any order, padded with zeros.
  // Returns false if the tile cannot be encoded.
  template <class Warp, class Values>
  GOSSAMER_HD bool scale(Warp& warp, const Location& at, Values& values, Scaling* scaling) const {
    const std::uint32_t max_bits = warp.max([&](unsigned lane) { return largest_bits(values[lane]); });
    bool fits = max_bits < rejected_bits(kCode);
    if (fits) {
      float measure = at.measure;
      if (at.scale != nullptr) {
        measure = float_of(max_bits);
        if constexpr (kCode == Code::sign) measure = mean_magnitude(warp, at);
        if constexpr (is_stochastic(kCode))
          if (at.quantizer.norm == Norm::two) measure = two_norm(warp, at);
      }
      if constexpr (is_dithered(kCode))
        *scaling = dithered(warp, values, max_bits);
      else
        *scaling = scaling_of(at.quantizer, measure);
      fits = valid_scale(kCode, scaling->scale);
    }
    warp.once([&] {
      if (!fits)
        set_flag(&work.status->rejected);
      else if (at.scale != nullptr)
        store_any(scaling->scale, at.scale);
    });
    return fits;
  }

  template <class Warp, class Values>
  GOSSAMER_HD static Scaling dithered(Warp& warp, Values& values, std::uint32_t max_bits) {
    const auto balance = [&](std::uint32_t a, std::uint32_t b, std::uint32_t c) {
      return warp.sum([&](unsigned lane) {
        int votes = 0;
        GOSSAMER_UNROLL
        for (int i = 0; i < 8; ++i) {
          const std::uint32_t bits = magnitude_bits(values[lane].v[i]);
          votes += bits < a || bits >= c ? 0 : bits < b ? 1 : -1;
        }
        return votes;
      });
    };
    return dithered_scaling(max_bits, balance, [&](std::uint32_t limit) {
      return warp.max([&](unsigned lane) { return largest_bits(values[lane], limit); });
    });
  }

  // Lane l gets elements l, l + 32, ...
  template <class Warp, class Values>
  GOSSAMER_HD void load_strided(Warp& warp, const Location& at, Values& values) const {
    warp.each([&](unsigned lane) {
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r)
        values[lane].v[r] = kLanes * r + lane < at.count ? work.v[at.first + kLanes * r + lane] : 0.0f;
    });
  }

  template <class Warp>
  GOSSAMER_HD float mean_magnitude(Warp& warp, const Location& at) const {
    const float sum = warp.sum([&](unsigned lane) {
      float total = 0;
      for (unsigned i = lane; i < at.count; i += kLanes)
        total += float_of(magnitude_bits(work.v[at.first + i])) * 0x1p-8f;
      return total;
    });
    return at.count == kTile ? sum : sum * (256.0f / static_cast<float>(at.count));
  }

  template <class Warp>
  GOSSAMER_HD float two_norm(Warp& warp, const Location& at) const {
    const double sum = warp.sum([&](unsigned lane) {
      double total = 0;
      for (unsigned i = lane; i < at.count; i += kLanes) {
        const double v = work.v[at.first + i];
        total += v * v;
      }
      return total;
    });
    return static_cast<float>(sqrt(sum));
  }

  GOSSAMER_HD std::uint32_t code_of(float v, const Scaling& scaling, std::uint32_t r16) const {
    return scaling.scale == 0 && has_scale(kCode) ? 0u : encode_element(kCode, v, scaling, r16);
  }

  GOSSAMER_HD void update_memory(std::uint64_t i, float v, std::uint32_t code, float scale) const {
    if (work.v.source == EncodeOf::plain) return;
    const float q = decode_element(kCode, code, scale);
    work.memory[i] = updated_memory(work.v.source, v, work.memory[i], q);
    if (work.reconstructed != nullptr) work.reconstructed[i] = q;
    if (work.wide != nullptr) work.wide[i] += work.wide_weight * static_cast<double>(q);
  }

  template <class Warp>
  GOSSAMER_HD void full_tile(Warp& warp, const Location& at) const {
    typename Warp::template PerLane<Float8> values, memories;
    warp.each([&](unsigned lane) {
      values[lane] = load_eight(work.v.x + at.first, lane);
      if (work.v.source == EncodeOf::plain) return;
      memories[lane] = load_eight(work.memory + at.first, lane);
      GOSSAMER_UNROLL
      for (int i = 0; i < 8; ++i)
        values[lane].v[i] = source_of(work.v.source, values[lane].v, memories[lane].v, i);
    });
    Scaling scaling;
    if (!scale(warp, at, values, &scaling)) return;

    typename Warp::template PerLane<Code8> codes;
    warp.each([&](unsigned lane) {
      Philox4 random{};
      if constexpr (uses_rng(kCode))
        random = CodecDraws(CodecDraws::Key{work.key})
                     .words(DrawUse::rounding, at.number, at.random_tile * kLanes + lane);
      GOSSAMER_UNROLL
      for (int i = 0; i < 4; ++i) {
        codes[lane].v[i] = code_of(values[lane].v[i], scaling, random[i] & 0xffffu);
        codes[lane].v[4 + i] = code_of(values[lane].v[4 + i], scaling, random[i] >> 16);
      }
      if (work.v.source == EncodeOf::plain) return;
      Float8 decoded;
      GOSSAMER_UNROLL
      for (int i = 0; i < 8; ++i) {
        decoded.v[i] = decode_element(kCode, codes[lane].v[i], scaling.scale);
        memories[lane].v[i] =
            updated_memory(work.v.source, values[lane].v[i], memories[lane].v[i], decoded.v[i]);
      }
      store_eight(memories[lane], work.memory + at.first, lane);
      if (work.reconstructed != nullptr) store_eight(decoded, work.reconstructed + at.first, lane);
      if (work.wide == nullptr) return;
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 8; ++i)
        work.wide[at.first + element_of(lane, i)] += work.wide_weight * static_cast<double>(decoded.v[i]);
    });
    put(warp, codes, at.codes);
  }

  template <class Warp, class Codes>
  GOSSAMER_HD void put(Warp& warp, Codes& codes, std::byte* tile) const {
    if constexpr (kBits >= 8) {
      warp.each([&](unsigned lane) {
        Words<kBits / 8> low{}, high{};
        GOSSAMER_UNROLL
        for (unsigned i = 0; i < 4; ++i) {
          low.v[i * kBits / 32] |= codes[lane].v[i] << (i * kBits % 32);
          high.v[i * kBits / 32] |= codes[lane].v[4 + i] << (i * kBits % 32);
        }
        store_any(low, tile + sizeof low * lane);
        store_any(high, tile + sizeof high * (kLanes + lane));
      });
    } else {
      typename Warp::template PerLane<std::uint32_t> words;
      warp.each([&](unsigned lane) {
        const std::uint32_t* c = codes[lane].v;
        words[lane] =
            c[0] | c[1] << 8 | c[2] << 16 | c[3] << 24 | c[4] << 4 | c[5] << 12 | c[6] << 20 | c[7] << 28;
        if (kBits == 4) store_any(words[lane], tile + 4 * lane);
        if (kBits == 2 && lane >= 16) words[lane] <<= 2;
      });
      if constexpr (kBits == 2) {
        // Byte b holds elements b, 64 + b, 128 + b and 192 + b, which belong to lanes t and t + 16.
        auto others = warp.shuffle_xor(words, 16);
        warp.each([&](unsigned lane) {
          if (lane < 16) store_any(words[lane] | others[lane], tile + 4 * lane);
        });
      }
    }
  }

  // For 1-bit codes, lane l handles elements l, l + 32, ..., so each ballot yields one output word.
  template <class Warp>
  GOSSAMER_HD void one_bit_tile(Warp& warp, const Location& at) const {
    typename Warp::template PerLane<Float8> values;
    load_strided(warp, at, values);
    Scaling scaling;
    if (!scale(warp, at, values, &scaling)) return;
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r) {
      const std::uint32_t word =
          warp.ballot([&](unsigned lane) { return code_of(values[lane].v[r], scaling, 0) != 0; });
      warp.once([&] { store_any(word, at.codes + 4 * r); });
      warp.each([&](unsigned lane) {
        update_memory(at.first + kLanes * r + lane, values[lane].v[r], word >> lane & 1u, scaling.scale);
      });
    }
  }

  // Encodes the partial tile of `count` elements at the end of a chunk. Each byte is written by a single
  // lane.
  template <class Warp>
  GOSSAMER_HD void partial_tile(Warp& warp, const Location& at, std::uint64_t count) const {
    typename Warp::template PerLane<Float8> values;
    load_strided(warp, at, values);
    Scaling scaling;
    if (!scale(warp, at, values, &scaling)) return;
    const std::size_t stride = tile_stride(kCode, count);
    warp.each([&](unsigned lane) {
      const auto encode = [&](std::size_t i) {
        std::uint32_t r16 = 0;
        if constexpr (uses_rng(kCode)) {
          const Philox4 words =
              CodecDraws(CodecDraws::Key{work.key})
                  .words(DrawUse::rounding, at.number, at.random_tile * kLanes + i % 128 / 4);
          r16 = i < kTile / 2 ? words[i % 4] & 0xffffu : words[i % 4] >> 16;
        }
        const float v = work.v[at.first + i];
        const std::uint32_t code = code_of(v, scaling, r16);
        update_memory(at.first + i, v, code, scaling.scale);
        return code;
      };
      if constexpr (kBits >= 8) {
        for (std::size_t i = lane; i < count; i += kLanes) {
          const std::uint32_t code = encode(i);
          for (std::size_t b = 0; b < kBits / 8; ++b)
            at.codes[i * kBits / 8 + b] = static_cast<std::byte>(code >> (8 * b));
        }
      } else {
        for (std::size_t b = lane; b < stride; b += kLanes) {
          std::uint32_t byte = 0;
          for (std::size_t k = 0; k < 8 / kBits; ++k) {
            const std::size_t i = kBits == 1 ? 8 * b + k : b + stride * k;
            if (i < count) byte |= encode(i) << (kBits * k);
          }
          at.codes[b] = static_cast<std::byte>(byte);
        }
      }
      if (lane == 0 && work.padded) {
        const std::size_t written = at.tile * tile_stride(kCode, kTile) + stride;
        for (std::size_t b = 0; b < (8 - written % 8) % 8; ++b) at.codes[stride + b] = std::byte{0};
      }
    });
  }
};

// Calls Tile<code>{work} for each tile of warp `index`, with the code of its chunk.
template <template <Code> class Tile, Code kCode, class Warp, class Work>
GOSSAMER_HD void run_tiles(Warp& warp, std::uint64_t index, const Work& work) {
  for_tiles_of_warp(work.chunks, index, [&](std::uint32_t c, std::uint64_t tile, std::uint64_t left) {
    if constexpr (kCode == Code::dither8)
      if (work.chunks.table[c].precise != 0) return Tile<Code::dither16>{work}(warp, c, tile, left);
    Tile<kCode>{work}(warp, c, tile, left);
  });
}

// The first warp of a kernel handles the header, even if there are no tiles.
GOSSAMER_HD inline std::uint64_t warps_for(const Chunks& chunks) {
  return chunks.tiles == 0 ? 1 : ceil_div(chunks.tiles, kTilesPerWarp);
}

// Also clears the padding between the scales and the codes.
template <class Warp>
GOSSAMER_HD void write_header(Warp& warp, const CodecHeader& header, std::uint64_t scales_end,
                              std::uint64_t codes_at, std::byte* payload) {
  warp.each([&](unsigned lane) {
    const std::size_t at = 4 * lane;
    if (at < kCodecHeaderSize)
      store_any(load_any<std::uint32_t>(reinterpret_cast<const std::byte*>(&header) + at), payload + at);
    if (scales_end + at < codes_at) store_any(std::uint32_t{0}, payload + scales_end + at);
  });
}

template <Code kCode>
struct Encode {
  EncodeWork work;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(work.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    // Stop if ChunkScale (which runs before `memory` is modified) or another tile has flagged an error.
    if (!work.deferred && warp.ballot([&](unsigned) { return is_flag_set(&work.status->rejected); }) != 0)
      return;
    if (index == 0 && work.codes_at != 0)
      write_header(warp, work.header, work.scales_end, work.codes_at, work.payload);
    run_tiles<EncodeTile, kCode>(warp, index, work);
  }
};

}  // namespace gossamer::device
