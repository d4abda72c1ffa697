// Device kernels that decode sparse indices (kernels/positions.h) from untrusted payloads.
//
// Each warp processes one row (kernels/device/rows.h). All reads and writes stay in bounds even if the
// payload is malformed or modified concurrently. Invalid indices set Status::rejected.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/device/memory_access.h"
#include "kernels/device/rows.h"
#include "kernels/device/sparse_kernels.h"

namespace gossamer::device {

// Header of a chunk's payload block: k, the size of the index data in bytes, and the block's byte offset.
struct BlockHeader {
  std::uint64_t k = 0, positions = 0, head = 0;
};
// Reads all block headers sequentially on one lane.
struct ReadBlockHeaders {
  const std::byte* payload = nullptr;
  std::uint64_t size = 0;
  Code code = Code::f32;
  Chunks chunks;
  BlockHeader* block_headers =
      nullptr;  // entries for blocks beyond the end of the payload are left unchanged

  GOSSAMER_HD std::uint64_t warps() const { return 1; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t) const {
    warp.once([&] {
      std::uint64_t at = kCodecHeaderSize;
      for (std::uint32_t c = 0; c < chunks.count; ++c) {
        if (at > size || size - at < 16) return;
        const BlockHeader front{load_any<std::uint64_t>(payload + at),
                                load_any<std::uint64_t>(payload + at + 8), at};
        block_headers[c] = front;
        if (front.k > chunks.table[c].count || front.positions > size) return;
        const std::uint64_t scales = has_scale(code) ? padded(4 * tile_count(front.k), 8) : 0;
        at += 16 + padded(front.positions, 8) + scales + chunk_code_bytes(code, front.k);
      }
    });
  }
};

// The encoded indices of all chunks of a payload.
struct Positions {
  Chunks chunks;  // chunks of the dense vector
  const SparseChunk* sparse = nullptr;
  const Chunk* selections = nullptr;  // one per chunk
  const std::byte* payload = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD const std::byte* at(std::uint32_t chunk) const { return payload + sparse[chunk].head + 16; }
  GOSSAMER_HD PositionForm form(std::uint32_t chunk) const {
    return static_cast<PositionForm>(sparse[chunk].form);
  }
};

// Counts the indices in each row into Counts::a. For PositionForm::words, the count of a 65,536-element block
// is assigned to its first row. PositionForm::bytes needs two passes: the first counts offset bytes, and the
// second uses their prefix sums to count elements.
struct CountPositions {
  Positions from;
  Rows written;  // second pass only: the counts from the first pass
  bool second = false;
  Counts* rows = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return from.chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(from.chunks, index);
    const std::byte* const bytes = from.at(row.chunk);
    const std::uint64_t n = from.chunks.table[row.chunk].count, size = from.sparse[row.chunk].positions;
    const PositionForm form = from.form(row.chunk);
    std::uint64_t before = 0;
    if (form == PositionForm::bytes && second)
      before =
          ceil_div(n, 256) + counts_between(warp, written, from.chunks.table[row.chunk].first_part, index).a;
    const std::uint64_t sum = warp.sum([&](unsigned lane) {
      std::uint64_t local = 0;
      switch (form) {
        case PositionForm::bitmap:
          for (std::uint64_t b = row.at / 8 + lane; b < ceil_div(row.at + row.count, 8); b += kLanes)
            local += count_bits(static_cast<std::uint32_t>(bytes[b]));
          break;
        case PositionForm::bytes:
          if (lane < ceil_div(row.count, 256)) {
            const std::uint64_t block = row.at / 256 + lane;
            const auto count = static_cast<std::uint64_t>(bytes[block]);
            local = count == 255 ? 256 : count;
            if (second && count == 255) {
              std::uint64_t last = before + 255;
              for (unsigned lower = 0; lower < lane; ++lower) last += offsets_of(bytes[row.at / 256 + lower]);
              if (last < size && static_cast<std::uint32_t>(bytes[last]) == 0) local = 255;
            }
          }
          break;
        case PositionForm::words:
          if (lane == 0 && row.at % 65536 == 0) local = load_any<std::uint32_t>(bytes + row.at / 65536 * 4);
          break;
      }
      return local;
    });
    warp.once([&] { rows[index] = {sum, 0}; });
  }

  GOSSAMER_HD static std::uint64_t offsets_of(std::byte count) {
    return count == std::byte{255} ? 256 : static_cast<std::uint64_t>(count);
  }
};

// Verifies that the element and byte counts match the block header.
struct CheckPositions {
  Positions from;
  Rows elements, written;

  GOSSAMER_HD std::uint64_t warps() const { return from.chunks.count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Chunk& chunk = from.chunks.table[index];
    bool fits = counts_of(warp, elements, chunk).a == from.selections[index].count;
    if (from.form(static_cast<std::uint32_t>(index)) == PositionForm::bytes)
      fits = fits &&
             ceil_div(chunk.count, 256) + counts_of(warp, written, chunk).a == from.sparse[index].positions;
    if (!fits) warp.once([&] { set_flag(&from.status->rejected); });
  }
};

