#include "kernels/factored_moments.h"

#include <vector>

#include "base/check.h"
#include "kernels/device/stream.h"
#include "kernels/reduce.h"

namespace gossamer {
namespace {

void run_moment_kernel(Stream& stream, const device::AddMomentFactors work) {
  if (stream.kind() != MemoryKind::host) return static_cast<DeviceStream&>(stream).launch(work);
  const device::MomentMatrix& matrix = work.matrix;
  std::vector<float> column_sums(matrix.columns);
  for (std::uint64_t row = 0; row < matrix.rows; ++row) {
    const auto element = [&](std::size_t column) { return matrix.at(row, column); };
    work.add_mean(row, chunk_sum(matrix.columns, element), matrix.columns);
    for (std::uint64_t column = 0; column < matrix.columns; ++column) column_sums[column] += element(column);
  }
  for (std::uint64_t column = 0; column < matrix.columns; ++column)
    work.add_mean(matrix.rows + column, column_sums[column], matrix.rows);
}

void run_moment_kernel(Stream& stream, const device::ExpandMomentFactors work) {
  if (stream.kind() != MemoryKind::host) return static_cast<DeviceStream&>(stream).launch(work);
  const double total =
      chunk_sum(work.matrix.columns, [&](std::size_t column) { return work.column_factor(column); });
  for (std::uint64_t row = 0; row < work.matrix.rows; ++row) {
    const float weight = work.row_weight(row, total);
    for (std::uint64_t column = 0; column < work.matrix.columns; ++column) work.replace(row, column, weight);
  }
}

}  // namespace

void add_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> sums) {
  GOSSAMER_CHECK(sums.size() == matrix.rows + matrix.columns, "expected one sum per row and column");
  run_moment_kernel(stream, device::AddMomentFactors{matrix, sums.data()});
}

void correct_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> correction,
                            float min_share) {
  GOSSAMER_CHECK(correction.size() == matrix.rows + matrix.columns, "expected one value per row and column");
  run_moment_kernel(stream, device::AddMomentFactors{matrix, correction.data(), min_share});
  run_moment_kernel(stream, device::ExpandMomentFactors{matrix, correction.data(), min_share});
}

}  // namespace gossamer
