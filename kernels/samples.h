// Reads evenly spaced samples of many arrays, which takes one launch on a device.
#pragma once

#include <span>

#include "base/memory.h"
#include "kernels/device/samples_kernel.h"

namespace gossamer {

// REQUIRES: all memory is the stream's; the samples are disjoint parts of `result`.
void read_samples(Stream& stream, std::span<const device::SampledArray> arrays, std::span<float> result);

}  // namespace gossamer
