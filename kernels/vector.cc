#include "kernels/vector.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <vector>

#include "base/check.h"
#include "kernels/codes.h"
#include "kernels/device/vector.h"
#include "kernels/parallel.h"
#include "kernels/reduce.h"

namespace gossamer {
namespace {

bool overlap(std::span<const float> a, std::span<const float> b) {
  return !a.empty() && !b.empty() && a.data() < b.data() + b.size() && b.data() < a.data() + a.size();
}

// Returns null for a host stream.
DeviceStream* device_of(Stream& stream) {
  return stream.kind() == MemoryKind::host ? nullptr : static_cast<DeviceStream*>(&stream);
}

double sum_or_nan(const Result<double>& sum) { return sum ? *sum : std::numeric_limits<double>::quiet_NaN(); }

// Calls body(begin, end) on ranges that partition a vector.
template <class Body>
void elementwise(Stream& stream, std::size_t size, const Body& body) {
  parallel_for(stream, size, kGrainSize, body);
}

// Runs pass(offset, count, sums) over a vector and reduces the results (kernels/reduce.h). `pass` writes one
// partial sum per kSumChunk elements.
template <class Pass>
double sum_of_pass(Stream& stream, std::size_t size, const Pass& pass) {
  std::vector<double> sums((size + kSumChunk - 1) / kSumChunk);
  parallel_for(stream, sums.size(), kGrainSize / kSumChunk, [&](std::uint64_t begin, std::uint64_t end) {
    const std::size_t at = begin * kSumChunk;
    pass(at, std::min<std::size_t>(end * kSumChunk, size) - at, sums.data() + begin);
  });
  return sum_of_chunks(sums.size(), [&](std::size_t chunk) { return sums[chunk]; });
}

double sum(Stream& stream, SumOf terms, std::span<const float> x, std::span<const float> y) {
  GOSSAMER_CHECK(x.size() == y.size(), "vector sizes must match");
  const Kernels& kernels = best_kernels();
  return sum_of_pass(stream, x.size(), [&](std::size_t at, std::size_t count, double* sums) {
    for (std::size_t i = 0; i < count; i += kSumChunk)
      *sums++ = kernels.sum(terms, x.data() + at + i, y.data() + at + i, std::min(kSumChunk, count - i));
  });
}

}  // namespace

void copy(Stream& stream, std::span<const float> from, std::span<float> to) {
  if (DeviceStream* const device = device_of(stream)) return copy(*device, from, to);
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  const bool streaming = 2 * from.size_bytes() >= kStreamingBytes && !overlap(from, to);
  if (overlap(from, to)) return best_kernels().copy(from.data(), to.data(), from.size(), false);
  parallel_for(stream, from.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    best_kernels().copy(from.data() + begin, to.data() + begin, end - begin, streaming);
  });
}

void copy(std::span<const float> from, std::span<float> to) {
  Stream stream;
  copy(stream, from, to);
}

double copy_and_norm(Stream& stream, std::span<const float> from, std::span<float> to) {
  if (DeviceStream* const device = device_of(stream)) return sum_or_nan(copy_and_norm(*device, from, to));
  GOSSAMER_CHECK(from.size() == to.size() && !overlap(from, to),
                 "vectors must have the same size and must not overlap");
  const bool streaming = 2 * from.size_bytes() >= kStreamingBytes;
  return sum_of_pass(stream, from.size(), [&](std::size_t at, std::size_t count, double* sums) {
    best_kernels().copy_and_norm(from.data() + at, to.data() + at, count, streaming, sums);
  });
}

double narrow(Stream& stream, double a, std::span<const double> x, std::span<float> to) {
  if (DeviceStream* const device = device_of(stream)) return sum_or_nan(narrow(*device, a, x, to));
  GOSSAMER_CHECK(x.size() == to.size(), "vector sizes must match");
  const bool streaming = 3 * to.size_bytes() >= kStreamingBytes;
  return sum_of_pass(stream, to.size(), [&](std::size_t at, std::size_t count, double* sums) {
    best_kernels().narrow(a, x.data() + at, to.data() + at, count, streaming, sums);
  });
}

void clear(Stream& stream, std::span<float> y) {
  if (DeviceStream* const device = device_of(stream)) return device->clear(y.data(), y.size_bytes());
  elementwise(stream, y.size(),
              [&](std::size_t begin, std::size_t end) { std::fill(&y[begin], y.data() + end, 0.f); });
}

void scale(Stream& stream, float a, std::span<float> y) {
  const WeightedVector term{a, y};
  weighted_sum(stream, {&term, 1}, y);
}

