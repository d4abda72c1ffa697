// Scalar reference kernels, written as direct translations of their definitions.
#include <algorithm>
#include <cmath>
#include <cstring>

#include "kernels/codes.h"
#include "kernels/device/convert_kernels.h"
#include "kernels/draws.h"
#include "kernels/implementations.h"
#include "kernels/reduce.h"
#include "kernels/scalar/damping.h"
#include "kernels/scalar/factors.h"
#include "kernels/scalar/reference.h"
#include "kernels/scalar/tile.h"
#include "kernels/wire.h"

namespace gossamer {
namespace scalar {

void put_code(Code code, std::byte* tile, std::size_t stride, std::size_t i, std::uint32_t value) {
  switch (code_bits(code)) {
    case 32: store(value, tile + 4 * i); return;
    case 16: store(static_cast<std::uint16_t>(value), tile + 2 * i); return;
    case 8: tile[i] = static_cast<std::byte>(value); return;
    case 1: tile[i / 8] |= static_cast<std::byte>(value << (i % 8)); return;
    default: tile[i % stride] |= static_cast<std::byte>(value << (code_bits(code) * (i / stride)));
  }
}

std::uint32_t get_code(Code code, const std::byte* tile, std::size_t stride, std::size_t i) {
  const std::size_t bits = code_bits(code);
  switch (bits) {
    case 32: return load<std::uint32_t>(tile + 4 * i);
    case 16: return load<std::uint16_t>(tile + 2 * i);
    case 8: return std::to_integer<std::uint32_t>(tile[i]);
    case 1: return std::to_integer<std::uint32_t>(tile[i / 8]) >> (i % 8) & 1u;
    default:
      return std::to_integer<std::uint32_t>(tile[i % stride]) >> (bits * (i / stride)) & ((1u << bits) - 1);
  }
}

std::uint32_t largest(const float* x, const float* y, std::size_t count) {
  std::uint32_t max_bits = 0;
  for (std::size_t i = 0; i < count; ++i)
    max_bits = std::max(max_bits, magnitude_bits(y == nullptr ? x[i] : x[i] - y[i]));
  return max_bits;
}

// Sums |v| / 256 in 32 float32 lanes, followed by a tree reduction. Dividing first prevents overflow.
float mean_magnitude(const float* v, std::size_t count) {
  float lanes[kSumLanes] = {};
  for (std::size_t i = 0; i < count; ++i) lanes[i % kSumLanes] += std::abs(v[i]) * 0x1p-8f;
  const float sum = fold_lanes(lanes);
  return count == kTile ? sum : sum * (256.0f / static_cast<float>(count));
}

float measure_of(const Quantizer& quantizer, const float* v, std::size_t count) {
  if (quantizer.code == Code::sign) return mean_magnitude(v, count);
  if (is_stochastic(quantizer.code) && quantizer.norm == Norm::two)
    return static_cast<float>(
        std::sqrt(fixed_order_sum(count, [v](std::size_t i) { return static_cast<double>(v[i]) * v[i]; })));
  return float_of(largest(v, nullptr, count));
}

Scaling tile_scaling(const Quantizer& quantizer, std::span<const float> v) {
  const float measure = measure_of(quantizer, v.data(), v.size());
  if (!is_dithered(quantizer.code)) return scaling_of(quantizer, measure);
  const auto count_below = [v](std::uint32_t limit) {
    return std::ranges::count_if(v, [limit](float x) { return magnitude_bits(x) < limit; });
  };
  return dithered_scaling(
      float_bits(measure),
      [&](std::uint32_t a, std::uint32_t b, std::uint32_t c) {
        return 2 * count_below(b) - count_below(a) - count_below(c);
      },
      [v](std::uint32_t limit) {
        std::uint32_t found = 0;
        for (const float x : v)
          if (magnitude_bits(x) <= limit) found = std::max(found, magnitude_bits(x));
        return found;
      });
}

bool encode_tile(const EncodeTiles& job, std::size_t first, std::size_t count, std::byte* codes) {
  const Quantizer& quantizer = job.quantizer;
  const float* const x = job.x + first;
  float* const memory = job.memory == nullptr ? nullptr : job.memory + first;
  float v[kTile];
  for (std::size_t i = 0; i < count; ++i) v[i] = source_of(job.source, x, memory, i);
  if (largest(v, nullptr, count) >= rejected_bits(quantizer.code)) return false;

  const std::uint64_t tile = first / kTile;
  const Scaling scaling = job.scales != nullptr && has_scale(quantizer.code)
                              ? tile_scaling(quantizer, {v, count})
                              : scaling_of(quantizer, job.measure);
  if (!valid_scale(quantizer.code, scaling.scale))
    return false;  // the norm may be too large even if no element is
  if (job.scales != nullptr && has_scale(quantizer.code)) store(scaling.scale, job.scales + 4 * tile);

  const std::size_t stride = tile_stride(quantizer.code, count);
  std::memset(codes, 0, stride);
  std::uint16_t random[kDrawTile] = {};
  if (uses_rng(quantizer.code))
    CodecDraws(CodecDraws::Key{job.key})
        .tile(DrawUse::rounding, job.chunk, job.first_tile + tile, count, random);
  if (scaling.scale != 0 || !has_scale(quantizer.code))
    for (std::size_t i = 0; i < count; ++i)
      put_code(quantizer.code, codes, stride, i, encode_element(quantizer.code, v[i], scaling, random[i]));
  if (job.source == EncodeOf::plain) return true;
  for (std::size_t i = 0; i < count; ++i) {
    const float q = decode_element(quantizer.code, get_code(quantizer.code, codes, stride, i), scaling.scale);
    if (job.source == EncodeOf::difference) {
      memory[i] += q;
    } else {
      memory[i] = v[i] - q;
      if (job.reconstructed != nullptr) job.reconstructed[first + i] = q;
    }
  }
  return true;
}

std::uint32_t decode_tile(const DecodeTiles& job, std::size_t first, std::size_t count) {
  std::uint32_t max_bits = 0;
  const Code code = job.quantizer.code;
  const std::size_t stride = tile_stride(code, count), at = first / kTile * tile_stride(code, kTile);
  const auto decoded = [&](const CodedTiles& from, std::size_t i) {
    const float scale =
        has_scale(code) ? load<float>(from.scales + (from.one_scale ? 0 : 4 * (first / kTile))) : 1.0f;
    return decode_element(code, get_code(code, from.codes + at, stride, i), scale);
  };
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t e = first + i;
    if (job.target == DecodeTo::replica) {
      job.out[e] += decoded(job.from[0], i);
      job.sum[e] += job.from[0].weight * (job.out[e] - job.local[e]);
    } else if (job.target == DecodeTo::wide) {
      job.wide[e] += job.wide_weight * static_cast<double>(decoded(job.from[0], i));
    } else {
      float sum = job.target == DecodeTo::add ? job.out[e] : 0.0f;
      for (const CodedTiles& from : job.from)
        sum += from.weight *
               (job.target == DecodeTo::difference ? decoded(from, i) - job.local[e] : decoded(from, i));
      job.out[e] = sum;
      if (job.target != DecodeTo::add) max_bits = std::max(max_bits, magnitude_bits(sum));
    }
  }
  return max_bits;
}

}  // namespace scalar

