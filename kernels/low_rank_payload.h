// Wire format of low-rank payloads, shared by the host and device codecs.
//
//   payload = header, followed by float32 data for each non-empty tensor:
//     matrix        left factor [rank, rows], then right factor [rank, columns]
//     other tensor  raw elements
//
// A tensor with two or more dimensions is viewed as a matrix of shape [shape[0], -1]. It is sent uncompressed
// if its factors would not be smaller.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/layout.h"
#include "kernels/chunks.h"
#include "kernels/codec_header.h"
#include "kernels/compressor.h"
#include "kernels/factors.h"

namespace gossamer {

// Low-rank counterpart of ChunkTable (kernels/chunks.h).
class LowRankTable {
 public:
  LowRankTable(const Layout& layout, std::size_t rank);

  const std::vector<LowRankChunk>& chunks() const { return chunks_; }
  std::size_t floats() const { return floats_; }  // number of floats after the header
  std::uint64_t hash() const { return hash_; }

 private:
  std::vector<LowRankChunk> chunks_;
  std::size_t floats_ = 0;
  std::uint64_t hash_ = 0;
};

// Magnitude limits that keep the product of two factors finite. The first applies to the orthonormal factor
// (left for a tall matrix, otherwise right), and the second to the other factor.
inline constexpr float kOrthonormalMax = 2.0f;
inline constexpr float kFactorMax = 0x1p120f;

// Matrix products per encoding: two for the factors, and two that refine them. More rarely help.
inline constexpr std::uint32_t kLowRankProducts = 4;

// Returns a chunk's ranges in the payload: either two factors or its raw elements.
std::vector<LowRankPart> parts_of(const LowRankChunk& chunk, std::size_t rank);

struct LowRankPayload {
  explicit LowRankPayload(const CompressionOptions& from) : rank(from.rank) {}

  std::size_t rank;

  LowRankTable table(const Layout& layout) const { return LowRankTable(layout, rank); }
  std::size_t size_of(const LowRankTable& table) const {
    return kCodecHeaderSize + sizeof(float) * table.floats();
  }
  CodecHeader header(const Layout& layout, const LowRankTable& table) const;

  Failure bad_value(const Layout& layout, const LowRankChunk& chunk, const LowRankPart& part,
                    float value) const;
};

}  // namespace gossamer