// Decodes all indices into `indices`.
struct ReadPositions {
  Positions from;
  Rows elements, written;
  std::uint64_t* indices = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return from.chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(from.chunks, index);
    const PositionForm form = from.form(row.chunk);
    const std::uint64_t first_part = from.chunks.table[row.chunk].first_part;
    const std::uint64_t before = counts_between(warp, elements, first_part, index).a;
    if (form == PositionForm::bitmap)
      bitmap(warp, row, before);
    else if (form == PositionForm::bytes)
      bytes(warp, row, before, counts_between(warp, written, first_part, index).a);
    else if (row.at % 65536 == 0)
      words(warp, row, before);
  }

 private:
  // Stores `at` as index j of the chunk's selection, or flags the payload if either is out of range.
  GOSSAMER_HD void put(const Row& row, std::uint64_t j, std::uint64_t at) const {
    if (j < from.selections[row.chunk].count && at < from.chunks.table[row.chunk].count)
      indices[from.selections[row.chunk].first + j] = at;
    else
      set_flag(&from.status->rejected);
  }

  template <class Warp>
  GOSSAMER_HD void bitmap(Warp& warp, const Row& row, std::uint64_t before) const {
    const std::byte* const map = from.at(row.chunk);
    const std::uint64_t end = ceil_div(row.at + row.count, 8);
    for (std::uint64_t first = row.at / 8; first < end; first += kLanes) {
      typename Warp::template PerLane<std::uint32_t> bits;
      std::uint32_t step_count = 0;
      warp.each([&](unsigned lane) {
        bits[lane] = first + lane < end ? static_cast<std::uint32_t>(map[first + lane]) : 0;
      });
      auto lower = warp.exclusive_scan([&](unsigned lane) { return count_bits(bits[lane]); }, &step_count);
      warp.each([&](unsigned lane) {
        std::uint64_t j = before + lower[lane];
        for (std::uint32_t left = bits[lane]; left != 0; left &= left - 1, ++j)
          put(row, j, 8 * (first + lane) + lowest_bit(left));
      });
      before += step_count;
    }
  }

  template <class Warp>
  GOSSAMER_HD void bytes(Warp& warp, const Row& row, std::uint64_t before,
                         std::uint64_t written_before) const {
    const std::byte* const all = from.at(row.chunk);
    const std::uint64_t n = from.chunks.table[row.chunk].count, size = from.sparse[row.chunk].positions;
    std::uint64_t at = ceil_div(n, 256) + written_before;
    for (std::uint64_t block = row.at / 256; block < ceil_div(row.at + row.count, 256); ++block) {
      const std::uint64_t length = CountPositions::offsets_of(all[block]);
      std::uint64_t count = length;
      if (length == 256 && at + 255 < size && all[at + 255] == std::byte{0}) count = 255;
      warp.each([&](unsigned lane) {
        for (std::uint64_t j = lane; j < count; j += kLanes) {
          if (at + j >= size) {
            set_flag(&from.status->rejected);
            return;
          }
          const auto offset = static_cast<std::uint32_t>(all[at + j]);
          if (j > 0 && offset <= static_cast<std::uint32_t>(all[at + j - 1]))
            set_flag(&from.status->rejected);  // not strictly increasing
          put(row, before + j, block * 256 + offset);
        }
      });
      at += length;
      before += count;
    }
  }

  template <class Warp>
  GOSSAMER_HD void words(Warp& warp, const Row& row, std::uint64_t before) const {
    const std::byte* const all = from.at(row.chunk);
    const std::uint64_t n = from.chunks.table[row.chunk].count, k = from.selections[row.chunk].count;
    const std::uint64_t count = load_any<std::uint32_t>(all + row.at / 65536 * 4);
    if (before > k || count > k - before) {
      warp.once([&] { set_flag(&from.status->rejected); });
      return;
    }
    const std::byte* const offsets = all + 4 * ceil_div(n, 65536) + 2 * before;
    warp.each([&](unsigned lane) {
      for (std::uint64_t j = lane; j < count; j += kLanes) {
        const std::uint32_t offset = load_any<std::uint16_t>(offsets + 2 * j);
        if (j > 0 && offset <= load_any<std::uint16_t>(offsets + 2 * (j - 1)))
          set_flag(&from.status->rejected);
        put(row, before + j, row.at + offset);
      }
    });
  }
};

// Validates the scales of all chunks or, for unscaled formats, the values.
struct CheckValues {
  Chunks chunks;  // each chunk's range of selected elements
  Code code = Code::f32;
  const std::byte* payload = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const Chunk& chunk = chunks.table[row.chunk];
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = lane; i < row.count; i += kLanes) {
        const std::uint64_t at = row.at + i;
        if (has_scale(code)) {
          if (at % kTile == 0 && !valid_scale(code, load_any<float>(payload + chunk.scales + at / kTile * 4)))
            set_flag(&status->rejected);
        } else if (coded_magnitude(code, payload + chunk.codes, at) >= kInfinityBits) {
          set_flag(&status->rejected);
        }
      }
    });
  }
};

}  // namespace gossamer::device
