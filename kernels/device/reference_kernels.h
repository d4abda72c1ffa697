// Device kernels for packed references (kernels/edge_reference.h).
//
// Lane l handles elements l, l + 32, ... of a tile, so each ballot yields one word of signs. Elements beyond
// the end of a partial tile are zeros. Every Status is in host memory, so it must not be read.
//
// These kernels are limited by their instructions rather than by memory. So the arithmetic covers all eight
// elements of a lane without testing their bounds, and only partial tiles pay for masking.
#pragma once

#include <cfloat>
#include <cstddef>
#include <cstdint>

#include "kernels/device/convert_kernels.h"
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
  std::uint32_t chunk;
  std::uint64_t in_chunk;  // the index of its first element there

  GOSSAMER_HD bool is_full() const { return count == kTile; }

  // Calls visit(index in the lane's Float8, index in the tile) for the elements of `lane`.
  template <class Visit>
  GOSSAMER_HD void for_elements(unsigned lane, const Visit& visit) const {
    if (is_full()) {
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) visit(r, kLanes * r + std::size_t{lane});
      return;
    }
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r)
      if (kLanes * r + lane < count) visit(r, kLanes * r + std::size_t{lane});
  }

  // Sets the values of `lane` that are beyond the end of the tile to zero.
  GOSSAMER_HD void clear_padding(unsigned lane, Float8& values) const {
    if (is_full()) return;
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r)
      if (kLanes * r + lane >= count) values.v[r] = 0;
  }

  // Returns the sign bits of the elements of `lane`.
  GOSSAMER_HD Code8 load_signs(const std::byte* payload, unsigned lane) const {
    const std::byte* const bits = payload + codes;
    Code8 signs{};
    if (is_full() && aligned(bits, alignof(Words<2>))) {
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; r += 2) {
        const Words<2> words = reinterpret_cast<const Words<2>*>(bits)[r / 2];
        signs.v[r] = words.v[0] >> lane & 1u;
        signs.v[r + 1] = words.v[1] >> lane & 1u;
      }
      return signs;
    }
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r)
      if (kLanes * r + lane < count) signs.v[r] = code_at<Code::sign>(bits + 4 * r, count, lane);
    return signs;
  }

  GOSSAMER_HD Float8 load(const float* vector, unsigned lane) const {
    Float8 values{};
    for_elements(lane, [&](unsigned r, std::size_t i) { values.v[r] = vector[first + i]; });
    return values;
  }

  GOSSAMER_HD ReferenceLane unpack(unsigned lane) const {
    std::int32_t packed[8] = {};
    for_elements(lane, [&](unsigned r, std::size_t i) { packed[r] = reference.codes[i]; });
    const ReferenceFormat format = *reference.formats;
    ReferenceLane elements;
    GOSSAMER_UNROLL
    for (unsigned r = 0; r < 8; ++r) {
      elements.values.v[r] = format.value(packed[r]);
      elements.histories[r] = format.history(packed[r]);
    }
    return elements;
  }

  template <class Warp, class Lanes>
  GOSSAMER_HD void pack(Warp& warp, Lanes& lanes, float sign_scale, Status* status) const {
    const std::uint32_t max_bits = warp.max([&](unsigned lane) { return largest_bits(lanes[lane].values); });
    if (max_bits >= kInfinityBits) return warp.once([&] { set_flag(&status->non_finite); });
    const ReferenceFormat format = reference_format(max_bits, sign_scale);
    warp.each([&](unsigned lane) {
      if (lane == 0) *reference.formats = format;
      for_elements(lane, [&](unsigned r, std::size_t i) {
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
                     .scale = chunk.scales + kSignScaleBytes * tile,
                     .chunk = c,
                     .in_chunk = tile * kTile});
    });
  }

  // Returns the same tile of another reference.
  GOSSAMER_HD EdgeTile of_edge(EdgeTile tile, std::byte* packed) const {
    const std::ptrdiff_t formats_at =
        reinterpret_cast<std::byte*>(tile.reference.formats) - reinterpret_cast<std::byte*>(reference.codes);
    tile.reference = {reinterpret_cast<std::int16_t*>(packed) + tile.first,
                      reinterpret_cast<ReferenceFormat*>(packed + formats_at)};
    return tile;
  }
};

