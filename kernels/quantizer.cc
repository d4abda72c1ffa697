#include "kernels/quantizer.h"

#include <algorithm>
#include <cmath>

#include "base/check.h"

namespace gossamer {
namespace {

// Returns omega in E|x - Q(x)|^2 <= omega |x|^2 for stochastic rounding of n elements to s levels of the max
// norm. In the worst case, every element but the largest is the same fraction f of it, with variance f*(u-f)
// for u = 1/s. The maximum is at f = (sqrt(1 + (n-1) u^2) - 1) / ((n-1) u).
double variance_of_max_norm(double n, double s) { return (std::sqrt(1 + (n - 1) / (s * s)) - 1) / 2; }

// The corresponding bound for the 2-norm (Alistarh et al., QSGD, lemma 3.1).
double variance_of_two_norm(double n, double s) { return std::min(n / (s * s), std::sqrt(n) / s); }

double elements_per_scale(const TileOptions& options, std::size_t count) {
  return static_cast<double>(options.one_scale ? count : std::min(count, kTile));
}

double variance(const TileOptions& options, std::size_t count) {
  const double n = elements_per_scale(options, count), s = options.quantizer.levels;
  return options.quantizer.norm == Norm::max ? variance_of_max_norm(n, s) : variance_of_two_norm(n, s);
}

bool needs_division(const TileOptions& options, std::size_t count) {
  return is_stochastic(options.quantizer.code) && !options.unbiased && variance(options, count) >= 1;
}

}  // namespace

TileOptions tile_options(const CompressionOptions& options) {
  TileOptions all{.one_scale = options.one_scale, .unbiased = options.unbiased};
  const auto stochastic = [&quantizer = all.quantizer](std::uint32_t levels) {
    quantizer.levels = levels;
    quantizer.code = levels <= 1 ? Code::stochastic2 : levels <= 7 ? Code::stochastic4 : Code::stochastic8;
  };
  switch (options.codec) {
    case CodecId::fp16: all.quantizer.code = Code::f16; break;
    case CodecId::bf16: all.quantizer.code = Code::bf16; break;
    case CodecId::fp8: all.quantizer.code = Code::e4m3; break;
    case CodecId::int8: all.quantizer.code = Code::nearest8; break;
    case CodecId::int4: all.quantizer.code = Code::nearest4; break;
    case CodecId::qsgd:
      stochastic(options.levels);
      all.quantizer.norm = options.norm;
      break;
    case CodecId::terngrad: stochastic(1); break;
    case CodecId::sign: all.quantizer.code = Code::sign; break;
    case CodecId::dither8: all.quantizer.code = Code::dither8; break;
    case CodecId::natural: all.quantizer.code = Code::natural; break;
    default: GOSSAMER_CHECK(options.codec == CodecId::none, "expected a dense codec"); break;
  }
  return all;
}

Quantizer quantizer_for(const TileOptions& options, std::size_t count) {
  Quantizer quantizer = options.quantizer;
  quantizer.divisor = static_cast<float>(quantizer.levels *
                                         (needs_division(options, count) ? 1 + variance(options, count) : 1));
  return quantizer;
}

double contraction_of(const TileOptions& options, std::size_t count) {
  const double n = elements_per_scale(options, count);
  const auto rounded = [n](double levels) { return 1 / (1 + (n - 1) / (4 * levels * levels)) * (1 - 1e-6); };
  switch (options.quantizer.code) {
    case Code::f32: return 1;
    case Code::bf16:  // 8 significant bits: the relative error is at most 2^-8
      return 1 - 0x1p-16;
    case Code::f16:  // 11 significant bits; subnormal error is at most 2^-25 for a maximum of 2^14
      return 1 - 0x1p-22 - n * 0x1p-78;
    case Code::e4m3:  // 4 significant bits; subnormal error is at most 2^-10 for a maximum of 448
      return 1 - 0x1.01p-8 - n * 0x1p-37;
    case Code::nearest8:  // worst case: all elements but the largest are half a level
      return rounded(127);
    case Code::nearest4: return rounded(7);
    case Code::stochastic8:
    case Code::stochastic4:
    case Code::stochastic2: {
      const double omega = variance(options, count);
      return (needs_division(options, count) ? 1 / (1 + omega) : 1 - omega) - 1e-6;
    }
    // d = |x|_1^2 / (n |x|_2^2), which is 1/n in the worst case (one-hot) and about 2/pi for Gaussian data.
    case Code::sign: return 1 / n - (n == 1 ? 1e-6 : 0);
    // The variance is at most a quarter of a squared level. The maximum is at least 63.5 levels, and in a
    // split tile, all elements that matter are at least 31/8 levels.
    case Code::dither8:
    case Code::dither16: return 1 - 1.0 / 60;
    case Code::natural: return 7.0 / 8 - 1e-4;
  }
  return 0;
}

std::string_view codec_name(CodecId codec) {
  switch (codec) {
    case CodecId::none: return "none";
    case CodecId::fp16: return "fp16";
    case CodecId::bf16: return "bf16";
    case CodecId::top_k: return "top-k";
    case CodecId::random_k: return "random-k";
    case CodecId::sign: return "sign";
    case CodecId::qsgd: return "qsgd";
    case CodecId::fp8: return "fp8";
    case CodecId::int8: return "int8";
    case CodecId::int4: return "int4";
    case CodecId::terngrad: return "terngrad";
    case CodecId::natural: return "natural";
    case CodecId::threshold: return "threshold";
    case CodecId::low_rank: return "low-rank";
    case CodecId::dither8: return "dither8";
  }
  return "unknown";
}

}  // namespace gossamer
