#include "kernels/damping.h"

#include <algorithm>
#include <vector>

#include "base/random.h"
#include "kernels/convert.h"
#include "kernels/implementations.h"
#include "kernels/parallel.h"
#include "kernels/reduce.h"

namespace gossamer {
namespace {

struct HostLoops {
  template <class Body>
  void each(std::uint64_t count, const Body& body) const {
    for (std::uint64_t i = 0; i < count; ++i) body(i);
  }
  template <class Term>
  double sum(std::uint64_t count, const Term& term) const {
    return chunk_sum(count, term);
  }
};

// Presents at most kSumChunk elements of a host vector as floats, in place if possible.
class FloatWindow {
 public:
  explicit FloatWindow(VectorView vector) : vector_(vector) {}

  float* open(std::size_t offset, std::size_t count) {
    if (data_ != nullptr && offset == offset_) return data_;
    offset_ = offset;
    range_ = vector_.subspan(offset, count);
    data_ = buffer_;
    range_.for_each_segment([&](const VectorSegment& segment) {
      if (segment.count == count && segment.type == FloatType::fp32)
        data_ = static_cast<float*>(segment.data);
    });
    if (data_ == buffer_) read_view(stream_, range_, {buffer_, count});
    return data_;
  }

  void write_back(std::uint64_t rounding) {
    if (data_ == buffer_) write_view(stream_, {buffer_, range_.size()}, range_, rounding + offset_);
  }

 private:
  Stream stream_;
  VectorView vector_, range_;
  std::size_t offset_ = 0;
  float* data_ = nullptr;
  alignas(64) float buffer_[kSumChunk];
};

// A row is adjusted right after its projection, while it is still in the cache.
void adjust_block(const DampedMatrix& matrix, std::uint64_t block, VectorView before, VectorView x,
                  std::uint64_t rounding) {
  const Kernels& kernels = best_kernels();
  FloatWindow old_weights(before), weights(x);
  const auto open = [&](std::uint64_t row, std::uint64_t column) {
    const std::size_t first = matrix.offset + row * matrix.columns + column;
    const std::size_t count = std::min<std::size_t>(kSumChunk, matrix.columns - column);
    return DampedRow{.x = weights.open(first, count),
                     .before = old_weights.open(first, count),
                     .direction = matrix.state ? matrix.direction() + column : nullptr,
                     .count = count,
                     .kept = matrix.kept,
                     .excess = matrix.scale - 1};
  };
  if (matrix.state) std::fill_n(matrix.sums(block), matrix.columns, 0.0f);
  for (std::uint64_t row = block * matrix.block_rows(), end = matrix.block_end(block); row < end; ++row) {
    float projection = 0;
    if (matrix.state) {
      for (std::uint64_t column = 0; column < matrix.columns; column += kSumChunk)
        projection += kernels.project_row(open(row, column));
      matrix.projections()[row] = projection;
    }
    for (std::uint64_t column = 0; column < matrix.columns; column += kSumChunk) {
      DampedRow part = open(row, column);
      if (matrix.state) {
        part.pull = matrix.pull(projection);
        part.projection = projection;
        part.sums = matrix.sums(block) + column;
      }
      kernels.adjust_row(part);
      weights.write_back(rounding);
    }
  }
}

void adjust_on_host(Stream& stream, const DampedMatrix& matrix, VectorView before, VectorView x,
                    std::uint64_t rounding) {
  parallel_for(stream, matrix.blocks(), 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t block = begin; block < end; ++block) adjust_block(matrix, block, before, x, rounding);
  });
  if (matrix.state) matrix.learn(HostLoops());
}

void append_pieces(VectorView before, VectorView x, std::vector<device::UpdatePiece>& pieces) {
  x.for_each_segment([&](const VectorSegment& weights) {
    before.subspan(weights.offset, weights.count).for_each_segment([&](const VectorSegment& old) {
      const std::size_t begin = weights.offset + old.offset;
      pieces.push_back({weights.bytes().data() + old.offset * weights.element_size(), old.data, begin,
                        begin + old.count, weights.type, old.type});
    });
  });
}

void adjust_on_device(DeviceStream& stream, std::span<const DampedMatrix> matrices, VectorView before,
                      VectorView x, std::uint64_t rounding, Buffer<std::byte>& memory) {
  std::vector<device::MatrixEntry> entries;
  std::vector<device::UpdatePiece> pieces;
  std::uint64_t rows = 0, strips = 0;
  for (const DampedMatrix& matrix : matrices) {
    const std::size_t first_piece = pieces.size(), size = matrix.rows * matrix.columns;
    append_pieces(before.subspan(matrix.offset, size), x.subspan(matrix.offset, size), pieces);
    entries.push_back({matrix, rows, strips, first_piece, pieces.size() - first_piece});
    if (matrix.state) rows += matrix.rows;
    strips += matrix.blocks() * entries.back().strips_per_block();
  }

  const auto entry_bytes = std::as_bytes(std::span(entries)), piece_bytes = std::as_bytes(std::span(pieces));
  std::vector<std::byte> bytes(entry_bytes.size() + piece_bytes.size());
  std::ranges::copy(piece_bytes, std::ranges::copy(entry_bytes, bytes.begin()).out);
  // Replacing the buffer waits for the device. The table grows when the vectors get their multipliers.
  constexpr std::size_t kHeadroom = 8;
  if (memory.size() < bytes.size()) memory = Buffer<std::byte>(&stream, kHeadroom * bytes.size());
  std::byte* const uploaded = memory.span().data();
  stream.upload(bytes.data(), uploaded, bytes.size());

  const device::MatrixTable table{
      reinterpret_cast<const device::MatrixEntry*>(uploaded), entries.size(),
      reinterpret_cast<const device::UpdatePiece*>(uploaded + entry_bytes.size())};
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
    return adjust_on_device(static_cast<DeviceStream&>(stream), matrices, before, x, rounding,
                            workspace.tables);
  for (const DampedMatrix& matrix : matrices) adjust_on_host(stream, matrix, before, x, rounding);
}

}  // namespace gossamer
