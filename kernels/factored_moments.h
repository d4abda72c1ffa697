// Converts between a matrix of second moments and its *factors*: the means r of its rows, followed by the
// means c of its columns. As in Adafactor (Shazeer and Stern, ICML 2018), r c^T / mean(c) approximates the
// matrix. That is exact for a single row or column. gossip/update/moment_sharing.h explains the purpose.
//
// All arguments are in the stream's memory. On a device, these functions only launch kernels, and their
// results are bitwise identical to the host's. REQUIRES: the matrix is not empty, and each span has one
// element per factor.
#pragma once

#include <span>

#include "base/memory.h"
#include "kernels/device/moment_kernels.h"

namespace gossamer {

// Adds the factors of `matrix` to `sums`, which must not be negative.
void add_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> sums);

// Adds `correction` to the factors of `matrix`, and overwrites `correction`. If `scratch` is empty, the new
// approximation replaces the matrix. Otherwise, each element keeps its ratio to the approximation, except in
// a row or column of zeros, which is replaced. No factor and no element falls below `min_share` of its value.
// A matrix that is not finite stays as it is, and so does an element that would overflow.
void correct_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> correction,
                            float min_share, std::span<float> scratch);

}  // namespace gossamer
