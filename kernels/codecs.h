// Internal codec factories. make_compressor() validates the options before calling them.
#pragma once

#include "kernels/compressor.h"
#include "kernels/implementations.h"

namespace gossamer {

// Dense codecs, which encode every element: casts, quantizers and sign.
std::unique_ptr<Compressor> make_tile_codec(const CompressionOptions& options, const Kernels& kernels);

// Sparse codecs: top-k, threshold and random-k.
std::unique_ptr<Compressor> make_sparse_codec(const CompressionOptions& options, const Kernels& kernels);

inline constexpr std::uint32_t kRankMax = 4;
std::unique_ptr<Compressor> make_low_rank_codec(const CompressionOptions& options, const Kernels& kernels);

// Returns k for top-k and random-k: max(1, floor(ratio * count)), computed in fp64. REQUIRES: count > 0.
std::size_t keep_count(double ratio, std::size_t count);

}  // namespace gossamer
