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
  matrix.with_type([&](const device::MomentMatrix typed) {
    for (std::uint64_t row = 0; row < typed.rows; ++row) {
      const auto element = [&](std::size_t column) { return typed.at(row, column); };
      work.add_mean(row, chunk_sum(typed.columns, element), typed.columns);
      for (std::uint64_t column = 0; column < typed.columns; ++column) column_sums[column] += element(column);
    }
  });
  for (std::uint64_t column = 0; column < matrix.columns; ++column)
    work.add_mean(matrix.rows + column, column_sums[column], matrix.rows);
}

void run_moment_kernel(Stream& stream, const device::ExpandMomentFactors work) {
  if (stream.kind() != MemoryKind::host) return static_cast<DeviceStream&>(stream).launch(work);
  const device::MomentMatrix& matrix = work.matrix;
  const auto total = [&](const float* of) {
    return chunk_sum(matrix.columns, [&](std::size_t column) { return of[matrix.rows + column]; });
  };
  const double wanted_total = total(work.factors);
  const double own_total = work.own ? total(work.own) : 0;
  matrix.with_type([&](const device::MomentMatrix typed) {
    const std::uint32_t limit = device::overflow_bits(typed.type);
    for (std::uint64_t row = 0; row < typed.rows; ++row) {
      const auto weights = work.row_weights(row, wanted_total, own_total);
      for (std::uint64_t column = 0; column < typed.columns; ++column) {
        const float value = work.changed(typed.at(row, column), column, weights, limit);
        device::store_as(typed.data, typed.type, row * typed.columns + column, value);
      }
    }
  });
}

}  // namespace

void add_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> sums) {
  GOSSAMER_CHECK(sums.size() == matrix.rows + matrix.columns, "expected one sum per row and column");
  run_moment_kernel(stream, device::AddMomentFactors{matrix, sums.data()});
}

void correct_moment_factors(Stream& stream, const device::MomentMatrix& matrix, std::span<float> correction,
                            float min_share, std::span<float> scratch) {
  GOSSAMER_CHECK(correction.size() == matrix.rows + matrix.columns, "expected one value per row and column");
  GOSSAMER_CHECK(scratch.empty() || scratch.size() == correction.size(),
                 "the scratch space has another size");
  float* const own = scratch.empty() ? nullptr : scratch.data();
  run_moment_kernel(stream, device::AddMomentFactors{matrix, correction.data(), min_share, own});
  run_moment_kernel(stream, device::ExpandMomentFactors{matrix, correction.data(), min_share, own});
}

}  // namespace gossamer
