// Device kernels for packed references (kernels/edge_reference.h). edge_tile.h divides their work among
// lanes.
//
// Every Status is in host memory, so it must not be read.
#pragma once

#include <cfloat>
#include <cstddef>
#include <cstdint>

#include "kernels/device/decode_kernels.h"
#include "kernels/device/lane_reference.h"

namespace gossamer::device {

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

  GOSSAMER_HD LaneValues load(const EdgeTile& tile) const {
    const SnapshotTensor from = snapshot_of(tile);
    if (!from.is_bf16) return tile.load(static_cast<const float*>(from.data));
    const LanePairs pairs = tile.load(static_cast<const std::uint16_t*>(from.data));
    LaneValues values;
    unrolled<kLaneElements>(
        [&](unsigned e) { values.v[e] = bf16_in(pairs.v[e % kLanePairs], e / kLanePairs); });
    return values;
  }

  GOSSAMER_HD void store(const EdgeTile& tile, const LaneValues& values, const Store16Bit& rounding) const {
    const SnapshotTensor to = snapshot_of(tile);
    if (!to.is_bf16) return tile.store(values, static_cast<float*>(to.data));
    const auto code = [&](unsigned e) { return rounding.encode(values.v[e], tile.first + tile.position(e)); };
    LanePairs pairs;
    unrolled<kLanePairs>([&](unsigned j) { pairs.v[j] = low_halves(code(j), code(j + kLanePairs)); });
    tile.store(pairs, static_cast<std::uint16_t*>(to.data));
  }

  // Returns the end of the exchanges that have the hop of exchange `first`.
  GOSSAMER_HD std::uint32_t end_of_hop(std::uint32_t first) const {
    std::uint32_t end = first + 1;
    while (end < count && exchanges[end].hop == exchanges[first].hop) ++end;
    return end;
  }

  // Requests the exchanges' data at once. Otherwise, each would wait for its memory after the one before.
  GOSSAMER_HD void prefetch(const EdgeTiles& tiles, const EdgeTile& tile) const {
    for (std::uint32_t e = 0; e < count && tile.is_full(); ++e) {
      const HeldExchange exchange = exchanges[e];
      const ReferenceTiles reference = tiles.of(tile, exchange.reference);
      device::prefetch(reference.codes + kLaneElements * tile.lane);
      const std::byte* const payload = tile.lane % 2 == 0 ? exchange.own : exchange.theirs;
      const void* const part = payload + (tile.lane < 2 ? tile.signs : tile.scale);
      device::prefetch(tile.lane < 4 ? part : reference.formats);
    }
  }
};

GOSSAMER_HD inline void add_values(const LaneValues& term, LaneValues& sum) {
  unrolled<kLaneElements>([&](unsigned e) { sum.v[e] += term.v[e]; });
}

GOSSAMER_HD inline void subtract_values(const LaneValues& term, LaneValues& from) {
  unrolled<kLaneElements>([&](unsigned e) { from.v[e] -= term.v[e]; });
}

// Adds up the lanes' squares of a correction. Collective in the warp.
template <class Warp>
GOSSAMER_HD void report_squares(Warp& warp, double of_lane, double* squared_norm, Status* status) {
  const double squares = warp.sum([&](unsigned) { return of_lane; });
  warp.once([&] {
    if (squared_norm != nullptr) Warp::add(squared_norm, squares);
    if (!(squares <= DBL_MAX)) set_flag(&status->non_finite);
  });
}

// Completes an exchange for a tile, and adds its correction to `sum`. Returns the lane's squares of that.
template <class Warp>
GOSSAMER_HD double complete_exchange(Warp& warp, const EdgeTile& tile, const ReferenceTiles& packed,
                                     const HeldExchange& exchange, LaneValues& sum, Status* status) {
  const LaneReference reference = LaneReference::load(tile, packed);
  const MovedReference moved = reference.mix(LaneSigns::load(warp, tile, exchange, status), sum);
  const LaneReference rounded = LaneReference::round(warp, tile, moved, status);
  warp.each([](unsigned) {});  // all lanes have read the format before one replaces it
  rounded.store(tile, packed);
  return moved.squares;
}

struct PackReference {
  EdgeTiles tiles;
  const float* x = nullptr;
  unsigned padding = 0;  // bytes after the formats
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return tiles.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0 && warp.lane() < padding / sizeof(ReferenceFormat))
      tiles.reference.formats[tiles.chunks.tiles + warp.lane()] = {};
    tiles.for_each(index, warp.lane(), [&](const EdgeTile& tile) {
      LaneReference::round(warp, tile, {tile.load(x + tile.first)}, status).store(tile, tiles.of(tile));
    });
  }
};

