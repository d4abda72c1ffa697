// Decides on the device how to clip a gradient, so that the host need not wait for its norm.
//
// All pointers refer to the memory of the stream. The host and a device give the same results.
#pragma once

#include <cstdint>
#include <span>

#include "base/memory.h"
#include "kernels/device/clipping_kernels.h"

namespace gossamer {

class DeviceStream;

// Writes plan->decide(*squared_norm) to `decision`.
void decide_clipping(Stream& stream, const device::ClippingPlan* plan, const float* squared_norm,
                     device::ClippingDecision* decision);

// If `decision` is about a spike, copies each part of the gradient to its offset in `saved`, as bf16.
// Otherwise, it touches neither. REQUIRES: the parts are sorted, and end within `saved`.
void save_spike(Stream& stream, const device::ClippingDecision* decision,
                std::span<const device::GradientPart> parts, std::span<std::uint16_t> saved);

// Multiplies the parts of a gradient by *factor in fp32, and rounds to nearest even. If that is 1, it does
// not touch them. REQUIRES: they are sorted, disjoint, and end within a vector of `size` elements.
void scale_gradient(DeviceStream& stream, const float* factor, std::span<const device::GradientPart> parts,
                    std::uint64_t size);

}  // namespace gossamer
