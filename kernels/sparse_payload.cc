#include "kernels/sparse_payload.h"

#include "kernels/codecs.h"
#include "kernels/positions.h"
#include "kernels/strata.h"

namespace gossamer {

std::size_t SparsePayload::capacity(const Layout& layout) const {
  const ChunkTable chunks = table(layout);
  std::size_t size = kCodecHeaderSize;
  for (const Chunk& chunk : chunks.chunks()) {
    if (drawn()) {
      size += value_bytes(groups_of(options.ratio, chunk.count).values());
    } else if (options.codec == CodecId::top_k) {
      const std::size_t k = keep_count(options.ratio, chunk.count);
      size += 16 + padded(positions_capacity(chunk.count, k), 8) + value_bytes(k);
    } else {
      // For `threshold`, k depends on the data, so assume the worst case. The indices take at most the size
      // of a bitmap, plus one padding byte per 255 elements in the `bytes` format.
      size += 16 + padded(chunk.count / 8 + chunk.count / 2040 + 2, 8) + value_bytes(chunk.count);
    }
  }
  return size;
}

}  // namespace gossamer
