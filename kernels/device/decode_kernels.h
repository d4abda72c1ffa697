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
  // Validate the headers here instead of in Check. `status` is then in host memory, so it must not be read.
  bool deferred = false;
  CodecHeader expected = {};
};

// Compares all fields but the seed.
template <class Warp>
GOSSAMER_HD void check_header(Warp& warp, const std::byte* payload, const CodecHeader& expected,
                              Status* status) {
  constexpr std::size_t kSeed = offsetof(CodecHeader, seed);
  warp.each([&](unsigned lane) {
    if (lane >= sizeof expected / 4 || lane == kSeed / 4 || lane == kSeed / 4 + 1) return;
    const auto ours = load_any<std::uint32_t>(reinterpret_cast<const std::byte*>(&expected) + 4 * lane);
    if (load_any<std::uint32_t>(payload + 4 * lane) != ours) set_flag(&status->rejected);
  });
}

// Loads a scale. An invalid one is flagged and replaced by 0.
template <Code kCode>
GOSSAMER_HD float checked_scale(const std::byte* from, Status* status) {
  if constexpr (has_scale(kCode)) {
    const auto scale = load_any<float>(from);
    if (valid_scale(kCode, scale)) return scale;
    set_flag(&status->rejected);
  }
  return 0;
}

// Loads the eight codes that belong to `lane` in a full tile.
template <Code kCode>
GOSSAMER_HD Code8 lane_codes(const std::byte* tile, unsigned lane) {
  constexpr std::size_t kBits = code_bits(kCode);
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

// Loads code i of a partial tile of `count` elements.
template <Code kCode>
GOSSAMER_HD std::uint32_t code_at(const std::byte* tile, unsigned count, unsigned i) {
  constexpr unsigned kBits = code_bits(kCode);
  if constexpr (kBits >= 8) {
    std::uint32_t code = 0;
    for (unsigned b = 0; b < kBits / 8; ++b)
      code |= static_cast<std::uint32_t>(tile[i * kBits / 8 + b]) << (8 * b);
    return code;
  } else if constexpr (kBits == 1) {
    return static_cast<std::uint32_t>(tile[i / 8]) >> (i % 8) & 1u;
  } else {
    const auto stride = static_cast<unsigned>(tile_stride(kCode, count));
    return static_cast<std::uint32_t>(tile[i % stride]) >> (kBits * (i / stride)) & ((1u << kBits) - 1);
  }
}

template <Code kCode>
struct DecodeTile {
  const DecodeWork& work;

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint32_t c, std::uint64_t tile, std::uint64_t left) const {
    const Chunk& chunk = work.chunks.table[c];
    const Location at{.first = chunk.first + tile * kTile,
                      .count = left < kTile ? left : kTile,
                      .codes = chunk.codes + tile * tile_stride(kCode, kTile),
                      .scale = chunk.scales + (work.one_scale ? 0 : 4 * tile)};
    if (at.count == kTile)
      full_tile(warp, at);
    else
      partial_tile(warp, at);
  }

 private:
  struct Location {
    std::uint64_t first, count;
    std::uint64_t codes, scale;  // byte offsets in a payload
  };

  GOSSAMER_HD float scale_of(unsigned payload, const Location& at) const {
    return checked_scale<kCode>(work.from[payload] + at.scale, work.status);
  }

  template <class Warp>
  GOSSAMER_HD void full_tile(Warp& warp, const Location& at) const {
    const DecodePass& into = work.into;
    const std::uint64_t first = at.first;
    const std::uint32_t max_bits = warp.max([&](unsigned lane) -> std::uint32_t {
      if (into.target == DecodeTo::replica || into.target == DecodeTo::wide) {
        const Code8 codes = lane_codes<kCode>(work.from[0] + at.codes, lane);
        const float scale = scale_of(0, at);
        if (into.target == DecodeTo::wide) {
          GOSSAMER_UNROLL
          for (unsigned i = 0; i < 8; ++i)
            into.widen(first + element_of(lane, i), decode_element(kCode, codes.v[i], scale));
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
        const Code8 codes = lane_codes<kCode>(work.from[p] + at.codes, lane);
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
        warp.once([&] { set_flag(&work.status->non_finite); });
  }

  template <class Warp>
  GOSSAMER_HD void partial_tile(Warp& warp, const Location& at) const {
    const DecodePass& into = work.into;
    const std::uint32_t max_bits = warp.max([&](unsigned lane) {
      std::uint32_t largest = 0;
      for (std::uint64_t i = lane; i < at.count; i += kLanes) {
        const std::uint64_t e = at.first + i;
        if (into.target == DecodeTo::replica) {
          into.update_replica(decoded(0, at, i), into.local[e], into.out + e, into.sum + e);
        } else if (into.target == DecodeTo::wide) {
          into.widen(e, decoded(0, at, i));
        } else {
          float sum = into.begins_with_out() ? into.out[e] : 0.0f;
          for (unsigned p = 0; p < into.payloads; ++p)
            sum += into.term(p, decoded(p, at, i), into.uses_own() ? into.local[e] : 0.0f);
          into.out[e] = sum;
          largest = larger(largest, magnitude_bits(sum));
        }
      }
      return largest;
    });
    report_non_finite(warp, max_bits);
  }

  GOSSAMER_HD float decoded(unsigned payload, const Location& at, std::uint64_t i) const {
    const std::uint32_t code = code_at<kCode>(work.from[payload] + at.codes, static_cast<unsigned>(at.count),
                                              static_cast<unsigned>(i));
    return decode_element(kCode, code, scale_of(payload, at));
  }
};

template <Code kCode>
struct Decode {
  DecodeWork work;

  GOSSAMER_HD std::uint64_t warps() const { return warps_for(work.chunks); }

  // Writes nothing if Check has rejected a payload.
  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (work.deferred) {
      for (unsigned p = 0; index == 0 && p < work.into.payloads; ++p)
        check_header(warp, work.from[p], work.expected, work.status);
    } else if (warp.ballot([&](unsigned) {
                 return is_flag_set(&work.status->rejected) || is_flag_set(&work.status->bad_scale);
               }) != 0) {
      return;
    }
    run_tiles<DecodeTile, kCode>(warp, index, work);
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

  GOSSAMER_HD std::uint64_t warps() const {
    return 1 + ceil_div(scales > values ? scales : values, kPerWarp);
  }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (index == 0) {
      if (has_header) check_header(warp, payload, expected, status);
      return;
    }
    const std::uint64_t begin = (index - 1) * kPerWarp;
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = begin + lane; i < begin + kPerWarp; i += kLanes) {
        if (i < scales && !valid_scale(code, load_any<float>(payload + scales_at + 4 * i)))
          Warp::atomic_max(&status->bad_scale, ~i);
        if (i < values && coded_magnitude(code, payload + values_at, i) >= kInfinityBits)
          set_flag(&status->non_finite);
      }
    });
  }
};

}  // namespace gossamer::device