void axpy(Stream& stream, float a, std::span<const float> x, std::span<float> y) {
  if (DeviceStream* const device = device_of(stream)) return axpy(*device, a, x, y);
  GOSSAMER_CHECK(x.size() == y.size(), "vector sizes must match");
  elementwise(stream, y.size(), [&](std::size_t begin, std::size_t end) {
    best_kernels().axpy(a, &x[begin], &y[begin], end - begin);
  });
}

void add_difference(Stream& stream, float a, float w, std::span<const float> x, std::span<const float> y,
                    std::span<float> out) {
  if (DeviceStream* const device = device_of(stream)) return add_difference(*device, a, w, x, y, out);
  GOSSAMER_CHECK(x.size() == out.size() && y.size() == out.size(), "vector sizes must match");
  elementwise(stream, out.size(), [&](std::size_t begin, std::size_t end) {
    if (a == 0) {
      for (std::size_t i = begin; i < end; ++i) out[i] = w * (x[i] - y[i]);
    } else {
      for (std::size_t i = begin; i < end; ++i) out[i] = a * out[i] + w * (x[i] - y[i]);
    }
  });
}

void blend(Stream& stream, double a, std::span<const float> x, double b, std::span<const float> y,
           double divisor, std::span<float> out) {
  if (DeviceStream* const device = device_of(stream)) return blend(*device, a, x, b, y, divisor, out);
  GOSSAMER_CHECK(x.size() == out.size() && y.size() == out.size(), "vector sizes must match");
  elementwise(stream, out.size(), [&](std::size_t begin, std::size_t end) {
    for (std::size_t i = begin; i < end; ++i)
      out[i] = static_cast<float>((a * static_cast<double>(x[i]) + b * static_cast<double>(y[i])) / divisor);
  });
}

void widen(Stream& stream, std::span<const double> x, std::span<const float> y, std::span<double> out) {
  if (DeviceStream* const device = device_of(stream)) return widen(*device, x, y, out);
  GOSSAMER_CHECK(
      x.empty() ? y.size() == out.size() : x.size() == out.size() && (y.empty() || y.size() == out.size()),
      "vector sizes must match");
  elementwise(stream, out.size(), [&](std::size_t begin, std::size_t end) {
    if (x.empty()) {
      for (std::size_t i = begin; i < end; ++i) out[i] = y[i];
    } else if (y.empty()) {
      for (std::size_t i = begin; i < end; ++i) out[i] += x[i];
    } else {
      for (std::size_t i = begin; i < end; ++i) out[i] = x[i] + y[i];
    }
  });
}

void wrap_modulo(Stream& stream, float period, std::span<const float> near, std::span<float> x) {
  if (DeviceStream* const device = device_of(stream)) return wrap_modulo(*device, period, near, x);
  GOSSAMER_CHECK(near.empty() || near.size() == x.size(), "vector sizes must match");
  const device::WrapModulo step{period, near.empty() ? nullptr : near.data(), x.data()};
  elementwise(stream, x.size(), [&](std::size_t begin, std::size_t end) {
    for (std::size_t i = begin; i < end; ++i) step(i);
  });
}

void clip_by_rms(Stream& stream, float beta, float bias_correction, float max_rms, std::span<float> square,
                 std::span<float> x) {
  if (DeviceStream* const device = device_of(stream))
    return clip_by_rms(*device, beta, bias_correction, max_rms, square, x);
  GOSSAMER_CHECK(square.size() == x.size(), "vector sizes must match");
  const device::ClipByRms step{beta, bias_correction, max_rms, square.data(), x.data()};
  elementwise(stream, x.size(), [&](std::size_t begin, std::size_t end) {
    for (std::size_t i = begin; i < end; ++i) step(i);
  });
}

void scale(float a, std::span<float> y) { best_kernels().scale(a, y.data(), y.size()); }

void axpy(float a, std::span<const float> x, std::span<float> y) {
  GOSSAMER_CHECK(x.size() == y.size(), "vector sizes must match");
  best_kernels().axpy(a, x.data(), y.data(), y.size());
}

void weighted_sum(Stream& stream, std::span<const WeightedVector> terms, std::span<float> out) {
  if (DeviceStream* const device = device_of(stream)) return weighted_sum(*device, terms, out);
  bool in_place = false;
  for (const WeightedVector& term : terms) {
    GOSSAMER_CHECK(term.x.size() == out.size(), "vector sizes must match");
    in_place = in_place || overlap(term.x, out);
  }
  const bool streaming = !in_place && (terms.size() + 1) * out.size_bytes() >= kStreamingBytes;
  parallel_for(stream, out.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    best_kernels().weighted_sum(terms, begin, out.data() + begin, end - begin, streaming);
  });
}

