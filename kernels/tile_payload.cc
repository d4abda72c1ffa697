#include "kernels/tile_payload.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>

#include "kernels/codes.h"

namespace gossamer {

CodecHeader TilePayload::header(const Layout& layout, const ChunkTable& chunks) const {
  return {.codec = static_cast<std::uint16_t>(codec),
          .code = static_cast<std::uint8_t>(code()),
          .norm = static_cast<std::uint8_t>(options.quantizer.norm),
          .scope = static_cast<std::uint8_t>(scope),
          .flags = static_cast<std::uint8_t>((options.one_scale ? kOneScale : 0) |
                                             (options.unbiased ? kUnbiased : 0) |
                                             (scale_bytes == 2 ? kBf16Scales : 0)),
          .levels = is_stochastic(code()) ? options.quantizer.levels : 0,
          .count = layout.size(),
          .used = size_of(chunks),
          .layout = chunks.hash(),
          .chunks = static_cast<std::uint32_t>(chunks.chunks().size())};
}

void TilePayload::write_header_and_padding(const Layout& layout, const ChunkTable& chunks,
                                           std::span<std::byte> encoded) const {
  if (!has_header()) return;
  const CodecHeader head = header(layout, chunks);
  std::memcpy(encoded.data(), &head, sizeof head);
  std::memset(encoded.data() + scales_end(chunks), 0, codes_at(chunks) - scales_end(chunks));
  for (const Chunk& chunk : chunks.chunks()) {
    const Code format = chunk.code(code());
    const std::size_t tail = chunk.count % kTile;
    const std::size_t end =
        chunk.count / kTile * tile_stride(format, kTile) + (tail != 0 ? tile_stride(format, tail) : 0);
    std::memset(encoded.data() + codes_at(chunks) + chunk.codes + end, 0,
                chunk_code_bytes(format, chunk.count) - end);
  }
}

Result<> TilePayload::check(std::span<const std::byte> encoded, const Layout& layout,
                            const ChunkTable& chunks) const {
  const CodecHeader expected = header(layout, chunks);
  GOSSAMER_TRY(check_size(codec_name(codec), encoded.size(), expected.used));
  if (has_header()) GOSSAMER_TRY(check_header(codec_name(codec), encoded, expected));

  const auto scale = [&](std::size_t index) {
    const std::byte* const at = encoded.data() + kCodecHeaderSize + scale_bytes * index;
    return scale_bytes == 2 ? decode_element(Code::bf16, load<std::uint16_t>(at), 1) : load<float>(at);
  };
  std::size_t bad = scales_of(chunks);
  for (std::size_t s = 0; s < scales_of(chunks); ++s)
    if (!valid_scale(code(), scale(s))) bad = std::min(bad, s);
  if (bad < scales_of(chunks)) return bad_scale(bad, scale(bad));
  return {};
}

Failure TilePayload::bad_scale(std::size_t index, float scale) const {
  return fail(Errc::corrupt, fmt::format("{} payload: scale {} is {}; it must be in [0, {}]",
                                         codec_name(codec), index, scale, largest_scale(code())));
}

Failure TilePayload::non_finite() const {
  return fail(Errc::corrupt, fmt::format("{} payload: a value is NaN or infinite", codec_name(codec)));
}

DecodeTiles tiles_into(const DecodeInto& into, std::size_t at, std::size_t count, const Quantizer& quantizer,
                       std::span<const CodedTiles> from, bool streaming) {
  const auto from_element = [at](auto vector) { return vector.empty() ? nullptr : vector.data() + at; };
  return {.quantizer = quantizer,
          .target = into.target,
          .from = from,
          .count = count,
          .local = from_element(into.local),
          .out = from_element(into.out),
          .sum = from_element(into.sum),
          .wide = from_element(into.wide),
          .wide_weight = into.wide_weight,
          .streaming = streaming};
}

}  // namespace gossamer
