#include "gossip/update/damping.h"

#include <gtest/gtest.h>

#include <cmath>

#include "base/random.h"

namespace gossamer::damping_test {
namespace {

TEST(DampedColumns, TreatsBiasesAsColumnsAndLeavesOutFlattenedModels) {
  using Sizes = std::vector<std::size_t>;
  EXPECT_EQ(damped_columns({{40}, {40, 2, 3}, {1, 9, 6}, {6}, {41}, {}}), (Sizes{1, 6, 6, 1, 0, 0}));
  EXPECT_EQ(damped_columns({Sizes{8}}), Sizes{0});
}

TEST(SliceUpdates, CoversEachElementOnceAndKeepsRowsApart) {
  const TensorUpdate updates[] = {{0, 20, 5}, {20, 3, 0}, {23, 9, 9}};
  for (std::size_t first = 0; first < 32; ++first)
    for (std::size_t size = 1; first + size <= 32; ++size) {
      std::size_t covered = 0;
      for (const TensorUpdate& part : slice_updates(updates, first, size)) {
        ASSERT_EQ(part.offset, covered);
        covered += part.count;
        const std::size_t begin = first + part.offset;
        ASSERT_EQ(part.columns == 0, begin >= 20 && begin < 23);
        if (begin >= 20) continue;
        ASSERT_EQ(part.count % part.columns, 0u);
        for (std::size_t row = begin; row < begin + part.count; row += part.columns)
          ASSERT_EQ(row / 5, (row + part.columns - 1) / 5);
      }
      ASSERT_EQ(covered, size);
    }
}

TEST(UpdateAdjuster, HardlyChangesNoise) {
  for (const auto& [momentum, nesterov] : {std::pair(0.f, false), {0.9f, false}, {0.9f, true}}) {
    Stream stream;
    UpdateAdjuster adjuster(true);
    Random random(1, Purpose::test);
    const TensorUpdate update{.count = 256, .columns = 2, .momentum = momentum, .nesterov = nesterov};
    std::vector<float> zeros(256), average(256), x(256);
    double original = 0, adjusted = 0;
    for (int step = 0; step < 300; ++step) {
      for (std::size_t i = 0; i < x.size(); ++i) {
        const auto gradient = static_cast<float>(random.normal());
        average[i] = momentum * average[i] + gradient;
        x[i] = nesterov ? gradient + momentum * average[i] : average[i];
        original += x[i] * x[i];
      }
      adjuster.begin_step();
      adjuster.adjust(stream, {&update, 1}, zeros, x, 0);
      for (const float value : x) adjusted += value * value;
    }
    EXPECT_GT(adjusted, 0.85 * original) << momentum << " " << nesterov;  // full damping would leave 0.51
  }
}

}  // namespace
}  // namespace gossamer::damping_test