void weighted_sum(std::span<const WeightedVector> terms, std::span<float> out) {
  Stream stream;
  weighted_sum(stream, terms, out);
}

std::optional<double> mix(Stream& stream, std::span<const WeightedVector> others, std::span<const float> x,
                          std::span<float> out) {
  GOSSAMER_CHECK(device_of(stream) == nullptr, "expected a host stream");
  const bool in_place = x.data() == out.data();
  GOSSAMER_CHECK(x.size() == out.size() && (in_place || !overlap(x, out)),
                 "the output must be the input itself or a disjoint vector of the same size");
  for (const WeightedVector& other : others) {
    GOSSAMER_CHECK(other.x.size() == x.size(), "vector sizes must match");
    GOSSAMER_CHECK(!overlap(other.x, out), "the output must not overlap a neighbour's vector");
  }
  const bool streaming = !in_place && (others.size() + 2) * out.size_bytes() >= kStreamingBytes;
  const double moved = sum_of_pass(stream, x.size(), [&](std::size_t at, std::size_t count, double* sums) {
    best_kernels().mix(others, at, x.data() + at, out.data() + at, count, streaming, sums);
  });
  // Squares of floats cannot overflow fp64, so a non-finite sum implies a non-finite element.
  if (!std::isfinite(moved)) return std::nullopt;
  return moved;
}

void add_correction(Stream& stream, const Correction& d, std::span<const float> x, std::span<float> out,
                    double* squared_norm) {
  const std::size_t size = d.values.size() + d.wide.size();
  GOSSAMER_CHECK((x.empty() || x.size() == out.size()) && (out.empty() || out.size() == size),
                 "vector sizes must match");
  if (DeviceStream* const device = device_of(stream))
    return device->launch(device::Mix{.chunks = {.tiles = tile_count(size)},
                                      .count = size,
                                      .initial = d.values.empty() ? nullptr : d.values.data(),
                                      .wide = d.wide.empty() ? nullptr : const_cast<double*>(d.wide.data()),
                                      .step = d.step,
                                      .x = x.empty() ? nullptr : x.data(),
                                      .out = out.empty() ? nullptr : out.data(),
                                      .squared_norm = squared_norm});
  const Kernels& kernels = best_kernels();
  const double squares = sum_of_pass(stream, size, [&](std::size_t begin, std::size_t length, double* sums) {
    alignas(64) float narrowed[kSumChunk];
    for (std::size_t at = begin; at < begin + length; at += kSumChunk, ++sums) {
      const std::size_t count = std::min(kSumChunk, begin + length - at);
      const float* const part = d.wide.empty() ? d.values.data() + at : narrowed;
      if (d.wide.empty())
        *sums = kernels.sum(SumOf::products, part, part, count);
      else
        kernels.narrow(d.step, d.wide.data() + at, narrowed, count, false, sums);
      if (!x.empty()) {
        const WeightedVector terms[] = {{1, x.subspan(at, count)}, {1, {part, count}}};
        kernels.weighted_sum({terms, 2}, 0, out.data() + at, count, false);
      } else if (!out.empty()) {
        kernels.copy(part, out.data() + at, count, false);
      }
    }
  });
  if (squared_norm != nullptr) *squared_norm += squares;
}

double dot(std::span<const float> x, std::span<const float> y) {
  Stream stream;
  return sum(stream, SumOf::products, x, y);
}

double squared_norm(std::span<const float> x) { return dot(x, x); }

double squared_norm(Stream& stream, std::span<const float> x) {
  if (DeviceStream* const device = device_of(stream)) return sum_or_nan(squared_norm(*device, x));
  return sum(stream, SumOf::products, x, x);
}

double squared_distance(Stream& stream, std::span<const float> x, std::span<const float> y) {
  if (DeviceStream* const device = device_of(stream)) return sum_or_nan(squared_distance(*device, x, y));
  return sum(stream, SumOf::squared_differences, x, y);
}

double squared_distance(std::span<const float> x, std::span<const float> y) {
  Stream stream;
  return squared_distance(stream, x, y);
}

bool all_finite(std::span<const float> x) {
  return best_kernels().largest(x.data(), nullptr, x.size()) < kInfinityBits;
}

bool all_finite(Stream& stream, std::span<const float> x) {
  if (DeviceStream* const device = device_of(stream)) return all_finite(*device, x).value_or(false);
  return all_finite(x);
}

}  // namespace gossamer