struct UnpackReference {
  EdgeTiles tiles;
  float* x = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return tiles.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    tiles.for_each(index, warp.lane(), [&](const EdgeTile& tile) {
      const LaneReference reference = LaneReference::load(tile, tiles.of(tile));
      LaneValues values;
      unrolled<kLaneElements>([&](unsigned e) { values.v[e] = reference.value(e); });
      if (largest_in_tile(warp, values) >= kInfinityBits)
        set_flag(&status->rejected);
      else
        tile.store(values, x + tile.first);
    });
  }
};

struct EncodeSigns {
  static constexpr unsigned kMinBlocks = kMinEdgeBlocks;

  EdgeTiles tiles;
  HeldRound round;
  std::byte* payload = nullptr;
  CodecHeader header = {};
  std::uint64_t scales_end = 0, codes_at = 0;  // as in EncodeWork
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return tiles.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) {
      // write_header() pads with whole words.
      if (scales_end % 4 != 0) warp.once([&] { store_any(std::uint16_t{0}, payload + scales_end); });
      write_header(warp, header, scales_end + scales_end % 4, codes_at, payload);
    }
    tiles.for_each(index, warp.lane(), [&](const EdgeTile& tile) {
      if (tile.is_full()) prefetch(tiles.of(tile).codes + kLaneElements * tile.lane);
      round.prefetch(tiles, tile);
      const LaneValues model = mixed_model(warp, tile);
      auto* const packed = reinterpret_cast<std::byte*>(tiles.reference.codes);
      encode(warp, tile, model, reference_after(warp, tile, packed, round.count));
    });
  }

 private:
  // Returns the reference `packed` as the first `count` exchanges leave it.
  template <class Warp>
  GOSSAMER_HD LaneReference reference_after(Warp& warp, const EdgeTile& tile, std::byte* packed,
                                            std::uint32_t count) const {
    LaneReference reference = LaneReference::load(tile, tiles.of(tile, packed));
    for (std::uint32_t e = 0; e < count; ++e) {
      if (round.exchanges[e].reference != packed) continue;
      LaneValues unused{};
      const MovedReference moved =
          reference.mix(LaneSigns::load(warp, tile, round.exchanges[e], status), unused);
      reference = LaneReference::round(warp, tile, moved, status);
    }
    return reference;
  }

  template <class Warp>
  GOSSAMER_HD void add_correction(Warp& warp, const EdgeTile& tile, std::uint32_t e, LaneValues& sum) const {
    const HeldExchange exchange = round.exchanges[e];
    const LaneReference reference = reference_after(warp, tile, exchange.reference, e);
    reference.mix(LaneSigns::load(warp, tile, exchange, status), sum);
  }

  template <class Warp>
  GOSSAMER_HD LaneValues mixed_model(Warp& warp, const EdgeTile& tile) const {
    LaneValues model = round.load(tile);
    for (std::uint32_t first = 0, end = 0; first < round.count; first = end) {
      end = round.end_of_hop(first);
      if (end - first == 1) {
        add_correction(warp, tile, first, model);
        continue;
      }
      LaneValues sum{};
      for (std::uint32_t e = first; e < end; ++e) add_correction(warp, tile, e, sum);
      add_values(sum, model);
    }
    return model;
  }

  template <class Warp>
  GOSSAMER_HD void encode(Warp& warp, const EdgeTile& tile, LaneValues distances,
                          const LaneReference& reference) const {
    std::uint32_t signs = 0;
    unrolled<kLaneElements>([&](unsigned e) {
      distances.v[e] -= reference.value(e);
      signs |= is_negative(distances.v[e]) << e;
    });
    const std::uint32_t max_bits = largest_in_tile(warp, distances), exponent = reference_exponent(max_bits);
    if (max_bits >= rejected_bits(Code::sign)) set_flag(&status->rejected);

    const auto gain = [&](unsigned e) { return bf16_in(reference.gains(e % kLanePairs), e / kLanePairs); };
    float products[kLaneColumns] = {}, squares[kLaneColumns] = {}, gain_squares = 0;
    unrolled<kLaneElements>([&](unsigned e) {
      const float size = std::fabs(distances.v[e]) * reference_factor(exponent);
      products[e % kLaneColumns] += gain(e) * size;
      squares[e % kLaneColumns] += size * size;
      gain_squares += gain(e) * gain(e);
    });
    if (!tile.is_full())
      unrolled<kLaneElements>([&](unsigned e) { gain_squares -= tile.has(e) ? 0 : gain(e) * gain(e); });

    const auto total = [&](float value) {
      return over_tile(warp, value, [](float a, float b) { return a + b; });
    };
    const auto fold = [&](float(&columns)[kLaneColumns]) {
      unrolled<kLaneColumns>([&](unsigned column) { columns[column] = total(columns[column]); });
      return (columns[0] + columns[2]) + (columns[1] + columns[3]);
    };
    const std::uint16_t scale = sign_scale_of(fold(products), fold(squares), total(gain_squares), exponent);
    if (tile.leads()) store_any(scale, payload + tile.scale);
    tile.store_signs(transpose_signs(warp, signs), payload);
  }
};

