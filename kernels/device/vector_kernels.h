// Device kernels for element-wise operations and reductions on flat vectors.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <type_traits>

#include "kernels/device/rows.h"

namespace gossamer::device {

inline constexpr unsigned kTermsMax = 128;

// out = ((w0 x0) + w1 x1) + ...; `out` may alias an input.
struct WeightedSum {
  float* out = nullptr;
  std::uint64_t count = 0;
  unsigned terms = 0;
  const float* x[kTermsMax] = {};
  float weights[kTermsMax] = {};

  static constexpr std::uint64_t kPerWarp = kTilesPerWarp * kTile;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kPerWarp); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * kPerWarp;
    warp.each([&](unsigned lane) {
      std::uint64_t first = begin;
      for (; first < begin + kPerWarp && first + kTile <= count; first += kTile) {
        Float8 total{};
        for (unsigned t = 0; t < terms; ++t) {
          const Float8 one = load_eight(x[t] + first, lane);
          GOSSAMER_UNROLL
          for (int i = 0; i < 8; ++i) {
            const float term = weights[t] * one.v[i];
            total.v[i] = t == 0 ? term : total.v[i] + term;
          }
        }
        store_eight(total, out + first, lane);
      }
      for (std::uint64_t i = first + lane; i < begin + kPerWarp && i < count; i += kLanes) {
        float total = 0;
        for (unsigned t = 0; t < terms; ++t) {
          const float term = weights[t] * x[t][i];
          total = t == 0 ? term : total + term;
        }
        out[i] = total;
      }
    });
  }
};

// Element-wise kernels launch elementwise_warps() warps, each of which processes this many elements.
inline constexpr std::uint64_t kElementsPerWarp = 32 * kLanes;
GOSSAMER_HD inline std::uint64_t elementwise_warps(std::uint64_t count) {
  return ceil_div(count, kElementsPerWarp);
}
template <class Warp, class Body>
GOSSAMER_HD void elementwise(Warp& warp, std::uint64_t index, std::uint64_t count, const Body& body) {
  const std::uint64_t begin = index * kElementsPerWarp, end = smaller(begin + kElementsPerWarp, count);
  warp.each([&](unsigned lane) {
    GOSSAMER_UNROLL_BY(4)
    for (std::uint64_t i = begin + lane; i < end; i += kLanes) body(i);
  });
}

// out = (a out) + (w (x - y)); with a = 0, `out` need not be initialized.
struct AddDifference {
  float a = 1, w = 1;
  const float* x = nullptr;
  const float* y = nullptr;
  float* out = nullptr;
  std::uint64_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return elementwise_warps(count); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * kElementsPerWarp;
    const auto load = [&](std::uint64_t i) { return Float4{{x[i], y[i], a == 0 ? 0 : out[i]}}; };
    const auto store = [&](std::uint64_t i, const Float4& loaded) {
      const float by = w * (loaded.v[0] - loaded.v[1]);
      out[i] = a == 0 ? by : a * loaded.v[2] + by;
    };
    for_lane_loaded<8>(warp.lane(), begin, smaller(begin + kElementsPerWarp, count), load, store);
  }
};

// out = ((a x) + (b y)) / divisor in fp64, rounded once.
struct Blend {
  double a = 1, b = 1, divisor = 1;
  const float* x = nullptr;
  const float* y = nullptr;
  float* out = nullptr;
  std::uint64_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return elementwise_warps(count); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    elementwise(warp, index, count, [&](std::uint64_t i) {
      out[i] = static_cast<float>((a * static_cast<double>(x[i]) + b * static_cast<double>(y[i])) / divisor);
    });
  }
};

// out = x + y in fp64; x = 0 if it is null.
struct Widen {
  const double* x = nullptr;
  const float* y = nullptr;
  double* out = nullptr;
  std::uint64_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return elementwise_warps(count); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    elementwise(warp, index, count, [&](std::uint64_t i) {
      const double local = y == nullptr ? out[i] : static_cast<double>(y[i]);
      out[i] = x == nullptr ? local : x[i] + local;
    });
  }
};

// x -= period * round((x - near) / period): the value congruent to x that is closest to `near` (0 if null).
struct WrapModulo {
  float period = 1;
  const float* near = nullptr;
  float* x = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    const float away = near == nullptr ? x[i] : x[i] - near[i];
    x[i] -= period * std::rint(away / period);
  }
};

// square = (beta square) + ((1 - beta) x^2); x *= min(1, max_rms / sqrt(bias_correction square)).
struct ClipByRms {
  float beta = 0, bias_correction = 1, max_rms = 1;
  float* square = nullptr;
  float* x = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    const float next = beta * square[i] + (1 - beta) * (x[i] * x[i]);
    const float size = std::sqrt(next * bias_correction);
    square[i] = next;
    if (size > max_rms) x[i] *= max_rms / size;
  }
};

