#include "kernels/scalar/reference.h"

#include <algorithm>

#include "kernels/codec_header.h"
#include "kernels/reduce.h"

namespace gossamer::scalar {
namespace {

constexpr std::size_t kSignStride = tile_stride(Code::sign, kTile);

std::uint32_t sign_at(const CodedTiles& tiles, std::size_t i) {
  return std::to_integer<std::uint32_t>(tiles.codes[i / 8]) >> (i % 8) & 1u;
}

std::uint32_t largest_in_tile(const float* v, std::size_t length) {
  std::uint32_t max_bits = 0;
  for (std::size_t i = 0; i < length; ++i) max_bits = std::max(max_bits, magnitude_bits(v[i]));
  return max_bits;
}

bool pack_tile(const float* v, std::size_t length, const ReferenceTiles& tile, float sign_scale = 0,
               const std::uint32_t* histories = nullptr) {
  const std::uint32_t max_bits = largest_in_tile(v, length);
  if (max_bits >= kInfinityBits) return false;
  const ReferenceFormat format = *tile.formats = reference_format(max_bits, sign_scale);
  for (std::size_t i = 0; i < length; ++i)
    tile.codes[i] = format.code(v[i], histories != nullptr ? histories[i] : 0);
  return true;
}

}  // namespace

bool pack_reference(const float* x, std::size_t count, const ReferenceTiles& to) {
  for (std::size_t first = 0; first < count; first += kTile)
    if (!pack_tile(x + first, std::min(kTile, count - first), to.from_tile(first / kTile))) return false;
  return true;
}

bool unpack_reference(const ReferenceTiles& from, std::size_t count, float* x) {
  for (std::size_t i = 0; i < count; ++i) {
    const float value = from.formats[i / kTile].value(from.codes[i]);
    if (magnitude_bits(value) >= kInfinityBits) return false;
    x[i] = value;
  }
  return true;
}

bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales) {
  for (std::size_t tile = 0; tile < tile_count(count); ++tile) {
    const std::size_t first = tile * kTile, length = std::min(kTile, count - first);
    const ReferenceFormat format = reference.formats[tile];
    float v[kTile];
    for (std::size_t i = 0; i < length; ++i) v[i] = x[first + i] - format.value(reference.codes[first + i]);
    const std::uint32_t max_bits = largest_in_tile(v, length), exponent = reference_exponent(max_bits);
    if (max_bits >= rejected_bits(Code::sign)) return false;

    std::byte* const signs = codes + tile * kSignStride;
    std::fill_n(signs, tile_stride(Code::sign, length), std::byte{0});
    float products[kSumLanes] = {}, squares[kSumLanes] = {}, gain_squares = 0;
    for (std::size_t i = 0; i < length; ++i) {
      const float size = std::abs(v[i]) * reference_factor(exponent),
                  gain = gain_of(format.history(reference.codes[first + i]));
      products[i % kSumLanes] += gain * size;
      squares[i % kSumLanes] += size * size;
      gain_squares += gain * gain;
      signs[i / 8] |= static_cast<std::byte>(is_negative(v[i]) << i % 8);
    }
    store(sign_scale_of(fold_lanes(products), fold_lanes(squares), gain_squares, exponent),
          scales + kSignScaleBytes * tile);
  }
  return true;
}

bool mix_signs_from(const MixSignTiles& job, std::size_t first_tile, double* squares) {
  for (std::size_t tile = first_tile; tile < tile_count(job.count); ++tile) {
    const std::size_t first = tile * kTile, length = std::min(kTile, job.count - first);
    const float scale = common_scale(load<std::uint16_t>(job.own.scales + kSignScaleBytes * tile),
                                     load<std::uint16_t>(job.theirs.scales + kSignScaleBytes * tile));
    const ReferenceTiles reference = job.reference.from_tile(tile);
    const ReferenceFormat format = *reference.formats;
    float moved[kTile], gain_squares = 0;
    std::uint32_t histories[kTile];
    for (std::size_t i = 0; i < length; ++i) {
      const std::size_t e = first + i;
      const std::uint32_t q_sign = sign_at(job.own, e), p_sign = sign_at(job.theirs, e);
      const std::uint32_t history = format.history(reference.codes[i]);
      const std::uint32_t reversals = format.reversals(history, q_sign, p_sign);
      const float gain = gain_of(history), share = share_of(reversals);
      const float q = decode_element(Code::sign, q_sign, gain * scale),
                  p = decode_element(Code::sign, p_sign, gain * scale);
      moved[i] = format.value(reference.codes[i]) + 0.5f * (q + p);
      histories[i] = next_history(history, reversals, q_sign, p_sign);
      job.out[e] =
          (job.origin == nullptr ? job.x[e] : job.x[e] - job.origin[e]) + job.weight * share * (p - q);
      if (q_sign != p_sign) gain_squares += (share * gain) * (share * gain);
    }
    if (job.only_moves) continue;
    if (!pack_tile(moved, length, reference, scale, histories)) return false;
    *squares += sign_mix_squares(job.weight, scale, gain_squares);
  }
  return true;
}

}  // namespace gossamer::scalar
