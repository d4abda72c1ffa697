// The device kernel of kernels/samples.h, and the loop that it shares with the host.
#pragma once

#include <cstdint>

#include "kernels/device/convert_kernels.h"

namespace gossamer::device {

// The elements first, first + stride, ... of an array. All fields have 64 bits, so that a table is a matrix
// of integers.
struct SampledArray {
  const void* data = nullptr;
  std::uint64_t type = 0;  // a FloatType
  std::uint64_t first = 0;
  std::uint64_t stride = 1;
  std::uint64_t count = 0;
  std::uint64_t offset = 0;  // of the sample in the result

  // Writes the sample's elements begin, begin + step, ... to their places in the result.
  GOSSAMER_HD void read(std::uint64_t begin, std::uint64_t step, float* result) const {
    for (std::uint64_t i = begin; i < count; i += step)
      result[offset + i] = load_as_float(data, static_cast<FloatType>(type), first + i * stride);
  }
};

// One warp per array.
struct ReadSamples {
  const SampledArray* arrays = nullptr;
  std::uint64_t count = 0;
  float* result = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const SampledArray array = arrays[index];
    warp.each([&](unsigned lane) { array.read(lane, kLanes, result); });
  }
};

}  // namespace gossamer::device
