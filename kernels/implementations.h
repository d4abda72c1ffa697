// Dispatch tables for the inner loops: a scalar reference, and SIMD versions selected at run time.
//
// All implementations produce bitwise identical results. Each function is single-threaded; use
// kernels/parallel.h to split a vector across threads.
//
// Magnitudes are passed as float32 bit patterns, in which NaN compares greater than infinity.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "kernels/factors.h"
#include "kernels/tiles.h"

namespace gossamer {

namespace device {  // kernels/device/convert_kernels.h
struct Load16Bit;
struct Store16Bit;
}  // namespace device

struct MixSignTiles;  // kernels/reference_tiles.h
struct ReferenceTiles;

struct DampedRow;  // kernels/damping_rows.h

struct WeightedVector {
  float weight = 0;
  std::span<const float> x;
};

// The terms that Kernels::sum reduces: x y, (x - y)^2 or |x - y|.
enum class SumOf : std::uint8_t { products, squared_differences, magnitudes };

struct Kernels {
  const char* name = "";

  // Returns false if an element cannot be encoded (kernels/codes.h). The output is then unspecified, but no
  // new non-finite value is written to the replica or residual.
  bool (*encode)(const EncodeTiles&) = nullptr;
  // Returns the largest magnitude in `out` for assign and difference, and 0 for other targets.
  std::uint32_t (*decode)(const DecodeTiles&) = nullptr;

  // Returns the largest magnitude in x - y, or in x if y is null.
  std::uint32_t (*largest)(const float* x, const float* y, std::size_t count) = nullptr;
  // Returns the largest magnitude in an f32 or bf16 payload. `codes` may be unaligned.
  std::uint32_t (*largest_coded)(Code code, const std::byte* codes, std::size_t count) = nullptr;
  // The sum of at most kSumChunk terms, in the order of kernels/reduce.h. For magnitudes `y` may be null.
  double (*sum)(SumOf terms, const float* x, const float* y, std::size_t count) = nullptr;

  void (*copy)(const float* from, float* to, std::size_t count, bool streaming) = nullptr;
  void (*scale)(float a, float* y, std::size_t count) = nullptr;
  void (*axpy)(float a, const float* x, float* y, std::size_t count) = nullptr;
  // out = ((w0 x0) + w1 x1) + ..., for elements first .. first+count-1 of the terms.
  void (*weighted_sum)(std::span<const WeightedVector> terms, std::size_t first, float* out,
                       std::size_t count, bool streaming) = nullptr;

  // Fused operations that also compute a squared norm (see kernels/vector.h). sums[c] receives the sum over
  // the c-th block of kSumChunk elements (kernels/reduce.h), and is finite if and only if those elements are.
  // For mix(), `x` and `out` point to element `first`, whereas `others` start at element 0.
  void (*mix)(std::span<const WeightedVector> others, std::size_t first, const float* x, float* out,
              std::size_t count, bool streaming, double* sums) = nullptr;
  void (*copy_and_norm)(const float* from, float* to, std::size_t count, bool streaming,
                        double* sums) = nullptr;
  void (*narrow)(double a, const double* x, float* to, std::size_t count, bool streaming,
                 double* sums) = nullptr;

  // Convert the elements begin .. end-1 from and to bf16 or fp16.
  void (*load_16bit)(const device::Load16Bit& work, std::size_t begin, std::size_t end) = nullptr;
  void (*store_16bit)(const device::Store16Bit& work, std::size_t begin, std::size_t end) = nullptr;

  // The operations of kernels/convert.h on floats. extrapolate() takes the magnitude at which a result
  // overflows, and returns the largest one in x.
  void (*add_and_copy)(float* x, float* other, std::size_t count) = nullptr;
  std::uint32_t (*extrapolate)(float factor, const float* x, float* previous, std::size_t count,
                               std::uint32_t limit) = nullptr;

  // The operations of kernels/edge_reference.h on consecutive tiles of one chunk. They return false if a
  // value is not finite or too large. mix_signs() adds the squares of d to *squares, one tile at a time.
  bool (*pack_reference)(const float* x, std::size_t count, const ReferenceTiles& to) = nullptr;
  bool (*unpack_reference)(const ReferenceTiles& from, std::size_t count, float* x) = nullptr;
  bool (*encode_signs)(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                       std::byte* scales) = nullptr;
  bool (*mix_signs)(const MixSignTiles& job, double* squares) = nullptr;

  // Finds the elements of x - y (x if y is null) with a magnitude of at least `min_bits`. Writes their
  // indices and values in index order and returns their number.
  // REQUIRES: count < 2^32, min_bits <= 2^31, and both outputs have space for count + 2 entries.
  std::size_t (*find)(const float* x, const float* y, std::size_t count, std::uint32_t min_bits,
                      std::uint32_t* indices, float* values) = nullptr;

  // Products of low-rank factors, in the order of kernels/factors.h.
  //
  // left = M right, for all rows of M.
  void (*matmul)(const MatrixRows& m, FactorView right, std::size_t rank, FactorOut left) = nullptr;
  // right = M^T left, for at most kFactorRows rows.
  void (*transposed_matmul)(const MatrixRows& m, FactorView left, std::size_t rank,
                            FactorOut right) = nullptr;
  // out = elements 0 .. count-1 of one row of left right^T. `left.data` points to that row in the first
  // column.
  void (*outer)(FactorView left, FactorView right, std::size_t rank, float* out, std::size_t count) = nullptr;

  // The two passes of kernels/damping.h over a row. The projection is summed in fp32, in the order of
  // kernels/reduce.h.
  float (*project_row)(const DampedRow& row) = nullptr;
  void (*adjust_row)(const DampedRow& row) = nullptr;

  // Adds x times `signs` to `buckets` (kernels/gradient_sketch.h). Returns the sum of the squares of x, which
  // is taken like a projection.
  float (*sketch_row)(const float* x, const float* signs, float* buckets, std::size_t count) = nullptr;
};

// The scalar reference, which defines all results.
const Kernels& scalar_kernels();

// Returns the fastest implementation for this CPU: AVX-512, AVX2, NEON, or otherwise scalar.
const Kernels& best_kernels();

// Returns all implementations that this CPU supports, from the scalar one to the fastest.
std::span<const Kernels* const> all_kernels();

}  // namespace gossamer
