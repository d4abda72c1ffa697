// The device kernel of Compressor::mix() and add_correction(). It validates and decodes dense payloads of any
// format, moves a vector towards them and measures the change, all in one pass.
#pragma once

#include <cfloat>
#include <cstddef>
#include <cstdint>

#include "kernels/device/decode_kernels.h"

namespace gossamer::device {

struct Mix {
  static constexpr unsigned kPayloadsMax = 64;

  Chunks chunks;  // without a table, there is one chunk of `count` elements and no payload
  std::uint64_t count = 0;

  // The rest is as in MixInto, with null for an empty vector.
  const float* initial = nullptr;  // d before the first payload
  const std::byte* own = nullptr;
  const float* local = nullptr;  // q, if `own` is null
  double* wide = nullptr;
  double step = 1;
  const float* x = nullptr;
  const float* origin = nullptr;
  float* out = nullptr;
  double* squared_norm = nullptr;

  Status* status = nullptr;  // in host memory, so it must not be read; may be null without payloads
  Code code = Code::f32;
  bool one_scale = false;
  CodecHeader expected = {};
  unsigned payloads = 0;
  const std::byte* from[kPayloadsMax] = {};
  double weights[kPayloadsMax] = {};

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    for (unsigned p = 0; index == 0 && code != Code::f32 && p < payloads; ++p)
      check_header(warp, from[p], expected, status);
    const double squares = warp.sum([&](unsigned lane) {
      double total = 0;
      GOSSAMER_UNROLL_BY(1)
      for (std::uint64_t t = index * kTilesPerWarp; t < smaller((index + 1) * kTilesPerWarp, chunks.tiles);
           ++t) {
        Chunk chunk{.count = count};
        if (chunks.table != nullptr)
          chunk = chunks.table[entry_at(chunks.table, chunks.count, t, &Chunk::first_tile)];
        const std::uint64_t tile = t - chunk.first_tile;
        total += mix({.first = chunk.first + tile * kTile,
                      .tile = tile,
                      .codes = chunk.codes,
                      .scale = chunk.scales + (one_scale ? 0 : 4 * tile),
                      .count = static_cast<unsigned>(smaller(chunk.count - tile * kTile, kTile)),
                      .lane = lane,
                      .code = chunk.code(code)});
      }
      return total;
    });
    warp.once([&] {
      if (squared_norm != nullptr) Warp::add(squared_norm, squares);
      if (status != nullptr && !(squares <= DBL_MAX)) set_flag(&status->non_finite);
    });
  }

 private:
  // The eight elements of one lane in one tile. Those beyond the end of a partial tile read as zeros.
  struct Elements {
    std::uint64_t first, tile;
    std::uint64_t codes, scale;  // byte offsets of the chunk's codes and of the tile's scale
    unsigned count, lane;
    Code code;

    GOSSAMER_HD bool has(unsigned i) const { return element_of(lane, i) < count; }
    GOSSAMER_HD std::uint64_t at(unsigned i) const { return first + element_of(lane, i); }

    GOSSAMER_HD Float8 load(const float* vector) const {
      Float8 values{};
      if (vector == nullptr) return values;
      if (count == kTile) return load_eight(vector + first, lane);
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 8; ++i)
        if (has(i)) values.v[i] = vector[at(i)];
      return values;
    }

    GOSSAMER_HD void store(const Float8& values, float* vector) const {
      if (count == kTile) return store_eight(values, vector + first, lane);
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 8; ++i)
        if (has(i)) vector[at(i)] = values.v[i];
    }

    template <Code kCode>
    GOSSAMER_HD Float8 decode(const std::byte* payload, Status* status) const {
      const std::byte* const bytes = payload + codes + tile * tile_stride(kCode, kTile);
      const float by = checked_scale<kCode>(payload + scale, status);
      Code8 all{};
      if (count == kTile) {
        all = lane_codes<kCode>(bytes, lane);
      } else {
        GOSSAMER_UNROLL
        for (unsigned i = 0; i < 8; ++i)
          if (has(i)) all.v[i] = code_at<kCode>(bytes, count, element_of(lane, i));
      }
      Float8 values;
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 8; ++i) values.v[i] = decode_element(kCode, all.v[i], by);
      if constexpr (!has_scale(kCode))
        if (largest_bits(values) >= kInfinityBits) set_flag(&status->non_finite);
      return values;
    }
  };

  // Returns the sum of the squares of d.
  GOSSAMER_HD double mix(const Elements& elements) const {
    Float8 d = elements.load(initial), q = elements.load(local);
    double sums[8] = {};
    GOSSAMER_UNROLL
    for (unsigned i = 0; i < 8; ++i)
      if (wide != nullptr && elements.has(i)) sums[i] = wide[elements.at(i)];

    // Decoding `own` in the same loop halves the size of the code.
    GOSSAMER_UNROLL_BY(1)
    for (int p = own != nullptr ? -1 : 0; p < static_cast<int>(payloads); ++p) {
      const Float8 theirs = with_code(elements.code, [&](auto format) {
        return elements.decode<decltype(format)::value>(p < 0 ? own : from[p], status);
      });
      if (p < 0) {
        q = theirs;
      } else if (wide != nullptr) {
        GOSSAMER_UNROLL
        for (unsigned i = 0; i < 8; ++i) sums[i] += weights[p] * static_cast<double>(theirs.v[i]);
      } else {
        GOSSAMER_UNROLL
        for (unsigned i = 0; i < 8; ++i) d.v[i] += static_cast<float>(weights[p]) * (theirs.v[i] - q.v[i]);
      }
    }

    double squares = 0;
    const Float8 model = elements.load(x), start = elements.load(origin);
    GOSSAMER_UNROLL
    for (unsigned i = 0; i < 8; ++i) {
      if (!elements.has(i)) continue;
      if (wide != nullptr) {
        if (payloads > 0) wide[elements.at(i)] = sums[i];
        d.v[i] = static_cast<float>(step * sums[i]);
      }
      squares += static_cast<double>(d.v[i]) * static_cast<double>(d.v[i]);
      if (x != nullptr) d.v[i] += model.v[i] - start.v[i];
    }
    if (out != nullptr) elements.store(d, out);
    return squares;
  }
};

}  // namespace gossamer::device
