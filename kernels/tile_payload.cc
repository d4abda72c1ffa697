#include "kernels/tile_payload.h"

#include <fmt/format.h>

#include "kernels/codes.h"

namespace gossamer {

CodecHeader TilePayload::header(const Layout& layout, const ChunkTable& chunks) const {
  return {.codec = static_cast<std::uint16_t>(codec),
          .code = static_cast<std::uint8_t>(code()),
          .norm = static_cast<std::uint8_t>(options.quantizer.norm),
          .scope = static_cast<std::uint8_t>(scope),
          .flags = static_cast<std::uint8_t>((options.one_scale ? kOneScale : 0) |
                                             (options.unbiased ? kUnbiased : 0)),
          .levels = is_stochastic(code()) ? options.quantizer.levels : 0,
          .count = layout.size(),
          .used = size_of(chunks),
          .layout = chunks.hash(),
          .chunks = static_cast<std::uint32_t>(chunks.chunks().size())};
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
