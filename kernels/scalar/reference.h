// Scalar versions of the Kernels for packed references. The SIMD code uses them for partial tiles.
#pragma once

#include "kernels/reference_tiles.h"

namespace gossamer::scalar {

bool pack_reference(const float* x, std::size_t count, const ReferenceTiles& to);
bool unpack_reference(const ReferenceTiles& from, std::size_t count, float* x);
bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales);
// Processes the tiles from `first_tile` on, and adds their squares to *squares in order.
bool mix_signs_from(const MixSignTiles& job, std::size_t first_tile, double* squares);

}  // namespace gossamer::scalar
