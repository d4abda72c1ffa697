// Deterministic summation.
//
// Floating-point addition is not associative. All fp64 reductions use the following order, which SIMD code of
// any width and GPU warps can reproduce bitwise:
//
// - Inputs are converted to fp64.
// - The vector is split into chunks of 4096 elements. Within a chunk, lane l (of 32) sums elements l, l+32,
//   l+64, ... in order.
// - The lanes are reduced as a tree: lane l += lane l+w for l < w, with w = 16, 8, 4, 2, 1.
// - The chunk sums are reduced in the same way, with chunk c assigned to lane c % 32.
//
// These chunks are unrelated to those in kernels/chunks.h.
#pragma once

#include <algorithm>
#include <cstddef>

namespace gossamer {

inline constexpr std::size_t kSumLanes = 32;
inline constexpr std::size_t kSumChunk = 4096;

template <class T>
T fold_lanes(T (&lanes)[kSumLanes]) {
  for (std::size_t width = kSumLanes / 2; width > 0; width /= 2)
    for (std::size_t l = 0; l < width; ++l) lanes[l] += lanes[l + width];
  return lanes[0];
}

// The sum of term(0) .. term(count-1) within one chunk: count <= kSumChunk.
template <class Term>
double chunk_sum(std::size_t count, Term term) {
  double lanes[kSumLanes] = {};
  std::size_t i = 0;
  for (; i + kSumLanes <= count; i += kSumLanes)
    for (std::size_t l = 0; l < kSumLanes; ++l) lanes[l] += term(i + l);
  for (std::size_t l = 0; i + l < count; ++l) lanes[l] += term(i + l);
  return fold_lanes(lanes);
}

// Adds the sums of chunks 0 .. chunks-1. Calls sum_of(chunk) in ascending order.
template <class SumOfChunk>
double sum_of_chunks(std::size_t chunks, SumOfChunk sum_of) {
  double total[kSumLanes] = {};
  for (std::size_t chunk = 0; chunk < chunks; ++chunk) total[chunk % kSumLanes] += sum_of(chunk);
  return fold_lanes(total);
}

// The sum of term(0) .. term(count-1), in the order above.
template <class Term>
double fixed_order_sum(std::size_t count, Term term) {
  return sum_of_chunks((count + kSumChunk - 1) / kSumChunk, [&](std::size_t chunk) {
    const std::size_t begin = chunk * kSumChunk;
    return chunk_sum(std::min(kSumChunk, count - begin), [&](std::size_t i) { return term(begin + i); });
  });
}

}  // namespace gossamer
