#include "simulator/lockstep/dense_mixing.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <optional>
#include <vector>

#include "kernels/buffer.h"
#include "kernels/vector.h"

namespace gossamer::sim {
namespace {

constexpr std::size_t kDenseBlock = 256;  // columns; those of 256 peers fit into an L2 cache of 512 kB

// Stores the square of each row's correction in `squares`.
Result<> mix_columns(std::span<const DenseRow> rows, std::size_t first, std::span<double> squares) {
  const std::size_t count = std::min(kDenseBlock, rows.front().values.size() - first);
  // The padding keeps the rows from competing for the same sets of the cache.
  constexpr std::size_t kStride = kDenseBlock + 16;
  AlignedBuffer<float> copies(rows.size() * kStride);
  const auto copy_of = [&](std::size_t rank) { return copies.span().subspan(rank * kStride, count); };
  for (std::size_t rank = 0; rank < rows.size(); ++rank)
    std::ranges::copy(rows[rank].values.subspan(first, count), copy_of(rank).begin());

  Stream stream;
  std::vector<WeightedVector> others;
  for (std::size_t rank = 0; rank < rows.size(); ++rank) {
    const DenseRow& row = rows[rank];
    others.resize(row.in.size());
    std::ranges::transform(row.in, others.begin(), [&](const Edge& edge) {
      return WeightedVector{static_cast<float>(edge.weight), copy_of(edge.peer)};
    });
    const std::span<float> own = row.values.subspan(first, count);
    const std::optional<double> square = mix(stream, others, own, own);
    if (!square)
      return fail(Errc::diverged,
                  fmt::format("peer {}: the difference to a neighbour's model overflows fp32", rank));
    squares[rank] = *square;
  }
  return {};
}

}  // namespace

bool only_averages_models(const ExchangeOptions& options) {
  return options.algorithm == "d-psgd" && options.compression.codec == CodecId::none &&
         options.ratio_warmup == 0 && options.synchronization.average_every == 0 && !options.outer.active();
}

Result<> mix_dense_rows(PeerThreads& threads, std::span<const DenseRow> rows) {
  const std::size_t blocks = (rows.front().values.size() + kDenseBlock - 1) / kDenseBlock;
  std::vector<double> squares(blocks * rows.size());
  GOSSAMER_TRY(threads.for_each_part(blocks, [&](std::size_t block) {
    return mix_columns(rows, block * kDenseBlock,
                       std::span(squares).subspan(block * rows.size(), rows.size()));
  }));
  for (std::size_t index = 0; index < squares.size(); ++index)
    *rows[index % rows.size()].squared_norm += squares[index];
  return {};
}

}  // namespace gossamer::sim