namespace {

bool encode(const EncodeTiles& job) {
  for (std::size_t first = 0; first < job.count; first += kTile)
    if (!scalar::encode_tile(job, first, std::min(kTile, job.count - first),
                             job.codes + first / kTile * tile_stride(job.quantizer.code, kTile)))
      return false;
  return true;
}

std::uint32_t decode(const DecodeTiles& job) {
  std::uint32_t max_bits = 0;
  for (std::size_t first = 0; first < job.count; first += kTile)
    max_bits = std::max(max_bits, scalar::decode_tile(job, first, std::min(kTile, job.count - first)));
  return max_bits;
}

std::uint32_t largest_coded(Code code, const std::byte* codes, std::size_t count) {
  std::uint32_t max_bits = 0;
  for (std::size_t i = 0; i < count; ++i)
    max_bits =
        std::max(max_bits, magnitude_bits(decode_element(code, scalar::get_code(code, codes, 0, i), 1.0f)));
  return max_bits;
}

double sum(SumOf terms, const float* x, const float* y, std::size_t count) {
  switch (terms) {
    case SumOf::products:
      return chunk_sum(count,
                       [=](std::size_t i) { return static_cast<double>(x[i]) * static_cast<double>(y[i]); });
    case SumOf::squared_differences:
      return chunk_sum(count, [=](std::size_t i) {
        const double d = static_cast<double>(x[i]) - static_cast<double>(y[i]);
        return d * d;
      });
    case SumOf::magnitudes:
      return chunk_sum(count, [=](std::size_t i) {
        return static_cast<double>(std::abs(y == nullptr ? x[i] : x[i] - y[i]));
      });
  }
  return 0;
}

void copy(const float* from, float* to, std::size_t count, bool) {
  if (count > 0) std::memmove(to, from, count * sizeof(float));  // an empty vector may have a null address
}

void scale(float a, float* y, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) y[i] *= a;
}

