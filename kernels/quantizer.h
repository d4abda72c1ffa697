// Maps compression options to a Quantizer and computes its contraction factor.
#pragma once

#include <string_view>

#include "kernels/compressor.h"
#include "kernels/tiles.h"

namespace gossamer {

struct TileOptions {
  Quantizer quantizer;
  bool one_scale = false;  // one scale per chunk instead of per tile
  bool unbiased = false;   // values are never divided by 1 + omega (see quantizer_for)
};

// Returns the quantization settings of a codec. REQUIRES: options.codec is a dense codec.
TileOptions tile_options(const CompressionOptions& options);

// Returns the quantizer for chunks of `count` elements. If a stochastic format has relative variance omega >=
// 1, values are divided by 1 + omega to make it contractive, unless `unbiased` is set.
Quantizer quantizer_for(const TileOptions& options, std::size_t count);

// Returns d in E|x - Q(x)|^2 <= (1 - d) |x|^2 for chunks of `count` > 0 elements; d <= 0 if not contractive.
double contraction_of(const TileOptions& options, std::size_t count);

// Returns the codec's name in config files, such as "qsgd".
std::string_view codec_name(CodecId codec);

}  // namespace gossamer
