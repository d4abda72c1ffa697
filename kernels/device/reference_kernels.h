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

// One lane's elements of a reference.
struct ReferenceLane {
  Float8 values;
  std::uint32_t histories[8];
};

// One tile of a vector, of its reference and of its sign payload.
struct EdgeTile {
  std::uint64_t first;
  unsigned count;
  ReferenceTiles reference;
  std::uint64_t codes, scale;  // byte offsets in a payload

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

  GOSSAMER_HD ReferenceLane unpack(unsigned lane) const {
    ReferenceLane elements{};
    const ReferenceFormat format = *reference.formats;
    for_elements(lane, [&](unsigned r, unsigned i) {
      elements.values.v[r] = format.value(reference.codes[i]);
      elements.histories[r] = format.history(reference.codes[i]);
    });
    return elements;
  }

  template <class Warp, class Lanes>
  GOSSAMER_HD void pack(Warp& warp, Lanes& lanes, float sign_scale, Status* status) const {
    const std::uint32_t max_bits = warp.max([&](unsigned lane) { return largest_bits(lanes[lane].values); });
    if (max_bits >= kInfinityBits) return warp.once([&] { status->non_finite = 1; });
    const ReferenceFormat format = reference_format(max_bits, sign_scale);
    warp.each([&](unsigned lane) {
      if (lane == 0) *reference.formats = format;
      for_elements(lane, [&](unsigned r, unsigned i) {
        reference.codes[i] = format.code(lanes[lane].values.v[r], lanes[lane].histories[r]);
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
                     .scale = chunk.scales + kSignScaleBytes * tile});
    });
  }
};

struct PackReference {
  EdgeTiles tiles;
  const float* x = nullptr;
  unsigned padding = 0;  // bytes after the formats
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      if (index == 0 && lane < padding / sizeof(ReferenceFormat))
        tiles.reference.formats[tiles.chunks.tiles + lane] = {};
    });
    tiles.for_each(index, [&](const EdgeTile& tile) {
      typename Warp::template PerLane<ReferenceLane> lanes;
      warp.each([&](unsigned lane) { lanes[lane] = {tile.load(x, lane), {}}; });
      tile.pack(warp, lanes, 0, status);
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
        const Float8 values = tile.unpack(lane).values;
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
    if (index == 0) {
      // write_header() pads with whole words.
      if (scales_end % 4 != 0) warp.once([&] { store_any(std::uint16_t{0}, payload + scales_end); });
      write_header(warp, header, scales_end + scales_end % 4, codes_at, payload);
    }
    tiles.for_each(index, [&](const EdgeTile& tile) { encode(warp, tile); });
  }

 private:
  template <class Warp>
  GOSSAMER_HD void encode(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> values, gains;
    const std::uint32_t max_bits = warp.max([&](unsigned lane) {
      const Float8 model = tile.load(x, lane);
      const ReferenceLane reference = tile.unpack(lane);
      values[lane] = gains[lane] = Float8{};
      tile.for_elements(lane, [&](unsigned r, unsigned) {
        values[lane].v[r] = model.v[r] - reference.values.v[r];
        gains[lane].v[r] = gain_of(reference.histories[r]);
      });
      return largest_bits(values[lane]);
    });
    const std::uint32_t exponent = reference_exponent(max_bits);
    const auto sum = [&](auto term) {
      return warp.sum([&](unsigned lane) {
        float total = 0;
        GOSSAMER_UNROLL
        for (unsigned r = 0; r < 8; ++r)
          total += term(gains[lane].v[r],
                        float_of(magnitude_bits(values[lane].v[r])) * reference_factor(exponent));
        return total;
      });
    };
    const float products = sum([](float gain, float size) { return gain * size; });
    const float squares = sum([](float, float size) { return size * size; });
    const float gain_squares = sum([](float gain, float) { return gain * gain; });
    const std::uint16_t scale = sign_scale_of(products, squares, gain_squares, exponent);

    // Lane r keeps word r, so that one store writes the tile.
    typename Warp::template PerLane<std::uint32_t> words{};
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r) {
      const std::uint32_t word =
          warp.ballot([&](unsigned lane) { return is_negative(values[lane].v[r]) != 0; });
      warp.each([&](unsigned lane) {
        if (lane == r) words[lane] = word;
      });
    }
    warp.each([&](unsigned lane) {
      if (max_bits >= rejected_bits(Code::sign)) status->rejected = 1;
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
  // An invalid scale is flagged and replaced by 0.
  GOSSAMER_HD std::uint32_t load_scale(const std::byte* from) const {
    const std::uint32_t scale = load_any<std::uint16_t>(from);
    if (valid_scale(Code::sign, float_of(scale << 16))) return scale;
    status->rejected = 1;
    return 0;
  }

  // Returns the sum of the squares of d.
  template <class Warp>
  GOSSAMER_HD double mix(Warp& warp, const EdgeTile& tile) const {
    const float scale = common_scale(load_scale(own + tile.scale), load_scale(theirs + tile.scale));
    const ReferenceFormat format = *tile.reference.formats;
    typename Warp::template PerLane<ReferenceLane> moved;
    const float gain_squares = warp.sum([&](unsigned lane) {
      moved[lane] = tile.unpack(lane);
      Float8 model = tile.load(x, lane);
      const Float8 start = origin != nullptr ? tile.load(origin, lane) : Float8{};
      float total = 0;
      tile.for_elements(lane, [&](unsigned r, unsigned i) {
        const std::uint32_t q_sign = code_at<Code::sign>(own + tile.codes, tile.count, i),
                            p_sign = code_at<Code::sign>(theirs + tile.codes, tile.count, i);
        std::uint32_t& history = moved[lane].histories[r];
        const std::uint32_t reversals = format.reversals(history, q_sign, p_sign);
        const float gain = gain_of(history), share = share_of(reversals);
        const float q = decode_element(Code::sign, q_sign, gain * scale),
                    p = decode_element(Code::sign, p_sign, gain * scale);
        moved[lane].values.v[r] += 0.5f * (q + p);
        history = next_history(history, reversals, q_sign, p_sign);
        model.v[r] = (model.v[r] - start.v[r]) + weight * share * (p - q);
        if (q_sign != p_sign) total += (share * gain) * (share * gain);
      });
      // Storing last lets all loads overlap, although `out` may alias them.
      tile.for_elements(lane, [&](unsigned r, unsigned i) { out[tile.first + i] = model.v[r]; });
      return total;
    });
    warp.each([](unsigned) {});  // all lanes have read the format before it is replaced
    tile.pack(warp, moved, scale, status);
    return sign_mix_squares(weight, scale, gain_squares);
  }
};

}  // namespace gossamer::device
