// Device kernels that validate dense payloads and decode several of them in one pass.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/codec_header.h"
#include "kernels/device/tile_kernels.h"

namespace gossamer::device {

// Device-side form of DecodeInto (kernels/compressor.h), with the payload weights for one pass.
struct DecodePass {
  DecodeTo target = DecodeTo::add;
  const float* local = nullptr;
  float* out = nullptr;
  float* sum = nullptr;
  double* wide = nullptr;
  double wide_weight = 1;
  bool accumulates = false;  // `out` holds the partial sum from an earlier pass
  unsigned payloads = 0;
  float weights[kPayloadsPerPass] = {};

  GOSSAMER_HD bool uses_own() const { return target == DecodeTo::difference || target == DecodeTo::replica; }
  GOSSAMER_HD bool begins_with_out() const { return target == DecodeTo::add || accumulates; }

  // Returns the contribution of payload p, with decoded value q, for targets add, assign and difference.
  GOSSAMER_HD float term(unsigned p, float q, float local_value) const {
    return weights[p] * (target == DecodeTo::difference ? q - local_value : q);
  }
  // Applies DecodeTo::replica to one element.
  GOSSAMER_HD void update_replica(float q, float local_value, float* out_value, float* sum_value) const {
    *out_value += q;
    *sum_value += weights[0] * (*out_value - local_value);
  }
  GOSSAMER_HD void widen(std::uint64_t i, float q) const { wide[i] += wide_weight * static_cast<double>(q); }
};

struct DecodeWork {
  Quantizer quantizer;
  DecodePass into;
  bool one_scale = false;
  const std::byte* from[kPayloadsPerPass] = {};
  Chunks chunks;  // chunk table of the dense vector
  Status* status = nullptr;
};

template <Code kCode>
struct Decode {
  DecodeWork work;

  static constexpr std::size_t kBits = code_bits(kCode);

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(work.chunks.tiles, kTilesPerWarp); }