// An invalid scale is flagged and replaced by 0.
GOSSAMER_HD inline std::uint32_t load_sign_scale(const std::byte* from, Status* status) {
  const std::uint32_t scale = load_any<std::uint16_t>(from);
  if (valid_scale(Code::sign, float_of(scale << 16))) return scale;
  set_flag(&status->rejected);
  return 0;
}

// One tile of a reference in registers.
template <class Warp>
struct OpenReference {
  using Values = typename Warp::template PerLane<Float8>;

  typename Warp::template PerLane<ReferenceLane> lanes;
  ReferenceFormat format;
  float scale = 0;  // of the last exchange

  GOSSAMER_HD OpenReference(Warp& warp, const EdgeTile& tile) : format(*tile.reference.formats) {
    warp.each([&](unsigned lane) { lanes[lane] = tile.unpack(lane); });
  }

  // Moves the reference without rounding it, and adds d to `sum`. Returns the sum of the squares of d.
  GOSSAMER_HD double exchange(Warp& warp, const EdgeTile& tile, const HeldExchange& payloads, Values& sum,
                              Status* status) {
    scale = common_scale(load_sign_scale(payloads.own + tile.scale, status),
                         load_sign_scale(payloads.theirs + tile.scale, status));
    const float gain_squares = warp.sum([&](unsigned lane) {
      float total = 0;
      const Code8 own_signs = tile.load_signs(payloads.own, lane);
      const Code8 their_signs = tile.load_signs(payloads.theirs, lane);
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) {
        const std::uint32_t q_sign = own_signs.v[r], p_sign = their_signs.v[r];
        std::uint32_t& history = lanes[lane].histories[r];
        const std::uint32_t reversals = format.reversals(history, q_sign, p_sign);
        const float gain = gain_of(history), share = share_of(reversals);
        const float q = decode_element(Code::sign, q_sign, gain * scale),
                    p = decode_element(Code::sign, p_sign, gain * scale);
        lanes[lane].values.v[r] += 0.5f * (q + p);
        history = next_history(history, reversals, q_sign, p_sign);
        sum[lane].v[r] += payloads.weight * share * (p - q);
        if (q_sign != p_sign) total += (share * gain) * (share * gain);
      }
      // The signs of the padding agree, so it has moved only the reference.
      tile.clear_padding(lane, lanes[lane].values);
      return total;
    });
    return sign_mix_squares(payloads.weight, scale, gain_squares);
  }

  // Has the effect of packing and unpacking.
  GOSSAMER_HD void round(Warp& warp) {
    format =
        reference_format(warp.max([&](unsigned lane) { return largest_bits(lanes[lane].values); }), scale);
    warp.each([&](unsigned lane) {
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) {
        const std::int16_t code = format.code(lanes[lane].values.v[r], lanes[lane].histories[r]);
        lanes[lane].values.v[r] = format.value(code);
        lanes[lane].histories[r] = format.history(code);
      }
    });
  }
};

// The snapshot of one non-empty tensor.
struct SnapshotTensor {
  void* data;
  std::uint64_t is_bf16;  // leaves no padding, because tables are compared by their bytes
};

// A SignRound in device memory.
struct HeldRound {
  float* flat = nullptr;
  const SnapshotTensor* tensors = nullptr;  // replaces `flat`; by chunk
  const HeldExchange* exchanges = nullptr;
  std::uint32_t count = 0, hop = 0;

  GOSSAMER_HD SnapshotTensor snapshot_of(const EdgeTile& tile) const {
    if (tensors == nullptr) return {flat + tile.first, 0};
    const SnapshotTensor tensor = tensors[tile.chunk];
    return {static_cast<std::byte*>(tensor.data) + tile.in_chunk * (tensor.is_bf16 ? 2 : 4), tensor.is_bf16};
  }

  GOSSAMER_HD Float8 load(const EdgeTile& tile, unsigned lane) const {
    const SnapshotTensor from = snapshot_of(tile);
    Float8 values{};
    const auto load_all = [&](FloatType type) {
      tile.for_elements(lane,
                        [&](unsigned r, std::size_t i) { values.v[r] = load_as_float(from.data, type, i); });
    };
    // With a constant type, the elements need no test of their own.
    if (from.is_bf16)
      load_all(FloatType::bf16);
    else
      load_all(FloatType::fp32);
    return values;
  }

