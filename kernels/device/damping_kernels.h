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
      projection +=
          warp.sum([&](unsigned lane) { return project(entry, start, start + first, start + end, lane); });
    }
    warp.once([&] { matrix.projections()[row] = projection; });
  }

 private:
  // Returns a lane's sum over the elements from `first` to `end`, of the row that begins at `start`.
  GOSSAMER_HD float project(const MatrixEntry& entry, std::uint64_t start, std::uint64_t first,
                            std::uint64_t end, unsigned lane) const {
    float sum = 0;
    const UpdateSegment* next = table.segment_at(entry, first);
    for (std::uint64_t at = first; at < end; at = next++->end) {
      const UpdateSegment segment = *next;
      const float* const direction = entry.matrix.direction();
      for_lane_pairs((first + lane - at) % kLanes, at - segment.begin,
                     smaller(end, segment.end) - segment.begin, {segment.x, segment.x_type},
                     {segment.before, segment.before_type},
                     [&](std::uint64_t i, float x, float before, FloatType, FloatType) {
                       sum += update_of(x, before, entry.matrix.kept) * direction[segment.begin - start + i];
                     });
    }
    return sum;
  }
};

// One warp per strip.
struct AdjustUpdates {
  static constexpr unsigned kMinBlocks = 4;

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
  struct Element {
    std::uint32_t x = 0, before = 0;  // see load_bits()
    float projection = 0, displacement = 0;
  };

  GOSSAMER_HD void adjust_column(const MatrixEntry& entry, std::uint64_t block, std::uint64_t column) const {
    const DampedMatrix& matrix = entry.matrix;
    const std::uint64_t end = matrix.block_end(block);
    std::uint64_t row = block * matrix.block_rows();
    float sum = 0;
    const UpdateSegment* const last = table.segments + entry.first_segment + entry.segments;
    for (const UpdateSegment* next = table.segment_at(entry, row * matrix.columns); row < end && next < last;
         ++next) {
      const UpdateSegment segment = *next;
      const std::uint64_t first = row * matrix.columns + column;
      if (first >= segment.end) continue;
      const std::uint64_t rows = smaller(end - row, ceil_div(segment.end - first, matrix.columns));
      if (matrix.displacement)
        adjust_rows<true>(matrix, segment, row, rows, column, sum);
      else
        with_types(segment.x_type, segment.before_type, [&](FloatType x_type, FloatType before_type) {
          const UpdateSegment typed{segment.x,   segment.before, segment.begin,
                                    segment.end, x_type,         before_type};
          adjust_rows<false>(matrix, typed, row, rows, column, sum);
        });
      row += rows;
    }
    if (matrix.state) matrix.sums(block)[column] = sum;
  }

  // Adjusts `rows` elements of a column that lie in one segment.
  template <bool kShortens>
  GOSSAMER_HD void adjust_rows(const DampedMatrix& matrix, const UpdateSegment& segment, std::uint64_t row,
                               std::uint64_t rows, std::uint64_t column, float& sum) const {
    const float direction = matrix.state ? matrix.direction()[column] : 0;
    const float pull = matrix.state ? matrix.pull(1) : 0;
    const std::uint64_t first = row * matrix.columns + column - segment.begin;
    const auto rounding = static_cast<std::uint32_t>(counter + matrix.offset + segment.begin);
    const auto load = [&](std::uint64_t k) {
      const std::uint64_t i = first + k * matrix.columns;
      return Element{load_bits(segment.x, segment.x_type, i),
                     load_bits(segment.before, segment.before_type, i),
                     matrix.state ? matrix.projections()[row + k] : 0,
                     kShortens ? matrix.displacement[segment.begin + i] : 0};
    };
    for_each_loaded<kLoadsAhead / 2>(rows, load, [&](std::uint64_t k, Element element) {
      const std::uint64_t i = first + k * matrix.columns;
      const float x = float_from(segment.x_type, element.x),
                  before = float_from(segment.before_type, element.before);
      const float update = update_of(x, before, matrix.kept);
      sum += element.projection * update;
      float weight = adjusted_weight(x, update, matrix.scale - 1, pull * element.projection, direction);
      if constexpr (kShortens) {
        weight = shortened_weight(weight, before, matrix.share, element.displacement);
        matrix.displacement[segment.begin + i] = element.displacement;
      }
      store_as(segment.x, segment.x_type, i, weight, true, rounding);
    });
  }
};

// The loops of DampedMatrix::learn_factor() and learn_direction(). An index always has the same lane.
template <class Warp>
struct WarpLoops {
  Warp& warp;

  template <class Value>
  GOSSAMER_HD void fill(std::uint64_t count, float* out, const Value& value) const {
    warp.each([&](unsigned lane) {
      for_lane_loaded<16>(lane, 0, count, value, [&](std::uint64_t i, float result) { out[i] = result; });
    });
  }
  template <class Term>
  GOSSAMER_HD double sum(std::uint64_t count, const Term& term) const {
    return warp.sum([&](unsigned lane) {
      double total = 0;
      for_lane_loaded<16>(lane, 0, count, term, [&](std::uint64_t, double value) { total += value; });
      return total;
    });
  }
  template <class Body>
  GOSSAMER_HD void once(const Body& body) const {
    warp.once(body);
  }
};

// Two warps per matrix.
struct LearnDamping {
  MatrixTable table;

  GOSSAMER_HD std::uint64_t warps() const { return 2 * table.size; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DampedMatrix matrix = table.entries[index / 2].matrix;
    if (matrix.state == nullptr) return;
    if (index % 2 == 0)
      matrix.learn_factor(WarpLoops<Warp>{warp});
    else
      matrix.learn_direction(WarpLoops<Warp>{warp});
  }
};

}  // namespace gossamer::device
