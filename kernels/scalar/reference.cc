#include "kernels/scalar/reference.h"

#include <algorithm>

#include "kernels/codec_header.h"
#include "kernels/scalar/tile.h"

namespace gossamer::scalar {
namespace {

constexpr std::size_t kSignStride = tile_stride(Code::sign, kTile);

std::uint32_t sign_at(const CodedTiles& tiles, std::size_t i) {
  return std::to_integer<std::uint32_t>(tiles.codes[i / 8]) >> (i % 8) & 1u;
}

}  // namespace

bool pack_reference(const float* x, std::size_t count, const ReferenceTiles& to) {
  for (std::size_t first = 0; first < count; first += kTile) {
    const std::size_t end = std::min(first + kTile, count);
    std::uint32_t max_bits = 0;
    for (std::size_t i = first; i < end; ++i) max_bits = std::max(max_bits, magnitude_bits(x[i]));
    if (max_bits >= kInfinityBits) return false;
    const std::uint32_t exponent = reference_exponent(max_bits);
    to.exponents[first / kTile] = static_cast<std::uint8_t>(exponent);
    for (std::size_t i = first; i < end; ++i) to.codes[i] = to_reference(x[i], exponent);
  }
  return true;
}

bool unpack_reference(const ReferenceTiles& from, std::size_t count, float* x) {
  for (std::size_t i = 0; i < count; ++i) {
    const float value = from_reference(from.codes[i], from.exponents[i / kTile]);
    if (magnitude_bits(value) >= kInfinityBits) return false;
    x[i] = value;
  }
  return true;
}

bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales) {
  for (std::size_t tile = 0; tile < tile_count(count); ++tile) {
    const std::size_t first = tile * kTile, length = std::min(kTile, count - first);
    float v[kTile];
    for (std::size_t i = 0; i < length; ++i)
      v[i] = x[first + i] - from_reference(reference.codes[first + i], reference.exponents[tile]);
    const EncodeTiles job{.quantizer = {.code = Code::sign}, .x = v, .scales = scales + 4 * tile};
    if (!encode_tile(job, 0, length, codes + tile * kSignStride)) return false;
  }
  return true;
}

bool mix_signs_from(const MixSignTiles& job, std::size_t first_tile, double* squares) {
  for (std::size_t tile = first_tile; tile < tile_count(job.count); ++tile) {
    const std::size_t first = tile * kTile, length = std::min(kTile, job.count - first);
    const auto q_scale = load<float>(job.own.scales + 4 * tile),
               p_scale = load<float>(job.theirs.scales + 4 * tile);
    const ReferenceTiles reference = job.reference.from_tile(tile);
    float moved[kTile];
    unsigned opposite = 0;
    for (std::size_t i = 0; i < length; ++i) {
      const std::size_t e = first + i;
      const std::uint32_t q_sign = sign_at(job.own, e), p_sign = sign_at(job.theirs, e);
      const float q = decode_element(Code::sign, q_sign, q_scale),
                  p = decode_element(Code::sign, p_sign, p_scale);
      moved[i] = from_reference(reference.codes[i], *reference.exponents) + (0.5f * q + 0.5f * p);
      job.out[e] = (job.origin == nullptr ? job.x[e] : job.x[e] - job.origin[e]) + job.weight * (p - q);
      opposite += q_sign ^ p_sign;
    }
    if (!pack_reference(moved, length, reference)) return false;
    *squares += sign_mix_squares(job.weight, p_scale, q_scale, static_cast<unsigned>(length), opposite);
  }
  return true;
}

}  // namespace gossamer::scalar