  GOSSAMER_HD void store(const EdgeTile& tile, unsigned lane, const Float8& values) const {
    const SnapshotTensor to = snapshot_of(tile);
    const auto store_all = [&](FloatType type) {
      tile.for_elements(lane, [&](unsigned r, std::size_t i) { store_as(to.data, type, i, values.v[r]); });
    };
    if (to.is_bf16)
      store_all(FloatType::bf16);
    else
      store_all(FloatType::fp32);
  }

  // Returns the end of the exchanges that have the hop of exchange `first`.
  GOSSAMER_HD std::uint32_t end_of_hop(std::uint32_t first) const {
    std::uint32_t end = first + 1;
    while (end < count && exchanges[end].hop == exchanges[first].hop) ++end;
    return end;
  }
};

// Returns the start of a sum of corrections. A single one must keep the signs of its zeros.
GOSSAMER_HD inline Float8 empty_sum(std::uint32_t terms) {
  const float zero = float_of(terms == 1 ? 0x80000000u : 0u);
  return {{zero, zero, zero, zero, zero, zero, zero, zero}};
}

GOSSAMER_HD inline void add_eight(const Float8& term, Float8& sum) {
  GOSSAMER_UNROLL
  for (unsigned r = 0; r < 8; ++r) sum.v[r] += term.v[r];
}

GOSSAMER_HD inline void subtract_eight(const Float8& term, Float8& from) {
  GOSSAMER_UNROLL
  for (unsigned r = 0; r < 8; ++r) from.v[r] -= term.v[r];
}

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
          set_flag(&status->rejected);
        else
          tile.for_elements(lane, [&](unsigned r, std::size_t i) { x[tile.first + i] = values.v[r]; });
      });
    });
  }
};

struct EncodeSigns {
  EdgeTiles tiles;
  HeldRound round;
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
  // Returns the reference `packed` as the first `count` exchanges leave it.
  template <class Warp>
  GOSSAMER_HD OpenReference<Warp> reference_after(Warp& warp, const EdgeTile& tile, std::byte* packed,
                                                  std::uint32_t count) const {
    OpenReference<Warp> reference(warp, tiles.of_edge(tile, packed));
    for (std::uint32_t e = 0; e < count; ++e) {
      if (round.exchanges[e].reference != packed) continue;
      typename Warp::template PerLane<Float8> unused{};
      reference.exchange(warp, tile, round.exchanges[e], unused, status);
      reference.round(warp);
    }
    return reference;
  }

  template <class Warp>
  GOSSAMER_HD typename Warp::template PerLane<Float8> mixed_model(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> model, sum;
    warp.each([&](unsigned lane) { model[lane] = round.load(tile, lane); });
    for (std::uint32_t e = 0; e < round.count;) {
      const std::uint32_t end = round.end_of_hop(e);
      warp.each([&](unsigned lane) { sum[lane] = empty_sum(end - e); });
      for (; e < end; ++e) {
        const HeldExchange payloads = round.exchanges[e];
        reference_after(warp, tile, payloads.reference, e).exchange(warp, tile, payloads, sum, status);
      }
      warp.each([&](unsigned lane) { add_eight(sum[lane], model[lane]); });
    }
    return model;
  }

  template <class Warp>
  GOSSAMER_HD void encode(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> values = mixed_model(warp, tile), gains;
    OpenReference<Warp> edge =
        reference_after(warp, tile, reinterpret_cast<std::byte*>(tiles.reference.codes), round.count);
    const std::uint32_t max_bits = warp.max([&](unsigned lane) {
      const Float8 model = values[lane];
      const ReferenceLane& reference = edge.lanes[lane];
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) {
        values[lane].v[r] = model.v[r] - reference.values.v[r];
        gains[lane].v[r] = gain_of(reference.histories[r]);
      }
      tile.clear_padding(lane, gains[lane]);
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
      if (max_bits >= rejected_bits(Code::sign)) set_flag(&status->rejected);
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
      if (!(squares <= DBL_MAX)) set_flag(&status->non_finite);
    });
  }

 private:
  // Returns the sum of the squares of d.
  template <class Warp>
  GOSSAMER_HD double mix(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> model;
    warp.each([&](unsigned lane) {
      model[lane] = tile.load(x, lane);
      if (origin != nullptr) subtract_eight(tile.load(origin, lane), model[lane]);
    });
    OpenReference<Warp> reference(warp, tile);
    const double squares = reference.exchange(warp, tile, {own, theirs, nullptr, weight}, model, status);
    warp.each([&](unsigned lane) {
      tile.for_elements(lane, [&](unsigned r, std::size_t i) { out[tile.first + i] = model[lane].v[r]; });
    });
    tile.pack(warp, reference.lanes, reference.scale, status);
    return squares;
  }
};

