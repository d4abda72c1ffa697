// Scalar single-tile kernels. The SIMD code uses them for the partial tile at the end of a chunk.
#pragma once

#include "kernels/tiles.h"

namespace gossamer::scalar {

// Encode or decode the tile of `job` that covers elements [first, first + count). `codes` is that tile's
// output.
bool encode_tile(const EncodeTiles& job, std::size_t first, std::size_t count, std::byte* codes);
std::uint32_t decode_tile(const DecodeTiles& job, std::size_t first, std::size_t count);

}  // namespace gossamer::scalar
