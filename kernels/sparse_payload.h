// Wire format of sparse payloads, shared by the host and device codecs.
//
//   payload = header, one block per chunk
//   block   = u64 k, u64 p, p bytes of indices (kernels/positions.h), padding, values    top-k, threshold
//           | values                                                                     random-k
//   values  = scales, padding, codes: the k values encoded as one chunk (kernels/tiles.h)
//
// Padding is zeros up to a multiple of 8 bytes. Values are fp32 unless compression.values is set. For
// `threshold`, k depends on the data; otherwise it depends only on the layout. Immutable and thread-safe.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "kernels/chunks.h"
#include "kernels/codecs.h"
#include "kernels/compressor.h"
#include "kernels/quantizer.h"
#include "kernels/wire.h"

namespace gossamer {

// random-k splits a chunk into `count` groups of `size` elements and samples `drawn` of them.
struct Groups {
  std::size_t size = 1;  // the last group of a chunk is implicitly zero-padded
  std::size_t count = 0;
  std::size_t drawn = 0;

  std::size_t values() const { return size * drawn; }
  double share() const { return static_cast<double>(drawn) / static_cast<double>(count); }
};

inline Groups groups_of(double ratio, std::size_t elements) {
  constexpr std::size_t kGroup = 8;          // floats per 32-byte memory sector
  constexpr std::size_t kGroupedFrom = 512;  // minimum k for sampling groups instead of single elements
  const std::size_t k = keep_count(ratio, elements);
  if (k < kGroupedFrom) return {1, elements, k};
  const std::size_t count = (elements + kGroup - 1) / kGroup;
  return {kGroup, count, std::min(count, (k + kGroup / 2) / kGroup)};
}

struct SparsePayload {
  explicit SparsePayload(const CompressionOptions& from)
      : options(from), values(tile_options({.codec = from.values})) {}

  CompressionOptions options;
  TileOptions values;

  bool drawn() const { return options.codec == CodecId::random_k; }  // indices derive from the seed
  ChunkTable table(const Layout& layout) const {
    return ChunkTable(layout, options.scope, values.quantizer.code);
  }

  std::size_t scale_bytes(std::size_t k) const {
    return has_scale(values.quantizer.code) ? padded(4 * tile_count(k), 8) : 0;
  }
  std::size_t value_bytes(std::size_t k) const {
    return scale_bytes(k) + chunk_code_bytes(values.quantizer.code, k);
  }
  std::size_t capacity(const Layout& layout) const;

  // Returns the header with `used` and `seed` unset.
  CodecHeader header(const Layout& layout, const ChunkTable& chunks) const {
    return {.codec = static_cast<std::uint16_t>(options.codec),
            .code = static_cast<std::uint8_t>(values.quantizer.code),
            .scope = static_cast<std::uint8_t>(options.scope),
            .flags = options.unbiased ? kUnbiased : std::uint8_t{0},
            .count = layout.size(),
            .parameter = options.codec == CodecId::threshold ? options.threshold : options.ratio,
            .layout = chunks.hash(),
            .chunks = static_cast<std::uint32_t>(chunks.chunks().size())};
  }
};

inline Failure non_finite_feedback(std::string_view codec) {
  return fail(Errc::diverged, std::string(codec) + ": a value is NaN or infinite");
}

}  // namespace gossamer
