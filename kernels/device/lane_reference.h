// The arithmetic of kernels/reference_tiles.h for one lane's elements of a tile (edge_tile.h).
//
// Integer instructions limit these kernels, so the histories of two elements are handled in one word. Gains
// and shares are exact in bf16, and so fit into its halves too.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/device/edge_tile.h"

namespace gossamer::device {

// Returns a word with `half` in both halves.
GOSSAMER_HD constexpr std::uint32_t twice(std::uint32_t half) { return half * 0x10001U; }

inline constexpr std::uint32_t kBf16One = 0x3f80;
inline constexpr std::uint32_t kBf16Sign = 0x8000;
inline constexpr std::uint32_t kBf16Step = 0x40;  // from one gain or share to the next

// The largest magnitude of a tile, as a bit pattern. Collective in the warp.
template <class Warp>
GOSSAMER_HD std::uint32_t largest_in_tile(Warp& warp, const LaneValues& values) {
  std::uint32_t largest = 0;
  unrolled<kLaneElements>([&](unsigned e) { largest = larger(largest, magnitude_bits(values.v[e])); });
  return over_tile(warp, largest, [](std::uint32_t a, std::uint32_t b) { return larger(a, b); });
}

// The two payloads of an exchange.
struct LaneSigns {
  std::uint32_t own = 0;  // one bit per element
  std::uint32_t theirs = 0;
  float scale = 0;
  float weight = 0;

  // An invalid scale is flagged and replaced by 0. Collective in the warp.
  template <class Warp>
  GOSSAMER_HD static LaneSigns load(Warp& warp, const EdgeTile& tile, const HeldExchange& exchange,
                                    Status* status) {
    const std::uint32_t own_row = tile.load_signs(exchange.own);
    const std::uint32_t their_row = tile.load_signs(exchange.theirs);
    const std::uint32_t own_scale = load_any<std::uint16_t>(exchange.own + tile.scale);
    const std::uint32_t their_scale = load_any<std::uint16_t>(exchange.theirs + tile.scale);
    return {.own = transpose_signs(warp, own_row),
            .theirs = transpose_signs(warp, their_row),
            .scale = common_scale(checked_scale(own_scale, status), checked_scale(their_scale, status)),
            .weight = exchange.weight};
  }

  GOSSAMER_HD static std::uint32_t checked_scale(std::uint32_t scale, Status* status) {
    if (valid_scale(Code::sign, float_of(scale << 16))) return scale;
    set_flag(&status->rejected);
    return 0;
  }
};

// A reference that an exchange has moved, before it is rounded.
struct MovedReference {
  LaneValues values{};
  LanePairs histories{};
  float scale = 0;     // of that exchange
  double squares = 0;  // of the lane's part of the correction
};

struct LaneReference {
  LanePairs codes{};
  ReferenceFormat format;

  GOSSAMER_HD static LaneReference load(const EdgeTile& tile, const ReferenceTiles& from) {
    return {tile.load(reinterpret_cast<const std::uint16_t*>(from.codes)), *from.formats};
  }

  GOSSAMER_HD void store(const EdgeTile& tile, const ReferenceTiles& to) const {
    if (tile.leads()) *to.formats = format;
    tile.store(codes, reinterpret_cast<std::uint16_t*>(to.codes));
  }

  // Flags values that are not finite. Collective in the warp.
  template <class Warp>
  GOSSAMER_HD static LaneReference round(Warp& warp, const EdgeTile& tile, MovedReference moved,
                                         Status* status) {
    if (!tile.is_full())  // the signs of the padding agree, so they have moved it
      unrolled<kLaneElements>([&](unsigned e) { moved.values.v[e] = tile.has(e) ? moved.values.v[e] : 0; });
    const std::uint32_t max_bits = largest_in_tile(warp, moved.values);
    if (max_bits >= kInfinityBits) set_flag(&status->non_finite);
    LaneReference rounded{.format = reference_format(max_bits, moved.scale)};
    const auto code = [&](unsigned e) {
      return static_cast<std::uint16_t>(rounded.format.code(moved.values.v[e], 0));
    };
    unrolled<kLanePairs>([&](unsigned j) {
      const std::uint32_t histories = moved.histories.v[j] & twice(rounded.format.history_mask());
      rounded.codes.v[j] = low_halves(code(j), code(j + kLanePairs)) | histories;
    });
    return rounded;
  }

  GOSSAMER_HD float value(unsigned e) const {
    const std::uint32_t pair = codes.v[e % kLanePairs];
    return format.value(static_cast<std::int32_t>(e < kLanePairs ? pair << 16 : pair) >> 16);
  }

  GOSSAMER_HD std::uint32_t levels(unsigned j) const {
    return codes.v[j] & twice(format.history_mask() & kTopLevel);
  }
  // gain_of() for a pair.
  GOSSAMER_HD std::uint32_t gains(unsigned j) const { return twice(kBf16One) + (levels(j) * kBf16Step); }

  // Adds the correction of an exchange to `sum`. The compiler omits the result if the caller ignores it.
  GOSSAMER_HD MovedReference mix(const LaneSigns& signs, LaneValues& sum) const {
    MovedReference moved{.scale = signs.scale};
    float differences = 0;  // four times the sum of (share gain)^2 over the elements whose signs differ
    unrolled<kLanePairs>([&](unsigned j) {
      const std::uint32_t own = (signs.own << (15 - j)) & twice(kBf16Sign);
      const std::uint32_t theirs = (signs.theirs << (15 - j)) & twice(kBf16Sign);
      const std::uint32_t reversed = reversals(j, own, theirs);
      const std::uint32_t shares = twice(kBf16One) - (reversed * kBf16Step);
      moved.histories.v[j] =
          next_levels(j, reversed) | own >> (15 - kOwnSignBit) | theirs >> (15 - kTheirSignBit);
      unrolled<2>([&](unsigned half) {
        const unsigned e = j + (half * kLanePairs);
        const float own_gain = bf16_in(gains(j) | own, half);
        const float their_gain = bf16_in(gains(j) | theirs, half);
        const float q = own_gain * signs.scale;
        const float p = their_gain * signs.scale;
        const float share = bf16_in(shares, half);
        sum.v[e] += signs.weight * share * (p - q);
        moved.values.v[e] = value(e) + (0.5F * (q + p));
        const float difference = share * (their_gain - own_gain);
        differences += difference * difference;
      });
    });
    moved.squares = sign_mix_squares(signs.weight, signs.scale, 0.25F * differences);
    return moved;
  }

 private:
  // ReferenceFormat::reversals() for a pair, whose new signs are in the top bits of its halves.
  GOSSAMER_HD std::uint32_t reversals(unsigned j, std::uint32_t own, std::uint32_t theirs) const {
    const std::uint32_t counted = format.has_history != 0 ? twice(kBf16Sign) : 0;
    const std::uint32_t own_reversed = (own ^ codes.v[j] << (15 - kOwnSignBit)) & counted;
    const std::uint32_t theirs_reversed = (theirs ^ codes.v[j] << (15 - kTheirSignBit)) & counted;
    return (own_reversed >> 15) + (theirs_reversed >> 15) + (format.has_history != 0 ? 0 : twice(1));
  }

  // The levels of next_history() for a pair.
  GOSSAMER_HD std::uint32_t next_levels(unsigned j, std::uint32_t reversed) const {
    std::uint32_t biased = levels(j) + twice(8 + 1) - reversed;  // from 8 - 1 to 8 + 8
    biased -= biased >> 4 & twice(1);
    return biased & ((biased >> 3 & twice(1)) * kTopLevel);
  }
};

}  // namespace gossamer::device
