// A chunk is a range of a vector that is compressed independently. ChunkTable holds the tile and code offsets
// of all chunks.
//
// With Scope::tensor, each non-empty tensor is a chunk; with Scope::model, the whole vector is one chunk.
// Tiles are numbered across all chunks and work is partitioned by tile, so a single loop or kernel launch can
// process many small tensors.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "kernels/compressor.h"
#include "kernels/tiles.h"

namespace gossamer {

// Calls visit(chunk, offset within the chunk, count) for each chunk that intersects [begin, end). Positions
// are global tile or element indices; `first` selects the member that holds a chunk's start in that unit.
template <class AnyChunk, class Visit>
void for_each_chunk_range(const std::vector<AnyChunk>& chunks, std::uint64_t AnyChunk::*first,
                          std::uint64_t begin, std::uint64_t end, const Visit& visit) {
  const auto after =
      std::upper_bound(chunks.begin(), chunks.end(), begin,
                       [first](std::uint64_t at, const AnyChunk& chunk) { return at < chunk.*first; });
  for (auto next = static_cast<std::size_t>(after - chunks.begin()); begin < end; ++next) {
    const AnyChunk& chunk = chunks[next - 1];
    const std::uint64_t until = next == chunks.size() ? end : std::min(end, chunks[next].*first);
    visit(chunk, begin - chunk.*first, until - begin);
    begin = until;
  }
}

class ChunkTable {
 public:
  ChunkTable(const Layout& layout, Scope scope, Code code);

  const std::vector<Chunk>& chunks() const { return chunks_; }
  std::uint64_t tiles() const { return tiles_; }
  std::uint64_t parts() const { return parts_; }          // number of kSumChunk-element blocks
  std::size_t code_bytes() const { return code_bytes_; }  // total over all chunks
  std::uint64_t hash() const { return hash_; }

 private:
  std::vector<Chunk> chunks_;
  std::uint64_t tiles_ = 0, parts_ = 0;
  std::size_t code_bytes_ = 0;
  std::uint64_t hash_ = 0;
};

// Describes an element for error messages, for example "element 3 of tensor 'bias'".
std::string describe_element(const Layout& layout, std::size_t element);

// Builds the error for a range [begin, end) that cannot be encoded. Reports a non-finite element if there is
// one, and otherwise the largest. The encoder may have partially updated `input.memory`, but not at the
// offending element.
Failure encode_error(std::string_view codec, const EncodeInput& input, const Layout& layout,
                     std::size_t begin, std::size_t end);

}  // namespace gossamer
