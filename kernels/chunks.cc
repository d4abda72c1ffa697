#include "kernels/chunks.h"

#include <fmt/format.h>

#include <algorithm>

#include "kernels/codes.h"
#include "kernels/reduce.h"

namespace gossamer {

ChunkTable::ChunkTable(const Layout& layout, Scope scope, Code code) {
  hash_ = 0xcbf29ce484222325u;  // FNV-1a, a word at a time
  const Layout::Origin& origin = layout.origin();
  const std::size_t skipped = scope == Scope::model ? origin.offset : origin.tensor_offset;
  const auto add = [&](std::size_t number, std::size_t first, std::size_t count, bool small) {
    const std::uint64_t precise = small && code == Code::dither8;
    hash_ = (hash_ ^ count ^ precise << 63) * 0x100000001b3u;
    if (count == 0) return;
    chunks_.push_back({.first = first,
                       .count = count,
                       .first_tile = tiles_,
                       .first_part = parts_,
                       .codes = code_bytes_,
                       .skipped_tiles = first == 0 ? skipped / kTile : 0,
                       .precise = precise,
                       .number = static_cast<std::uint32_t>(number)});
    tiles_ += tile_count(count);
    parts_ += (count + kSumChunk - 1) / kSumChunk;
    code_bytes_ += chunk_code_bytes(chunks_.back().code(code), count);
  };
  if (scope == Scope::model) {
    add(0, 0, layout.size(), false);
    return;
  }
  const std::vector<Tensor>& tensors = layout.tensors();
  chunks_.reserve(tensors.size());
  for (std::size_t t = 0; t < tensors.size(); ++t)
    add(origin.tensor + t, tensors[t].offset, tensors[t].count, tensors[t].small);
}

std::string describe_element(const Layout& layout, std::size_t element) {
  for (const Tensor& tensor : layout.tensors())
    if (element >= tensor.offset && element - tensor.offset < tensor.count)
      return tensor.name.empty() ? fmt::format("element {}", layout.origin().offset + element)
                                 : fmt::format("element {} of tensor '{}'",
                                               tensor.offset == 0 ? layout.origin().tensor_offset + element
                                                                  : element - tensor.offset,
                                               tensor.name);
  return fmt::format("element {}", element);
}

Failure encode_error(std::string_view codec, const EncodeInput& input, const Layout& layout,
                     std::size_t begin, std::size_t end) {
  std::size_t worst = begin;
  std::uint32_t max_bits = 0;
  for (std::size_t i = begin; i < end; ++i) {
    const float v = source_of(input.source, input.x.data(), input.memory.data(), i);
    if (const std::uint32_t m = std::min(magnitude_bits(v), kInfinityBits); m > max_bits) {
      max_bits = m;
      worst = i;
    }
  }
  if (max_bits == kInfinityBits)
    return fail(Errc::diverged,
                fmt::format("{}: {} is NaN or infinite", codec, describe_element(layout, worst)));
  return fail(Errc::diverged,
              fmt::format("{}: values are too large to encode; the largest is {} at {}. If "
                          "training has not diverged, freeze that parameter or disable compression",
                          codec, float_of(max_bits), describe_element(layout, worst)));
}

}  // namespace gossamer
