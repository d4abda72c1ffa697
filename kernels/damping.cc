#include "kernels/damping.h"

#include <algorithm>
#include <vector>

#include "base/random.h"
#include "kernels/float_window.h"
#include "kernels/implementations.h"
#include "kernels/parallel.h"
#include "kernels/reduce.h"
#include "kernels/scalar/damping.h"

namespace gossamer {
namespace {

struct HostLoops {
  template <class Body>
  void once(const Body& body) const {
    body();
  }
  template <class Value>
  void fill(std::uint64_t count, float* out, const Value& value) const {
    for (std::uint64_t i = 0; i < count; ++i) out[i] = value(i);
  }
  template <class Term>
  double sum(std::uint64_t count, const Term& term) const {
    return chunk_sum(count, term);
  }
};

// Adjusts each row of a block right after its projection, while the row is still in the cache.
class BlockAdjuster {
 public:
  BlockAdjuster(const DampedMatrix& matrix, std::uint64_t block, VectorView before, VectorView x,
                std::uint64_t rounding)
      : matrix_(matrix), block_(block), rounding_(rounding), old_weights_(before), weights_(x) {}

  void run() {
    if (matrix_.state) std::fill_n(matrix_.sums(block_), matrix_.columns, 0.0f);
    const std::uint64_t begin = block_ * matrix_.block_rows(), end = matrix_.block_end(block_);
    if (const std::uint64_t together = kSumChunk / matrix_.columns; together > 0 && matrix_.state)
      for (std::uint64_t row = begin; row < end; row += together)
        adjust_short_rows(row, std::min(together, end - row));
    else
      for (std::uint64_t row = begin; row < end; ++row) adjust_in_parts(row);
  }

 private:
  DampedRow open(std::uint64_t row, std::uint64_t column, std::size_t count) {
    const std::size_t in_matrix = row * matrix_.columns + column;
    const std::size_t first = matrix_.offset + in_matrix;
    return {.x = weights_.open(first, count),
            .before = old_weights_.open(first, count),
            .direction = matrix_.state ? matrix_.direction() + column : nullptr,
            .count = count,
            .kept = matrix_.kept,
            .excess = matrix_.scale - 1,
            .sums = matrix_.state ? matrix_.sums(block_) + column : nullptr,
            .share = matrix_.share,
            .displacement = matrix_.displacement ? matrix_.displacement + in_matrix : nullptr};
  }

  // All rows are projected first, so that the processor need not wait for each sum.
  void adjust_short_rows(std::uint64_t first, std::uint64_t rows) {
    DampedRow row = open(first, 0, rows * matrix_.columns);
    row.count = matrix_.columns;
    const bool is_column = row.count == 1;  // a call would cost far more than its work
    float* const projections = matrix_.projections() + first;
    DampedRow next = row;
    for (std::uint64_t r = 0; r < rows; ++r, next.x += row.count, next.before += row.count)
      projections[r] = 0.0f + (is_column ? update_of(*next.x, *next.before, row.kept) * *row.direction
                                         : kernels_.project_row(next));
    for (std::uint64_t r = 0; r < rows; ++r, row.x += row.count, row.before += row.count) {
      row.projection = projections[r];
      row.pull = matrix_.pull(row.projection);
      if (is_column)
        scalar::adjust_row(row);
      else
        kernels_.adjust_row(row);
      if (row.displacement) row.displacement += row.count;
    }
    weights_.write_back(rounding_);
  }

  void adjust_in_parts(std::uint64_t row) {
    const auto part_at = [&](std::uint64_t column) {
      return open(row, column, std::min<std::size_t>(kSumChunk, matrix_.columns - column));
    };
    float projection = 0;
    if (matrix_.state) {
      for (std::uint64_t column = 0; column < matrix_.columns; column += kSumChunk)
        projection += kernels_.project_row(part_at(column));
      matrix_.projections()[row] = projection;
    }
    for (std::uint64_t column = 0; column < matrix_.columns; column += kSumChunk) {
      DampedRow part = part_at(column);
      part.projection = projection;
      if (matrix_.state) part.pull = matrix_.pull(projection);
      kernels_.adjust_row(part);
      weights_.write_back(rounding_);
    }
  }

  const Kernels& kernels_ = best_kernels();
  const DampedMatrix& matrix_;
  const std::uint64_t block_, rounding_;
  FloatWindow old_weights_, weights_;
};

void adjust_on_host(Stream& stream, const DampedMatrix& matrix, VectorView before, VectorView x,
                    std::uint64_t rounding) {
  parallel_for(stream, matrix.blocks(), 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t block = begin; block < end; ++block)
      BlockAdjuster(matrix, block, before, x, rounding).run();
  });
  if (!matrix.state) return;
  matrix.learn_factor(HostLoops());
  matrix.learn_direction(HostLoops());
}

