// Device kernels for packed references (kernels/edge_reference.h).
//
// Lane l handles elements l, l + 32, ... of a tile, so each ballot yields one word of signs. Elements beyond
// the end of a partial tile are zeros. Every Status is in host memory, so it must not be read.
#pragma once

#include <cfloat>
#include <cstddef>
#include <cstdint>

#include "kernels/device/decode_kernels.h"
#include "kernels/reference_tiles.h"

namespace gossamer::device {

// One tile of a vector, of its reference and of its sign payload.
struct EdgeTile {
  std::uint64_t first;
  unsigned count;
  ReferenceTiles reference;
  std::uint64_t codes, scale;  // byte offsets in a payload
  std::uint32_t chunk;         // index in the table

  // Calls visit(index in the lane's Float8, index in the tile) for the elements of `lane`.
  template <class Visit>
  GOSSAMER_HD void for_elements(unsigned lane, const Visit& visit) const {
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r)
      if (kLanes * r + lane < count) visit(r, kLanes * r + lane);
  }

  GOSSAMER_HD Float8 load(const float* vector, unsigned lane) const {
    Float8 values{};
    for_elements(lane, [&](unsigned r, unsigned i) { values.v[r] = vector[first + i]; });
    return values;
  }

  GOSSAMER_HD Float8 unpack(unsigned lane) const {
    Float8 values{};
    const std::uint32_t exponent = *reference.exponents;
    for_elements(lane,
                 [&](unsigned r, unsigned i) { values.v[r] = from_reference(reference.codes[i], exponent); });
    return values;
  }

  template <class Warp, class Values>
  GOSSAMER_HD void pack(Warp& warp, Values& values, Status* status) const {
    const std::uint32_t max_bits = warp.max([&](unsigned lane) { return largest_bits(values[lane]); });
    if (max_bits >= kInfinityBits) return warp.once([&] { status->non_finite = 1; });
    const std::uint32_t exponent = reference_exponent(max_bits);
    warp.each([&](unsigned lane) {
      if (lane == 0) *reference.exponents = static_cast<std::uint8_t>(exponent);
      for_elements(lane, [&](unsigned r, unsigned i) {
        reference.codes[i] = to_reference(values[lane].v[r], exponent);
      });
    });
  }
};

struct EdgeTiles {
  Chunks chunks;  // of the sign payload
  ReferenceTiles reference;

  // Calls visit(EdgeTile) for each tile of warp `index`.
  template <class Visit>
  GOSSAMER_HD void for_each(std::uint64_t index, const Visit& visit) const {
    for_tiles_of_warp(chunks, index, [&](std::uint32_t c, std::uint64_t tile, std::uint64_t left) {
      const Chunk& chunk = chunks.table[c];
      visit(EdgeTile{.first = chunk.first + tile * kTile,
                     .count = static_cast<unsigned>(smaller(left, kTile)),
                     .reference = reference.advanced(chunk.first, chunk.first_tile).from_tile(tile),
                     .codes = chunk.codes + tile * tile_stride(Code::sign, kTile),
                     .scale = chunk.scales + 4 * tile,
                     .chunk = c});
    });
  }
};

struct PackReference {
  EdgeTiles tiles;
  const float* x = nullptr;
  unsigned padding = 0;  // bytes after the exponents
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      if (index == 0 && lane < padding) tiles.reference.exponents[tiles.chunks.tiles + lane] = 0;
    });
    tiles.for_each(index, [&](const EdgeTile& tile) {
      typename Warp::template PerLane<Float8> values;
      warp.each([&](unsigned lane) { values[lane] = tile.load(x, lane); });
      tile.pack(warp, values, status);
    });
  }
};

struct UnpackReference {
  EdgeTiles tiles;
  float* x = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    tiles.for_each(index, [&](const EdgeTile& tile) {
      warp.each([&](unsigned lane) {
        const Float8 values = tile.unpack(lane);
        if (largest_bits(values) >= kInfinityBits)
          status->rejected = 1;
        else
          tile.for_elements(lane, [&](unsigned r, unsigned i) { x[tile.first + i] = values.v[r]; });
      });
    });
  }
};

