#include "kernels/damping.h"

#include <gtest/gtest.h>

#include <cmath>
#include <limits>
#include <numeric>

#include "base/random.h"
#include "kernels/implementations.h"
#include "kernels/parallel.h"

namespace gossamer::damping_test {
namespace {

using Floats = std::vector<float>;

Floats normal_values(std::size_t count, std::uint64_t seed) {
  Random random(seed, Purpose::test);
  Floats values(count);
  for (float& value : values) value = static_cast<float>(random.normal());
  return values;
}

struct Matrix {
  Matrix(std::size_t rows, std::size_t columns, float threshold, std::size_t threads = 1)
      : stream(threads),
        shape{.rows = rows, .columns = columns, .threshold = threshold},
        state(initial_damping_state(stream, shape)) {
    shape.state = state.span().data();
  }

  Floats adjust(Floats before, Floats x) {
    adjust_matrices(stream, {&shape, 1}, before, x, 0, workspace);
    return x;
  }
  float factor() const { return 1 - shape.state[DampedMatrix::kRemoved]; }

  ThreadedStream stream;
  DampedMatrix shape;
  Buffer<float> state;
  DampingWorkspace workspace;
};

TEST(Damping, FollowsItsEquationWithAnyNumberOfThreads) {
  for (const auto& [rows, columns] : {std::pair(1u, 5000u), {7u, 33u}, {600u, 9u}, {40u, 1u}}) {
    Matrix matrix(rows, columns, 0.9f), threaded(rows, columns, 0.9f, 3);
    matrix.shape.scale = threaded.shape.scale = 1.5f;
    matrix.shape.kept = threaded.shape.kept = 0.75f;
    for (std::uint64_t step = 0; step < 12; ++step) {
      const Floats before = normal_values(rows * columns, 2 * step),
                   x = normal_values(before.size(), 2 * step + 1);
      const Floats a(matrix.shape.direction(), matrix.shape.direction() + columns);
      const double f = matrix.factor();
      const Floats result = matrix.adjust(before, x);
      ASSERT_EQ(threaded.adjust(before, x), result);
      for (std::size_t first = 0; first < x.size(); first += columns) {
        const auto u = [&](std::size_t c) { return x[first + c] - 0.75 * before[first + c]; };
        double z = 0;
        for (std::size_t c = 0; c < columns; ++c) z += u(c) * a[c];
        for (std::size_t c = 0; c < columns; ++c) {
          const double damping =
              std::clamp(1.5 * (1 - f) * z * a[c], -16 * std::abs(u(c)), 16 * std::abs(u(c)));
          ASSERT_NEAR(result[first + c], 0.75 * before[first + c] + 1.5 * u(c) - damping, 1e-5);
        }
      }
    }
    EXPECT_LT(matrix.factor(), 0.5);
  }
}

TEST(Damping, ShortensAndRecordsTheDampedUpdate) {
  for (const auto& [rows, columns] : {std::pair(2u, 5000u), {7u, 33u}, {600u, 9u}, {40u, 1u}}) {
    Matrix plain(rows, columns, 0.9f);
    Matrix shortening(rows, columns, 0.9f);
    Floats displacement(rows * columns);
    shortening.shape.share = 0.25f;
    shortening.shape.displacement = displacement.data();
    std::vector<double> total(displacement.size());
    for (std::uint64_t step = 0; step < 4; ++step) {
      const Floats before = normal_values(total.size(), 2 * step);
      const Floats x = normal_values(total.size(), 2 * step + 1);
      const Floats damped = plain.adjust(before, x);
      const Floats result = shortening.adjust(before, x);
      for (std::size_t i = 0; i < x.size(); ++i) {
        const double update = 0.25 * (damped[i] - before[i]);
        total[i] += update;
        ASSERT_NEAR(result[i], before[i] + update, 1e-5);
        ASSERT_NEAR(displacement[i], total[i], 1e-5);
      }
    }
  }
}

TEST(Damping, FindsAnOscillationAndReleasesASteadyDescent) {
  constexpr std::size_t kRows = 20, kColumns = 50;
  Matrix matrix(kRows, kColumns, 0.5f);
  const Floats left = normal_values(kRows, 1), right = normal_values(kColumns, 2);
  const auto run = [&](float factor) {
    float size = 1;
    for (std::uint64_t step = 0; step < 30; ++step, size *= factor) {
      Floats x = normal_values(kRows * kColumns, 10 + step);
      for (std::size_t i = 0; i < x.size(); ++i) x[i] += size * left[i / kColumns] * right[i % kColumns];
      matrix.adjust(Floats(x.size()), x);
    }
  };
  run(-1);
  const double product = std::inner_product(right.begin(), right.end(), matrix.shape.direction(), 0.);
  EXPECT_GT(product * product, 0.98 * std::inner_product(right.begin(), right.end(), right.begin(), 0.));
  EXPECT_LT(matrix.factor(), 0.2);
  run(1);
  EXPECT_EQ(matrix.factor(), 1);
}

TEST(Damping, MovesNoWeightThatTheOptimizerHasKeptOrPruned) {
  Matrix matrix(8, 45, 0.9f);
  matrix.shape.scale = 2;
  matrix.shape.kept = 0.99f;
  for (std::uint64_t step = 0; step < 10; ++step) {
    Floats before = normal_values(8 * 45, 2 * step), x = normal_values(before.size(), 2 * step + 1);
    before[0] = -std::numeric_limits<float>::infinity();
    for (std::size_t i = 0; i < x.size(); i += 4) {
      x[i] = before[i];
      x[i + 1] = 0;
      x[i + 2] = 0.99f * before[i + 2];
    }
    const Floats result = matrix.adjust(before, x);
    for (std::size_t i = 0; i < x.size(); ++i) ASSERT_EQ(result[i] == x[i], i % 4 != 3) << i;
  }
  EXPECT_LT(matrix.factor(), 0.5);
}

TEST(Damping, AllImplementationsAgree) {
  for (const std::size_t count : {1u, 7u, 9u, 16u, 17u, 31u, 32u, 33u, 48u, 63u, 100u, 408u, 4096u})
    for (const bool damps : {false, true}) {
      const auto run = [&](const Kernels& kernels) {
        Floats x = normal_values(count, 1), before = normal_values(count, 2), sums = normal_values(count, 3);
        const Floats direction = normal_values(count, 4);
        for (std::size_t i = 2; i < count; i += 5) x[i] = i % 2 == 0 ? 0 : before[i];
        DampedRow row{x.data(), before.data(), direction.data(), count, 0.9f, 0.3f, 0.7f, -1.1f, sums.data()};
        const float projection = kernels.project_row(row);
        if (!damps) row.direction = nullptr;
        kernels.adjust_row(row);
        Floats displacement = normal_values(count, 5);
        row.share = 0.3f;
        row.displacement = displacement.data();
        kernels.adjust_row(row);
        return std::tuple(projection, x, sums, displacement);
      };
      for (const Kernels* kernels : all_kernels())
        EXPECT_EQ(run(*kernels), run(scalar_kernels())) << kernels->name;
    }
}

}  // namespace
}  // namespace gossamer::damping_test
