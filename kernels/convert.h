// Reads and writes a VectorView as fp32 values.
//
// All arguments are in the stream's memory. No function synchronizes a device, and the results are bitwise
// identical on the host and on a device. There, one kernel processes a whole table of segments.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "base/memory.h"
#include "base/vector_view.h"

namespace gossamer {

// to = from, which is exact.
void read_view(Stream& stream, VectorView from, std::span<float> to);

// to = from. Without `counter`, 16-bit elements are rounded to nearest even. With it, element i is rounded
// stochastically with random bits derived from `counter` + i, so that changes smaller than the spacing of the
// format are preserved in expectation (Gupta et al., ICML 2015). Representable values never change.
void write_view(Stream& stream, std::span<const float> from, VectorView to,
                std::optional<std::uint64_t> counter = {});

// to = (a to) + from in one pass, computed in fp32 and rounded like write_view(). With a = 0, `to` is not
// read. Both may be the same vector.
void update_view(Stream& stream, float a, VectorView from, VectorView to,
                 std::optional<std::uint64_t> counter = {});

// The next two passes take one upload and one launch for any number of segments. They throw std::bad_alloc.

// x += other, rounded like write_view() with `counter`, and then other = x, rounded to nearest even.
void add_and_copy(Stream& stream, VectorView x, VectorView other, std::uint64_t counter);

struct ExtrapolatedRange {
  std::size_t offset = 0, count = 0;  // elements
  float factor = 0;
  std::uint32_t* max_bits = nullptr;  // optional; raised for this range of x, as by update_max_magnitudes()
};

// previous = x + (factor (x - previous)) in each of the disjoint ranges, computed in fp32 and rounded to
// nearest even. Where that is not finite in the type of `previous`, x is stored instead.
void extrapolate(Stream& stream, std::span<const ExtrapolatedRange> ranges, VectorView x,
                 VectorView previous);

// to = from, rounded to nearest even.
void copy_view(Stream& stream, VectorView from, VectorView to);

// Raises max_bits[i] to the fp32 bit pattern of the largest magnitude in vectors[i]. NaN is larger than
// infinity.
void update_max_magnitudes(Stream& stream, std::span<const VectorView> vectors, std::uint32_t* max_bits);

}  // namespace gossamer
