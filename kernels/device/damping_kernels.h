// Device kernels of kernels/damping.h. Each launch covers all matrices of a table in device memory.
#pragma once

#include <cstdint>

#include "kernels/damping_rows.h"
#include "kernels/device/convert_kernels.h"

namespace gossamer::device {

// Elements of a matrix that are consecutive in the memory of both vectors. A row may span several segments.
struct UpdateSegment {
  void* x;
  const void* before;
  std::uint64_t begin, end;  // indices in the matrix
  FloatType x_type, before_type;

  GOSSAMER_HD float weight(std::uint64_t i) const { return load_as_float(x, x_type, i - begin); }
  GOSSAMER_HD float old_weight(std::uint64_t i) const {
    return load_as_float(before, before_type, i - begin);
  }
  GOSSAMER_HD float update(std::uint64_t i, float kept) const {
    return update_of(weight(i), old_weight(i), kept);
  }
  GOSSAMER_HD void store(std::uint64_t i, float value, std::uint32_t counter) const {
    if (x_type == FloatType::fp32)
      static_cast<float*>(x)[i - begin] = value;
    else
      static_cast<std::uint16_t*>(x)[i - begin] =
          Store16Bit{x_type == FloatType::bf16, true, counter}.encode(value, i);
  }
};

struct MatrixEntry {
  DampedMatrix matrix;
  std::uint64_t first_row, first_strip;  // its first warps in ProjectUpdates and AdjustUpdates
  std::uint64_t first_segment, segments;

  // A strip has one column per lane, and the rows of one block.
  GOSSAMER_HD std::uint64_t strips_per_block() const { return (matrix.columns + kLanes - 1) / kLanes; }
};

// Returns the last of the sorted items whose `start` is at most `index`.
template <class Item>
GOSSAMER_HD const Item* item_at(const Item* items, std::uint64_t count, std::uint64_t Item::*start,
                                std::uint64_t index) {
  std::uint64_t low = 0;
  for (std::uint64_t high = count; low + 1 < high;) {
    const std::uint64_t middle = (low + high) / 2;
    if (items[middle].*start <= index)
      low = middle;
    else
      high = middle;
  }
  return items + low;
}

struct MatrixTable {
  const MatrixEntry* entries = nullptr;
  std::uint64_t size = 0;
  const UpdateSegment* segments = nullptr;

  GOSSAMER_HD const UpdateSegment* segment_at(const MatrixEntry& entry, std::uint64_t element) const {
    return item_at(segments + entry.first_segment, entry.segments, &UpdateSegment::begin, element);
  }
};

// One warp per row of each damped matrix.
struct ProjectUpdates {
  MatrixTable table;
  std::uint64_t rows = 0;

  GOSSAMER_HD std::uint64_t warps() const { return rows; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const MatrixEntry entry = *item_at(table.entries, table.size, &MatrixEntry::first_row, index);
    const DampedMatrix& matrix = entry.matrix;
    const std::uint64_t row = index - entry.first_row, start = row * matrix.columns;
    float projection = 0;
    for (std::uint64_t first = 0; first < matrix.columns; first += kSumChunk) {
      const std::uint64_t end = smaller(first + kSumChunk, matrix.columns);
      projection += warp.sum([&](unsigned lane) {
        const UpdateSegment* next = table.segment_at(entry, start + first);
        UpdateSegment segment = *next;
        float sum = 0;
        for (std::uint64_t column = first + lane; column < end; column += kLanes) {
          while (start + column >= segment.end) segment = *++next;
          sum += segment.update(start + column, matrix.kept) * matrix.direction()[column];
        }
        return sum;
      });
    }
    warp.once([&] { matrix.projections()[row] = projection; });
  }
};

// One warp per strip.
struct AdjustUpdates {
  MatrixTable table;
  std::uint64_t strips = 0;
  std::uint32_t counter = 0;  // for stochastic rounding

  GOSSAMER_HD std::uint64_t warps() const { return strips; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const MatrixEntry entry = *item_at(table.entries, table.size, &MatrixEntry::first_strip, index);
    const std::uint64_t strip = index - entry.first_strip;
    warp.each([&](unsigned lane) {
      const std::uint64_t column = strip % entry.strips_per_block() * kLanes + lane;
      if (column < entry.matrix.columns) adjust_column(entry, strip / entry.strips_per_block(), column);
    });
  }

 private:
  GOSSAMER_HD void adjust_column(const MatrixEntry& entry, std::uint64_t block, std::uint64_t column) const {
    const DampedMatrix& matrix = entry.matrix;
    const std::uint64_t begin = block * matrix.block_rows(), end = matrix.block_end(block);
    const UpdateSegment* next = table.segment_at(entry, begin * matrix.columns);
    UpdateSegment segment = *next;
    const float direction = matrix.state ? matrix.direction()[column] : 0;
    float sum = 0;
    for (std::uint64_t row = begin; row < end; ++row) {
      const std::uint64_t i = row * matrix.columns + column;
      while (i >= segment.end) segment = *++next;
      const float update = segment.update(i, matrix.kept);
      float pull = 0;
      if (matrix.state) {
        const float projection = matrix.projections()[row];
        sum += projection * update;
        pull = matrix.pull(projection);
      }
      float weight = adjusted_weight(segment.weight(i), update, matrix.scale - 1, pull, direction);
      if (matrix.displacement)
        weight = shortened_weight(weight, segment.old_weight(i), matrix.share, matrix.displacement[i]);
      segment.store(i, weight, counter + static_cast<std::uint32_t>(matrix.offset));
    }
    if (matrix.state) matrix.sums(block)[column] = sum;
  }
};

// The loops of DampedMatrix::learn(). An index always has the same lane.
template <class Warp>
struct WarpLoops {
  Warp& warp;

  template <class Body>
  GOSSAMER_HD void each(std::uint64_t count, const Body& body) const {
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = lane; i < count; i += kLanes) body(i);
    });
  }
  template <class Term>
  GOSSAMER_HD double sum(std::uint64_t count, const Term& term) const {
    return warp.sum([&](unsigned lane) {
      double total = 0;
      for (std::uint64_t i = lane; i < count; i += kLanes) total += term(i);
      return total;
    });
  }
};

// One warp per matrix.
struct LearnDamping {
  MatrixTable table;

  GOSSAMER_HD std::uint64_t warps() const { return table.size; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DampedMatrix matrix = table.entries[index].matrix;
    if (matrix.state) matrix.learn(WarpLoops<Warp>{warp});
  }
};

}  // namespace gossamer::device
