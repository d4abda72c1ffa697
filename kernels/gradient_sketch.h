// Measures a gradient for clipping in one pass: its squared norm, and a count sketch.
//
// The sketch preserves inner products in expectation. A sample of the elements would not do, because a few
// rows or tensors often make up most of the norm. It depends on the elements' positions in the vector, and
// not on how they are divided into parts. The host and a device differ only by rounding.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "base/memory.h"
#include "kernels/device/gradient_sketch_kernel.h"

namespace gossamer {

// The squared norm, followed by the buckets.
inline constexpr std::size_t kGradientSketchWidth = 1 + device::kGradientBuckets;

// Fills `sums` with rows of kGradientSketchWidth values that add up to the result. A device computes the rows
// in parallel, with one launch. Elements of the vector that no part covers count as zero.
// REQUIRES: all memory is the stream's; the parts are disjoint, ascending and end within `size` elements.
void sketch_gradient(Stream& stream, std::span<const device::GradientPart> parts, std::uint64_t size,
                     std::uint32_t seed, std::span<float> sums);

}  // namespace gossamer