void axpy(float a, const float* x, float* y, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) y[i] += a * x[i];
}

void weighted_sum(std::span<const WeightedVector> terms, std::size_t first, float* out, std::size_t count,
                  bool) {
  for (std::size_t i = 0; i < count; ++i) {
    float total = 0;
    for (std::size_t t = 0; t < terms.size(); ++t) {
      const float term = terms[t].weight * terms[t].x[first + i];
      total = t == 0 ? term : total + term;
    }
    out[i] = total;
  }
}

// Calls body(i) for each element and sums the squares of the results per block.
template <class Body>
void squares_of(std::size_t count, double* sums, Body body) {
  for (std::size_t at = 0; at < count; at += kSumChunk)
    *sums++ = chunk_sum(std::min(kSumChunk, count - at), [&](std::size_t i) {
      const double v = body(at + i);
      return v * v;
    });
}

void mix(std::span<const WeightedVector> others, std::size_t first, const float* x, float* out,
         std::size_t count, bool, double* sums) {
  squares_of(count, sums, [=](std::size_t i) {
    const float local = x[i];
    float d = 0;
    for (const WeightedVector& other : others) d += other.weight * (other.x[first + i] - local);
    out[i] = local + d;
    return d;
  });
}

void copy_and_norm(const float* from, float* to, std::size_t count, bool, double* sums) {
  squares_of(count, sums, [=](std::size_t i) { return to[i] = from[i]; });
}

void narrow(double a, const double* x, float* to, std::size_t count, bool, double* sums) {
  squares_of(count, sums, [=](std::size_t i) { return to[i] = static_cast<float>(a * x[i]); });
}

template <class Step>
void convert_range(const Step& work, std::size_t begin, std::size_t end) {
  const Step step = work;  // cannot alias the output
  for (std::size_t i = begin; i < end; ++i) step(i);
}

void add_and_copy_floats(float* x, float* other, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) other[i] = x[i] += other[i];
}

std::uint32_t extrapolate_floats(float factor, const float* x, float* previous, std::size_t count,
                                 std::uint32_t limit) {
  for (std::size_t i = 0; i < count; ++i)
    previous[i] = device::extrapolated(factor, x[i], previous[i], limit);
  return scalar::largest(x, nullptr, count);
}

bool mix_sign_tiles(const MixSignTiles& job, double* squares) {
  return scalar::mix_signs_from(job, 0, squares);
}

std::size_t find(const float* x, const float* y, std::size_t count, std::uint32_t min_bits,
                 std::uint32_t* indices, float* values) {
  std::size_t found = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const float v = y == nullptr ? x[i] : x[i] - y[i];
    if (magnitude_bits(v) < min_bits) continue;
    indices[found] = static_cast<std::uint32_t>(i);
    values[found++] = v;
  }
  return found;
}

float sketch_row(const float* x, const float* signs, float* buckets, std::size_t count) {
  float squares[kSumLanes] = {};
  for (std::size_t i = 0; i < count; ++i) {
    buckets[i] += x[i] * signs[i];
    squares[i % kSumLanes] += x[i] * x[i];
  }
  return fold_lanes(squares);
}

}  // namespace

const Kernels& scalar_kernels() {
  static constexpr Kernels kScalar = {.name = "scalar",
                                      .encode = encode,
                                      .decode = decode,
                                      .largest = scalar::largest,
                                      .largest_coded = largest_coded,
                                      .sum = sum,
                                      .copy = copy,
                                      .scale = scale,
                                      .axpy = axpy,
                                      .weighted_sum = weighted_sum,
                                      .mix = mix,
                                      .copy_and_norm = copy_and_norm,
                                      .narrow = narrow,
                                      .load_16bit = convert_range,
                                      .store_16bit = convert_range,
                                      .add_and_copy = add_and_copy_floats,
                                      .extrapolate = extrapolate_floats,
                                      .pack_reference = scalar::pack_reference,
                                      .unpack_reference = scalar::unpack_reference,
                                      .encode_signs = scalar::encode_signs,
                                      .mix_signs = mix_sign_tiles,
                                      .find = find,
                                      .matmul = scalar::matmul,
                                      .transposed_matmul = scalar::transposed_matmul,
                                      .outer = scalar::outer,
                                      .project_row = scalar::project_row,
                                      .adjust_row = scalar::adjust_row,
                                      .sketch_row = sketch_row};
  return kScalar;
}

}  // namespace gossamer