struct EncodeSigns {
  EdgeTiles tiles;
  const float* x = nullptr;
  std::byte* payload = nullptr;
  CodecHeader header = {};
  std::uint64_t scales_end = 0, codes_at = 0;  // as in EncodeWork
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) write_header(warp, header, scales_end, codes_at, payload);
    tiles.for_each(index, [&](const EdgeTile& tile) { encode(warp, tile); });
  }

 private:
  template <class Warp>
  GOSSAMER_HD void encode(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> values;
    const float sum = warp.sum([&](unsigned lane) {
      const Float8 model = tile.load(x, lane), reference = tile.unpack(lane);
      float total = 0;
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) {
        values[lane].v[r] = model.v[r] - reference.v[r];
        total += float_of(magnitude_bits(values[lane].v[r])) * 0x1p-8f;
      }
      return total;
    });
    const float mean = sum * (256.0f / static_cast<float>(tile.count));
    const float scale = scaling_of({.code = Code::sign}, mean).scale;

    // Lane r keeps word r, so that one store writes the tile.
    typename Warp::template PerLane<std::uint32_t> words{};
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r) {
      const std::uint32_t word =
          warp.ballot([&](unsigned lane) { return scale != 0 && is_negative(values[lane].v[r]) != 0; });
      warp.each([&](unsigned lane) {
        if (lane == r) words[lane] = word;
      });
    }
    warp.each([&](unsigned lane) {
      if (largest_bits(values[lane]) >= rejected_bits(Code::sign) || !valid_scale(Code::sign, scale))
        status->rejected = 1;
      if (lane == 0) store_any(scale, payload + tile.scale);
      // A partial tile ends its chunk, which is padded to 64 bits.
      if (lane < (tile.count + 63) / 64 * 2) store_any(words[lane], payload + tile.codes + 4 * lane);
    });
  }
};

// The operands are as in SignMix, with null for an empty vector.
struct MixSigns {
  EdgeTiles tiles;
  const std::byte* own = nullptr;
  const std::byte* theirs = nullptr;
  float weight = 0;
  const float* x = nullptr;
  const float* origin = nullptr;
  float* out = nullptr;
  double* squared_norm = nullptr;
  const std::byte* is_bf16 = nullptr;  // for each chunk; null if none is
  CodecHeader expected = {};
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) {
      check_header(warp, own, expected, status);
      check_header(warp, theirs, expected, status);
    }
    double squares = 0;
    tiles.for_each(index, [&](const EdgeTile& tile) { squares += mix(warp, tile); });
    warp.once([&] {
      if (squared_norm != nullptr) Warp::add(squared_norm, squares);
      if (!(squares <= DBL_MAX)) status->non_finite = 1;
    });
  }

 private:
  // Returns the sum of the squares of d.
  template <class Warp>
  GOSSAMER_HD double mix(Warp& warp, const EdgeTile& tile) const {
    float q_scale = checked_scale<Code::sign>(own + tile.scale, status),
          p_scale = checked_scale<Code::sign>(theirs + tile.scale, status);
    if (is_bf16 != nullptr && is_bf16[tile.chunk] != std::byte{0})
      q_scale = p_scale = common_scale(q_scale, p_scale);
    typename Warp::template PerLane<Float8> moved;
    const unsigned opposite = warp.sum([&](unsigned lane) {
      moved[lane] = tile.unpack(lane);
      Float8 model = tile.load(x, lane);
      const Float8 start = origin != nullptr ? tile.load(origin, lane) : Float8{};
      unsigned count = 0;
      tile.for_elements(lane, [&](unsigned r, unsigned i) {
        const std::uint32_t q_sign = code_at<Code::sign>(own + tile.codes, tile.count, i),
                            p_sign = code_at<Code::sign>(theirs + tile.codes, tile.count, i);
        const float q = decode_element(Code::sign, q_sign, q_scale),
                    p = decode_element(Code::sign, p_sign, p_scale);
        moved[lane].v[r] += 0.5f * q + 0.5f * p;
        model.v[r] = (model.v[r] - start.v[r]) + weight * (p - q);
        count += q_sign ^ p_sign;
      });
      // Storing last lets all loads overlap, although `out` may alias them.
      tile.for_elements(lane, [&](unsigned r, unsigned i) { out[tile.first + i] = model.v[r]; });
      return count;
    });
    warp.each([](unsigned) {});  // all lanes have read the exponent before it is replaced
    tile.pack(warp, moved, status);
    return sign_mix_squares(weight, p_scale, q_scale, tile.count, opposite);
  }
};

}  // namespace gossamer::device