void append_segments(VectorView before, VectorView x, std::vector<device::UpdateSegment>& segments) {
  x.for_each_segment([&](const VectorSegment& weights) {
    before.subspan(weights.offset, weights.count).for_each_segment([&](const VectorSegment& old) {
      const std::size_t begin = weights.offset + old.offset;
      segments.push_back({weights.bytes().data() + old.offset * weights.element_size(), old.data, begin,
                          begin + old.count, weights.type, old.type});
    });
  });
}

// Each matrix and each segment of either vector begins at most one UpdateSegment.
std::size_t max_table_size(std::size_t matrices, VectorView before, VectorView x) {
  std::size_t segments = matrices;
  for (const VectorView vector : {before, x})
    vector.for_each_segment([&](const VectorSegment&) { ++segments; });
  return matrices * sizeof(device::MatrixEntry) + segments * sizeof(device::UpdateSegment);
}

void adjust_on_device(DeviceStream& stream, std::span<const DampedMatrix> matrices, VectorView before,
                      VectorView x, std::uint64_t rounding, DampingWorkspace& workspace) {
  std::vector<device::MatrixEntry> entries;
  std::vector<device::UpdateSegment> segments;
  std::uint64_t rows = 0, strips = 0;
  for (DampedMatrix matrix : matrices) {
    const std::size_t first_segment = segments.size(), size = matrix.rows * matrix.columns;
    if (!matrix.state) {  // any shape will do, and a lane should have many rows; the last one may be partial
      matrix.columns = std::min(size, kSumChunk);
      matrix.rows = device::ceil_div(size, matrix.columns);
    }
    append_segments(before.subspan(matrix.offset, size), x.subspan(matrix.offset, size), segments);
    entries.push_back({matrix, rows, strips, first_segment, segments.size() - first_segment});
    if (matrix.state) rows += matrix.rows;
    strips += matrix.blocks() * entries.back().strips_per_block();
  }

  const auto entry_bytes = std::as_bytes(std::span(entries)),
             segment_bytes = std::as_bytes(std::span(segments));
  std::vector<std::byte> bytes(entry_bytes.size() + segment_bytes.size());
  std::ranges::copy(segment_bytes, std::ranges::copy(entry_bytes, bytes.begin()).out);
  if (workspace.tables.size() < bytes.size())
    workspace.tables = Buffer<std::byte>(
        &stream, max_table_size(std::max(workspace.max_matrices, matrices.size()), before, x));
  std::byte* const uploaded = workspace.tables.span().data();
  stream.upload(bytes.data(), uploaded, bytes.size());

  const device::MatrixTable table{
      reinterpret_cast<const device::MatrixEntry*>(uploaded), entries.size(),
      reinterpret_cast<const device::UpdateSegment*>(uploaded + entry_bytes.size())};
  if (rows > 0) stream.launch(device::ProjectUpdates{table, rows});
  stream.launch(device::AdjustUpdates{table, strips, static_cast<std::uint32_t>(rounding)});
  if (rows > 0) stream.launch(device::LearnDamping{table});
}

}  // namespace

// The direction is short, so the first update replaces it. Its signs are random, because the updates after a
// normalization layer are orthogonal to a constant.
Buffer<float> initial_damping_state(Stream& stream, const DampedMatrix& matrix) {
  std::vector<float> values(matrix.state_size());
  const float size = 0x1p-6f / std::sqrt(static_cast<float>(matrix.columns));
  for (std::uint64_t column = 0; column < matrix.columns; ++column)
    values[DampedMatrix::kScalars + column] = mix_seed(matrix.columns, column) % 2 == 0 ? size : -size;
  Buffer<float> state(&stream, values.size());
  from_host<float>(&stream, values, state.span());
  return state;
}

void adjust_matrices(Stream& stream, std::span<DampedMatrix> matrices, VectorView before, VectorView x,
                     std::uint64_t rounding, DampingWorkspace& workspace) {
  if (matrices.empty()) return;
  std::size_t needed = 0;
  for (const DampedMatrix& matrix : matrices)
    if (matrix.state) needed += matrix.scratch_size();
  if (workspace.scratch.size() < needed) workspace.scratch = Buffer<float>(&stream, needed);
  float* next = workspace.scratch.span().data();
  for (DampedMatrix& matrix : matrices)
    if (matrix.state) matrix.scratch = std::exchange(next, next + matrix.scratch_size());

  if (stream.kind() != MemoryKind::host)
    return adjust_on_device(static_cast<DeviceStream&>(stream), matrices, before, x, rounding, workspace);
  for (const DampedMatrix& matrix : matrices) adjust_on_host(stream, matrix, before, x, rounding);
}

}  // namespace gossamer
