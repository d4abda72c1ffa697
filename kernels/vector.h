// The arithmetic that mixers and trainers do on flat vectors.
//
// Results are reproducible to the bit: elementwise loops round each operation once, in the order written
// here, and sums have the fixed order of kernels/reduce.h.  Neither the processor nor the number of threads
// changes them.  All vectors of a call must have the same length (checked).  Outputs must not overlap inputs
// unless a comment allows it.
//
// Functions with a Stream work where the stream does.  On the host they use its threads (kernels/parallel.h).
// On a device, all spans are device memory; the bits are the same.  A sum waits for the device; if the device
// fails, the sum is NaN, and the stream's finish() returns the error.  The others run on the caller's thread.
//
// Pure functions; thread safe as far as their arguments are.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "base/memory.h"
#include "kernels/implementations.h"

namespace gossamer {

// to = from.  They may overlap.
void copy(std::span<const float> from, std::span<float> to);
void copy(Stream& stream, std::span<const float> from, std::span<float> to);

// to = from.  Returns |from|^2 from the same pass, with the bits of squared_norm().
double copy_and_norm(Stream& stream, std::span<const float> from, std::span<float> to);

// to = a x, multiplied in double and rounded once.  Returns |to|^2.
double narrow(Stream& stream, double a, std::span<const double> x, std::span<float> to);

// y = 0
void clear(Stream& stream, std::span<float> y);

// y = a * y
void scale(float a, std::span<float> y);
void scale(Stream& stream, float a, std::span<float> y);

// y = y + (a * x)
void axpy(float a, std::span<const float> x, std::span<float> y);
void axpy(Stream& stream, float a, std::span<const float> x, std::span<float> y);

// out = (a * out) + (w * (x - y)).  With a = 0, `out` need not be initialized.  `out` may be x or y.
void add_difference(Stream& stream, float a, float w, std::span<const float> x, std::span<const float> y,
                    std::span<float> out);

// out = ((a * x) + (b * y)) / divisor, computed in fp64 and rounded once.  `out` may be x or y.
void blend(Stream& stream, double a, std::span<const float> x, double b, std::span<const float> y,
           double divisor, std::span<float> out);

// out = x + y in fp64, or y if x is empty.  `out` may be x.
void widen(Stream& stream, std::span<const double> x, std::span<const float> y, std::span<double> out);

// x = x - period * round((x - near) / period), which is the number closest to `near` that is a whole number
// of periods away from x.  near = 0 if it is empty.
void wrap_modulo(Stream& stream, float period, std::span<const float> near, std::span<float> x);

// Updates a running mean of x^2, and shortens the elements of x that are large for it:
//
//     square = (keep * square) + ((1 - keep) * x^2);      x = x * min(1, most / sqrt(correct * square))
//
// `correct` makes up for a mean that began at 0: 1 / (1 - keep^times).
void clip_by_rms(Stream& stream, float keep, float correct, float most, std::span<float> square,
                   std::span<float> x);

// out = ((w0 * x0) + w1 * x1) + ... in fp32, in the order given; zeros if there are no terms.  `out` may be
// one of the inputs, so that a model is mixed in place.  Otherwise a large result is written past the caches.
void weighted_sum(std::span<const WeightedVector> terms, std::span<float> out);
void weighted_sum(Stream& stream, std::span<const WeightedVector> terms, std::span<float> out);

// out = x + d with d = ((w0 (x0 - x)) + w1 (x1 - x)) + ..., in one pass.  The bits are those of
// Compressor::decode() with target `difference` and the vectors as payloads, followed by axpy(1, d, x).
// `out` may be x; otherwise a large result is written past the caches.  Returns |d|^2, as squared_norm()
// would.  Returns nothing if an element of d is NaN or infinite; `out` is then useless.
std::optional<double> mix(Stream& stream, std::span<const WeightedVector> others, std::span<const float> x,
                          std::span<float> out);

// Sums in fp64.
double dot(std::span<const float> x, std::span<const float> y);
double squared_norm(std::span<const float> x);
double squared_norm(Stream& stream, std::span<const float> x);
double squared_distance(std::span<const float> x, std::span<const float> y);  // |x - y|^2, x - y in fp64
double squared_distance(Stream& stream, std::span<const float> x, std::span<const float> y);

// True when no element is NaN or infinite.
bool all_finite(std::span<const float> x);
bool all_finite(Stream& stream, std::span<const float> x);

inline constexpr std::size_t kSketchBucketsMax = 32768;

// A count-sketch: out = S x, where S is a random matrix made from the seed, with one entry of +-1 in each
// column.
//
// The sketch is linear in x, and E |S x|^2 = |x|^2 over seeds, with variance at most 2 |x|^4 / out.size().
// So peers that use the same seed can estimate their distance |x - y|^2 as |S x - S y|^2, and exchange only
// out.size() numbers.  All machines compute the same bits.
// REQUIRES: 1 <= out.size() <= kSketchBucketsMax
void sketch(std::span<const float> x, std::uint64_t seed, std::span<double> out);

}  // namespace gossamer