  // Writes nothing if a payload failed validation.
  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const bool rejected =
        warp.ballot([&](unsigned) { return work.status->rejected != 0 || work.status->bad_scale != 0; }) != 0;
    if (rejected) return;
    for_tiles_of_warp(work.chunks, index, [&](std::uint32_t c, std::uint64_t tile, std::uint64_t left) {
      const Chunk& chunk = work.chunks.table[c];
      const Location at{.first = chunk.first + tile * kTile,
                        .count = left < kTile ? left : kTile,
                        .codes = chunk.codes + tile * tile_stride(kCode, kTile),
                        .scale = chunk.scales + (work.one_scale ? 0 : 4 * tile)};
      if (at.count == kTile)
        full_tile(warp, at);
      else
        partial_tile(warp, at);
    });
  }

 private:
  struct Location {
    std::uint64_t first, count;
    std::uint64_t codes, scale;  // byte offsets in a payload
  };

  GOSSAMER_HD float scale_of(unsigned payload, const Location& at) const {
    return has_scale(kCode) ? load_any<float>(work.from[payload] + at.scale) : 1.0f;
  }

  // Loads the eight codes that belong to `lane` in a full tile.
  GOSSAMER_HD static Code8 get(const std::byte* tile, unsigned lane) {
    constexpr std::uint32_t kMask = kBits == 32 ? ~0u : (1u << kBits % 32) - 1;
    Code8 c;
    if constexpr (kBits >= 8) {
      const auto low = load_any<Words<kBits / 8>>(tile + kBits / 2 * lane),
                 high = load_any<Words<kBits / 8>>(tile + kBits / 2 * (kLanes + lane));
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 4; ++i) {
        c.v[i] = low.v[i * kBits / 32] >> (i * kBits % 32) & kMask;
        c.v[4 + i] = high.v[i * kBits / 32] >> (i * kBits % 32) & kMask;
      }
    } else if constexpr (kBits >= 2) {
      const unsigned word = kBits == 4 ? lane : lane % 16, shift = word == lane ? 0 : 2;
      const auto all = load_any<std::uint32_t>(tile + 4 * word) >> shift;
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 4; ++i) {
        c.v[i] = all >> (8 * i) & kMask;
        c.v[4 + i] = all >> (8 * i + 4) & kMask;
      }
    } else {
      const auto low = static_cast<std::uint32_t>(tile[lane / 2]) >> (lane % 2 * 4),
                 high = static_cast<std::uint32_t>(tile[16 + lane / 2]) >> (lane % 2 * 4);
      GOSSAMER_UNROLL
      for (unsigned i = 0; i < 4; ++i) {
        c.v[i] = low >> i & 1u;
        c.v[4 + i] = high >> i & 1u;
      }
    }
    return c;
  }

  template <class Warp>
  GOSSAMER_HD void full_tile(Warp& warp, const Location& at) const {
    const DecodePass& into = work.into;
    const std::uint64_t first = at.first;
    const std::uint32_t max_bits = warp.max([&](unsigned lane) -> std::uint32_t {
      if (into.target == DecodeTo::replica || into.target == DecodeTo::wide) {
        const Code8 codes = get(work.from[0] + at.codes, lane);
        const float scale = scale_of(0, at);
        if (into.target == DecodeTo::wide) {
          GOSSAMER_UNROLL
          for (int i = 0; i < 8; ++i)
            into.widen(first + 4 * lane + static_cast<unsigned>(i) + (i < 4 ? 0 : kTile / 2 - 4),
                       decode_element(kCode, codes.v[i], scale));
          return 0;
        }
        Float8 out = load_eight(into.out + first, lane), sum = load_eight(into.sum + first, lane);
        const Float8 local = load_eight(into.local + first, lane);
        GOSSAMER_UNROLL
        for (int i = 0; i < 8; ++i)
          into.update_replica(decode_element(kCode, codes.v[i], scale), local.v[i], &out.v[i], &sum.v[i]);
        store_eight(out, into.out + first, lane);
        store_eight(sum, into.sum + first, lane);
        return 0;
      }
      Float8 sum{}, local{};
      if (into.begins_with_out()) sum = load_eight(into.out + first, lane);
      if (into.uses_own()) local = load_eight(into.local + first, lane);
      for (unsigned p = 0; p < into.payloads; ++p) {
        const Code8 codes = get(work.from[p] + at.codes, lane);
        const float scale = scale_of(p, at);
        GOSSAMER_UNROLL
        for (int i = 0; i < 8; ++i)
          sum.v[i] += into.term(p, decode_element(kCode, codes.v[i], scale), local.v[i]);
      }
      store_eight(sum, into.out + first, lane);
      return largest_bits(sum);
    });
    report_non_finite(warp, max_bits);
  }

  // Flags a non-finite result. Only needed for the unscaled formats (fp32 and bf16).
  template <class Warp>
  GOSSAMER_HD void report_non_finite(Warp& warp, std::uint32_t max_bits) const {
    if constexpr (!has_scale(kCode))
      if (max_bits >= kInfinityBits &&
          (work.into.target == DecodeTo::assign || work.into.target == DecodeTo::difference))
        warp.once([&] { work.status->non_finite = 1; });
  }

  template <class Warp>
  GOSSAMER_HD void partial_tile(Warp& warp, const Location& at) const {
    const DecodePass& into = work.into;
    const std::size_t stride = tile_stride(kCode, at.count);
    const std::uint32_t max_bits = warp.max([&](unsigned lane) {
      std::uint32_t largest = 0;
      for (std::uint64_t i = lane; i < at.count; i += kLanes) {
        const std::uint64_t e = at.first + i;
        if (into.target == DecodeTo::replica) {
          into.update_replica(decoded(0, at, stride, i), into.local[e], into.out + e, into.sum + e);
        } else if (into.target == DecodeTo::wide) {
          into.widen(e, decoded(0, at, stride, i));
        } else {
          float sum = into.begins_with_out() ? into.out[e] : 0.0f;
          for (unsigned p = 0; p < into.payloads; ++p)
            sum += into.term(p, decoded(p, at, stride, i), into.uses_own() ? into.local[e] : 0.0f);
          into.out[e] = sum;
          largest = larger(largest, magnitude_bits(sum));
        }
      }
      return largest;
    });
    report_non_finite(warp, max_bits);
  }

  GOSSAMER_HD float decoded(unsigned payload, const Location& at, std::size_t stride, std::uint64_t i) const {
    const std::byte* const tile = work.from[payload] + at.codes;
    std::uint32_t code = 0;
    if constexpr (kBits >= 8) {
      for (std::size_t b = 0; b < kBits / 8; ++b)
        code |= static_cast<std::uint32_t>(tile[i * kBits / 8 + b]) << (8 * b);
    } else if constexpr (kBits == 1) {
      code = static_cast<std::uint32_t>(tile[i / 8]) >> (i % 8) & 1u;
    } else {
      code = static_cast<std::uint32_t>(tile[i % stride]) >> (kBits * (i / stride)) & ((1u << kBits) - 1);
    }
    return decode_element(kCode, code, scale_of(payload, at));
  }
};

// Validates the header, scales and floating-point values of a payload. The host validates the length.
struct Check {
  const std::byte* payload = nullptr;
  CodecHeader expected;
  bool has_header = true;
  Code code = Code::f32;
  std::uint64_t scales = 0;  // number of scales
  std::uint64_t scales_at = kCodecHeaderSize;
  std::uint64_t values = 0;  // number of fp32 or bf16 values to check
  std::uint64_t values_at = 0;
  Status* status = nullptr;

  static constexpr std::uint64_t kPerWarp = 4 * kTile;
  static constexpr std::size_t kSeed = offsetof(CodecHeader, seed);  // the header check skips the seed

  GOSSAMER_HD std::uint64_t warps() const {
    return 1 + ceil_div(scales > values ? scales : values, kPerWarp);
  }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) {
      warp.each([&](unsigned lane) {
        if (!has_header || lane >= sizeof expected / 4 || lane == kSeed / 4 || lane == kSeed / 4 + 1) return;
        const auto ours = load_any<std::uint32_t>(reinterpret_cast<const std::byte*>(&expected) + 4 * lane);
        if (load_any<std::uint32_t>(payload + 4 * lane) != ours) status->rejected = 1;
      });
      return;
    }
    const std::uint64_t begin = (index - 1) * kPerWarp;
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = begin + lane; i < begin + kPerWarp; i += kLanes) {
        if (i < scales && !valid_scale(code, load_any<float>(payload + scales_at + 4 * i)))
          Warp::atomic_max(&status->bad_scale, ~i);
        if (i < values && coded_magnitude(code, payload + values_at, i) >= kInfinityBits)
          status->non_finite = 1;
      }
    });
  }
};

}  // namespace gossamer::device
