// Partitions chunks into fixed-size rows and computes prefix sums of per-row counts. The prefix sums give
// each warp its output offset without inter-warp synchronization.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

#include "kernels/device/tile_kernels.h"
#include "kernels/reduce.h"

namespace gossamer::device {

GOSSAMER_HD inline unsigned count_bits(std::uint32_t bits) {
#if defined(__CUDA_ARCH__)
  return static_cast<unsigned>(__popc(bits));
#else
  return static_cast<unsigned>(std::popcount(bits));
#endif
}
GOSSAMER_HD inline unsigned lowest_bit(std::uint32_t bits) {
#if defined(__CUDA_ARCH__)
  return static_cast<unsigned>(__ffs(static_cast<int>(bits)) - 1);
#else
  return static_cast<unsigned>(std::countr_zero(bits));
#endif
}

// The unit of work of one warp: kSumChunk consecutive elements, or fewer at the end of a chunk.
struct Row {
  std::uint32_t chunk;
  std::uint64_t at;     // offset within the chunk
  std::uint64_t first;  // offset within the vector
  std::uint64_t count;
};

GOSSAMER_HD inline Row row_at(const Chunks& chunks, std::uint64_t index) {
  const std::uint32_t c = entry_at(chunks.table, chunks.count, index, &Chunk::first_part);
  const Chunk& chunk = chunks.table[c];
  const std::uint64_t at = (index - chunk.first_part) * kSumChunk;
  return {c, at, chunk.first + at, smaller(chunk.count - at, kSumChunk)};
}

// Two per-row counters whose meaning depends on the kernel.
struct Counts {
  std::uint64_t a = 0, b = 0;
};

// Per-row counts are also summed in groups of this many rows (Rows::groups, computed by SumGroups), so that a
// prefix sum needs to read only a few entries.
inline constexpr std::uint64_t kRowsPerGroup = 1024;
struct Rows {
  Counts* rows = nullptr;
  Counts* groups = nullptr;
  std::uint64_t count = 0;
};

template <class Warp>
GOSSAMER_HD Counts sum_of(Warp& warp, const Counts* counts, std::uint64_t begin, std::uint64_t end) {
  typename Warp::template PerLane<std::uint64_t> second;
  Counts all;
  all.a = warp.sum([&](unsigned lane) {
    Counts local;
    GOSSAMER_UNROLL_BY(4)
    for (std::uint64_t i = begin + lane; i < end; i += kLanes) {
      local.a += counts[i].a;
      local.b += counts[i].b;
    }
    second[lane] = local.b;
    return local.a;
  });
  all.b = warp.sum([&](unsigned lane) { return second[lane]; });
  return all;
}

// Sums the counts of rows [begin, end).
template <class Warp>
GOSSAMER_HD Counts counts_between(Warp& warp, const Rows& table, std::uint64_t begin, std::uint64_t end) {
  const std::uint64_t first_group = ceil_div(begin, kRowsPerGroup), last_group = end / kRowsPerGroup;
  if (first_group >= last_group) return sum_of(warp, table.rows, begin, end);
  const Counts front = sum_of(warp, table.rows, begin, first_group * kRowsPerGroup),
               middle = sum_of(warp, table.groups, first_group, last_group),
               back = sum_of(warp, table.rows, last_group * kRowsPerGroup, end);
  return {front.a + middle.a + back.a, front.b + middle.b + back.b};
}

// Sums the counts of all rows in a chunk.
template <class Warp>
GOSSAMER_HD Counts counts_of(Warp& warp, const Rows& table, const Chunk& chunk) {
  return counts_between(warp, table, chunk.first_part, chunk.first_part + ceil_div(chunk.count, kSumChunk));
}

// Computes the total counts of each chunk.
struct SumRows {
  Chunks chunks;
  Rows rows;
  Counts* sums = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Counts all = counts_of(warp, rows, chunks.table[index]);
    warp.once([&] { sums[index] = all; });
  }
};

// Computes the total counts of each group of rows.
struct SumGroups {
  Rows table;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(table.count, kRowsPerGroup); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * kRowsPerGroup;
    const Counts all = sum_of(warp, table.rows, begin, smaller(begin + kRowsPerGroup, table.count));
    warp.once([&] { table.groups[index] = all; });
  }
};

}  // namespace gossamer::device
