// Wire format of dense payloads, shared by the host and device codecs.
//
//   payload = header, scales (one float32 per tile or per chunk) padded to 64 bytes, codes
//
// bf16 has no scales. `none` has no header either, so a receive buffer can be used directly as a float
// vector. In a dither8 payload, the codes of small tensors (Tensor::small) have 16 bits. The payloads of
// kernels/edge_reference.h have bf16 scales.
//
// Immutable and thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/chunks.h"
#include "kernels/compressor.h"
#include "kernels/quantizer.h"
#include "kernels/wire.h"

namespace gossamer {

struct TilePayload {
  explicit TilePayload(const CompressionOptions& from, std::size_t bytes_per_scale = sizeof(float))
      : codec(from.codec), scope(from.scope), options(tile_options(from)), scale_bytes(bytes_per_scale) {}

  CodecId codec;
  Scope scope;
  TileOptions options;
  std::size_t scale_bytes;  // 4 for float32, or 2 for bf16

  Code code() const { return options.quantizer.code; }
  bool has_header() const { return code() != Code::f32; }

  ChunkTable table(const Layout& layout) const {
    // Unscaled formats encode elements independently, so a single chunk suffices.
    return ChunkTable(layout, has_scale(code()) ? scope : Scope::model, code());
  }
  Quantizer quantizer_of(const Chunk& chunk) const {
    Quantizer quantizer = quantizer_for(options, chunk.count);
    quantizer.code = chunk.code(code());
    return quantizer;
  }
  std::size_t scales_of(const ChunkTable& chunks) const {
    return !has_scale(code()) ? 0 : options.one_scale ? chunks.chunks().size() : chunks.tiles();
  }
  // Byte offsets of a tile's scale, of the end of the scales and of the code section.
  std::size_t scale_at(const ChunkTable& chunks, const Chunk& chunk, std::uint64_t tile) const {
    const std::size_t index = options.one_scale ? static_cast<std::size_t>(&chunk - chunks.chunks().data())
                                                : chunk.first_tile + tile;
    return kCodecHeaderSize + scale_bytes * index;
  }
  std::size_t scales_end(const ChunkTable& chunks) const {
    return kCodecHeaderSize + scale_bytes * scales_of(chunks);
  }
  std::size_t codes_at(const ChunkTable& chunks) const {
    return has_header() ? kCodecHeaderSize + padded(scale_bytes * scales_of(chunks), 64) : 0;
  }
  std::size_t size_of(const ChunkTable& chunks) const {
    // fp32 payloads are not padded.
    if (code() == Code::f32) return chunks.chunks().empty() ? 0 : 4 * chunks.chunks().front().count;
    return codes_at(chunks) + chunks.code_bytes();
  }
  CodecHeader header(const Layout& layout, const ChunkTable& chunks) const;

  // Completes a payload in host memory whose scales and codes have been written.
  void write_header_and_padding(const Layout& layout, const ChunkTable& chunks,
                                std::span<std::byte> encoded) const;
  // Validates the length, header and scales of a payload in host memory, but not its values.
  Result<> check(std::span<const std::byte> encoded, const Layout& layout, const ChunkTable& chunks) const;

  Failure bad_scale(std::size_t index, float scale) const;
  Failure non_finite() const;
};

// Builds the Kernels::decode arguments for elements [at, at + count), whose codes are in `from`.
DecodeTiles tiles_into(const DecodeInto& into, std::size_t at, std::size_t count, const Quantizer& quantizer,
                       std::span<const CodedTiles> from, bool streaming);

}  // namespace gossamer
