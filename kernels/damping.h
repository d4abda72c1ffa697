// Scales an optimizer's update of some matrices, and damps it along one direction in each.
//
// For a matrix with the update u, the unit vector a and the factor f:
//
//   z = u a                              one projection per row
//   u = scale (u - (1 - f) z a^T)        where each element of the last term is at most 16 |u|
//
// Then a moves towards u^T z, and f follows the correlation of z with that of the previous step
// (kernels/damping_rows.h). gossip/update/damping.h explains the purpose.
//
// The same pass can shorten the result and record it for an outer momentum (gossip/fragment_momentum.h).
#pragma once

#include <cstdint>
#include <span>

#include "base/memory.h"
#include "base/vector_view.h"
#include "kernels/buffer.h"
#include "kernels/damping_rows.h"

namespace gossamer {

// Memory that adjust_matrices() reuses. It grows as needed.
struct DampingWorkspace {
  Buffer<float> scratch;
  Buffer<std::byte> tables;  // only on a device
  // The most that later calls will pass. Replacing `tables` would wait for the device.
  std::size_t max_matrices = 0;
};

// Returns the state of a matrix that has had no update. Throws std::bad_alloc.
Buffer<float> initial_damping_state(Stream& stream, const DampedMatrix& matrix);

// Adjusts the update from `before` to `x` in place. 16-bit weights are rounded as by write_view() with the
// counter `rounding`. The results are bitwise identical for any CPU, GPU and thread count. A device takes one
// upload and at most three launches for any number of matrices. Throws std::bad_alloc.
// REQUIRES: the matrices are not empty, disjoint and within the vectors. This function sets their `scratch`.
void adjust_matrices(Stream& stream, std::span<DampedMatrix> matrices, VectorView before, VectorView x,
                     std::uint64_t rounding, DampingWorkspace& workspace);

}  // namespace gossamer