// The operands are as in SignMix, with null for an empty vector.
struct MixSigns {
  static constexpr unsigned kMinBlocks = kMinEdgeBlocks;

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

  GOSSAMER_HD std::uint64_t warps() const { return tiles.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) {
      check_header(warp, own, expected, status);
      check_header(warp, theirs, expected, status);
    }
    double squares = 0;
    tiles.for_each(index, warp.lane(), [&](const EdgeTile& tile) {
      LaneValues model = tile.load(x + tile.first);
      if (origin != nullptr) subtract_values(tile.load(origin + tile.first), model);
      squares += complete_exchange(warp, tile, tiles.of(tile), {own, theirs, nullptr, weight}, model, status);
      tile.store(model, out + tile.first);
    });
    report_squares(warp, squares, squared_norm, status);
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
        if (at >= kCodecHeaderSize) LaneSigns::checked_scale(load_any<std::uint16_t>(payload + at), status);
    });
  }
};

// The kernel of finish_round(). REQUIRES: the round has an exchange.
struct FinishRound {
  static constexpr unsigned kMinBlocks = kMinEdgeBlocks;

  EdgeTiles tiles;  // with any of the references
  HeldRound round;
  bool in_place = false;  // these two are as in SignRound
  std::uint32_t rounding = 0;
  double* squared_norm = nullptr;
  CodecHeader expected = {};
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return tiles.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0)
      for (std::uint32_t e = 0; e < round.count; ++e)
        check_header(warp, round.exchanges[e].theirs, expected, status);
    double squares = 0;
    tiles.for_each(index, warp.lane(), [&](const EdgeTile& tile) { squares += finish(warp, tile); });
    report_squares(warp, squares, squared_norm, status);
  }

 private:
  // Completes the exchanges from `first` to `end`, and adds their correction to `model`. Returns its squares.
  template <class Warp>
  GOSSAMER_HD double mix_hop(Warp& warp, const EdgeTile& tile, std::uint32_t first, std::uint32_t end,
                             LaneValues& model) const {
    const auto complete = [&](std::uint32_t e, LaneValues& sum) {
      const HeldExchange exchange = round.exchanges[e];
      const double squares =
          complete_exchange(warp, tile, tiles.of(tile, exchange.reference), exchange, sum, status);
      warp.each([](unsigned) {});  // a later hop may read the format
      return squares;
    };
    if (end - first == 1) return complete(first, model);
    LaneValues sum{};
    double separate = 0, squares = 0;
    for (std::uint32_t e = first; e < end; ++e) separate += complete(e, sum);
    add_values(sum, model);
    unrolled<kLaneElements>([&](unsigned e) { squares += double{sum.v[e]} * sum.v[e]; });
    return separate <= DBL_MAX ? squares : separate;
  }

  // The correction is the model after the earlier hops, minus the snapshot, plus that of the last hop.
  template <class Warp>
  GOSSAMER_HD double finish(Warp& warp, const EdgeTile& tile) const {
    round.prefetch(tiles, tile);
    LaneValues values{};
    if (in_place || round.exchanges[0].hop < round.hop) values = round.load(tile);
    double squares = 0;
    for (std::uint32_t first = 0, end = 0; first < round.count; first = end) {
      end = round.end_of_hop(first);
      squares += mix_hop(warp, tile, first, end, values);
      const bool is_earlier = !in_place && round.exchanges[first].hop < round.hop;
      if (is_earlier && (end == round.count || round.exchanges[end].hop == round.hop))
        subtract_values(round.load(tile), values);
    }
    // With a constant argument, the compiler drops the random bits where they are not needed.
    if (in_place)
      round.store(tile, values, {.stochastic = true, .counter = rounding});
    else
      round.store(tile, values, {});
    return squares;
  }
};

}  // namespace gossamer::device