// Processes block `index` (kSumChunk elements) and stores its sum of squares in parts[index], using the order
// in kernels/reduce.h. load(i) reads element i; body(i, loaded) writes it and returns the value to square.
template <class Warp, class Load, class Body>
GOSSAMER_HD void squares_of_part(Warp& warp, std::uint64_t index, std::uint64_t count, double* parts,
                                 const Load& load, const Body& body) {
  const std::uint64_t begin = index * kSumChunk, end = smaller(begin + kSumChunk, count);
  const double sum = warp.sum([&](unsigned lane) {
    double total = 0;
    for_lane_loaded<kLoadsAhead>(lane, begin, end, load, [&](std::uint64_t i, const auto& loaded) {
      const double v = body(i, loaded);
      total += v * v;
    });
    return total;
  });
  warp.once([&] { parts[index] = sum; });
}

// Copies floats, or multiplies doubles by a and rounds them once. Also sums the squares of `to`.
template <class From>
struct CopyAndSquare {
  double a = 1;  // only for doubles
  const From* from = nullptr;
  float* to = nullptr;
  std::uint64_t count = 0;
  double* parts = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kSumChunk); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    squares_of_part(
        warp, index, count, parts,
        [&](std::uint64_t i) {
          if constexpr (std::is_same_v<From, double>)
            return a * from[i];
          else
            return from[i];
        },
        [&](std::uint64_t i, From v) { return to[i] = static_cast<float>(v); });
  }
};

// The terms that Sum reduces. Magnitudes and squares refer to v = x, x - y or x + y, depending on `source`.
enum class Terms : std::uint8_t { none, products, squared_differences, magnitudes, squares };

// Computes a partial sum per block of kSumChunk elements, using the order in kernels/reduce.h, and the
// largest magnitude of v per chunk.
struct Sum {
  Terms terms = Terms::products;
  EncodeOf source = EncodeOf::plain;
  const float* x = nullptr;
  const float* y = nullptr;  // may be null if neither `terms` nor `source` needs it
  Chunks chunks;
  double* parts = nullptr;
  std::uint32_t* max_bits = nullptr;  // optional output per chunk; must be zero-initialized

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    typename Warp::template PerLane<std::uint32_t> largest;
    const double sum = warp.sum([&](unsigned lane) {
      double total = 0;
      std::uint32_t lane_max = 0;
      GOSSAMER_UNROLL_BY(8)
      for (std::uint64_t i = row.first + lane; i < row.first + row.count; i += kLanes) {
        const float v = source_of(source, x, y, i);
        lane_max = larger(lane_max, magnitude_bits(v));
        total += term(x[i], y == nullptr ? 0.0f : y[i], v);
      }
      largest[lane] = lane_max;
      return total;
    });
    const std::uint32_t block_max = warp.max([&](unsigned lane) { return largest[lane]; });
    warp.once([&] {
      parts[index] = sum;
      if (max_bits != nullptr) Warp::atomic_max(max_bits + row.chunk, block_max);
    });
  }

 private:
  GOSSAMER_HD double term(float a, float b, float v) const {
    switch (terms) {
      case Terms::products: return static_cast<double>(a) * static_cast<double>(b);
      case Terms::squared_differences: {
        const double d = static_cast<double>(a) - static_cast<double>(b);
        return d * d;
      }
      case Terms::magnitudes: return static_cast<double>(float_of(magnitude_bits(v)));
      case Terms::squares: return static_cast<double>(v) * static_cast<double>(v);
      case Terms::none: break;
    }
    return 0;
  }
};

// Reduces the partial sums of each chunk.
struct Fold {
  Chunks chunks;
  const double* parts = nullptr;
  double* sums = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Chunk& chunk = chunks.table[index];
    const std::uint64_t count = ceil_div(chunk.count, kSumChunk);
    const double sum = warp.sum([&](unsigned lane) {
      double total = 0;
      GOSSAMER_UNROLL_BY(8)
      for (std::uint64_t p = lane; p < count; p += kLanes) total += parts[chunk.first_part + p];
      return total;
    });
    warp.once([&] { sums[index] = sum; });
  }
};

// Computes the measure and scale of each chunk when its tiles share a single scale.
struct ChunkScale {
  Quantizer quantizer;
  Chunks chunks;
  const double* sums = nullptr;
  const std::uint32_t* max_bits = nullptr;
  float* measures = nullptr;
  std::byte* payload = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Chunk& chunk = chunks.table[index];
    warp.once([&] {
      float measure = float_of(max_bits[index]);
      if (max_bits[index] < kTooLargeBits) {
        if (quantizer.code == Code::sign)
          measure = static_cast<float>(sums[index] / static_cast<double>(chunk.count));
        else if (quantizer.norm == Norm::two)
          measure = static_cast<float>(sqrt(sums[index]));
      }
      Quantizer of_chunk = quantizer;
      of_chunk.divisor = chunk.divisor;
      const Scaling by = scaling_of(of_chunk, measure);
      measures[index] = measure;
      if (!(max_bits[index] < kTooLargeBits) || !valid_scale(quantizer.code, by.scale))
        set_flag(&status->rejected);
      else
        store_any(by.scale, payload + chunk.scales);
    });
  }
};

}  // namespace gossamer::device