// The kernel of hold_signs(). A payload consists of whole words.
struct HoldSigns {
  const std::byte* payload = nullptr;
  std::byte* copy = nullptr;
  CodecHeader expected = {};
  std::uint64_t scales_end = 0;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(expected.used, 4 * kElementsPerWarp); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) check_header(warp, payload, expected, status);
    const std::uint64_t begin = index * 4 * kElementsPerWarp,
                        end = smaller(begin + 4 * kElementsPerWarp, expected.used);
    warp.each([&](unsigned lane) {
      for (std::uint64_t at = begin + 4 * lane; at < end; at += 4 * kLanes)
        store_any(load_any<std::uint32_t>(payload + at), copy + at);
      for (std::uint64_t at = begin + kSignScaleBytes * lane; at < smaller(end, scales_end);
           at += kSignScaleBytes * kLanes)
        if (at >= kCodecHeaderSize) load_sign_scale(payload + at, status);
    });
  }
};

// The kernel of finish_round().
struct FinishRound {
  EdgeTiles tiles;  // with any of the references
  HeldRound round;
  double* squared_norm = nullptr;
  CodecHeader expected = {};
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(tiles.chunks); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0)
      for (std::uint32_t e = 0; e < round.count; ++e)
        check_header(warp, round.exchanges[e].theirs, expected, status);
    double squares = 0;
    tiles.for_each(index, [&](const EdgeTile& tile) { squares += finish(warp, tile); });
    warp.once([&] {
      if (squared_norm != nullptr) Warp::add(squared_norm, squares);
      if (!(squares <= DBL_MAX)) set_flag(&status->non_finite);
    });
  }

 private:
  // Completes the exchanges from `first` to `end`. Returns the squared norm of their correction, `sum`.
  template <class Warp, class Values>
  GOSSAMER_HD double mix_hop(Warp& warp, const EdgeTile& tile, std::uint32_t first, std::uint32_t end,
                             Values& sum) const {
    warp.each([&](unsigned lane) { sum[lane] = empty_sum(end - first); });
    double squares = 0;
    for (std::uint32_t e = first; e < end; ++e) {
      const HeldExchange payloads = round.exchanges[e];
      const EdgeTile edge = tiles.of_edge(tile, payloads.reference);
      OpenReference<Warp> reference(warp, edge);
      squares += reference.exchange(warp, edge, payloads, sum, status);
      edge.pack(warp, reference.lanes, reference.scale, status);
    }
    if (end - first == 1 || !(squares <= DBL_MAX)) return squares;
    return warp.sum([&](unsigned lane) {
      double total = 0;
      GOSSAMER_UNROLL
      for (unsigned r = 0; r < 8; ++r) total += double{sum[lane].v[r]} * sum[lane].v[r];
      return total;
    });
  }

  template <class Warp>
  GOSSAMER_HD double finish(Warp& warp, const EdgeTile& tile) const {
    typename Warp::template PerLane<Float8> origin, model, sum, last{};
    warp.each([&](unsigned lane) { model[lane] = origin[lane] = round.load(tile, lane); });
    double squares = 0;
    for (std::uint32_t first = 0, end = 0; first < round.count; first = end) {
      end = round.end_of_hop(first);
      squares += mix_hop(warp, tile, first, end, sum);
      if (round.exchanges[first].hop == round.hop)
        last = sum;
      else
        warp.each([&](unsigned lane) { add_eight(sum[lane], model[lane]); });
    }
    warp.each([&](unsigned lane) {
      Float8 correction = model[lane];
      subtract_eight(origin[lane], correction);
      add_eight(last[lane], correction);
      round.store(tile, lane, correction);
    });
    return squares;
  }
};

}  // namespace gossamer::device
