#include "gossip/update/parameter_groups.h"

#include <gtest/gtest.h>

namespace gossamer::parameter_groups_test {
namespace {

// A matrix, a bias and another matrix, after a header of two elements.
const std::vector<ParameterTensor> kTensors = {{2, {3, 4}, 12}, {14, {3}, 3}, {17, {2, 5}, 10}};
constexpr std::size_t kVectorSize = 27;

// What the rule does to one element of the vector.
struct Treatment {
  float lookahead = 0;
  float scale = 1;
  float decay = 0;
  bool damped = false;

  bool operator==(const Treatment&) const = default;
};

std::vector<Treatment> treatments(std::span<const ParameterGroup> groups, const ScaledUpdate& scaled,
                                  std::size_t processes) {
  std::vector<Treatment> result(kVectorSize);
  const std::size_t slice = (kVectorSize + processes - 1) / processes;
  for (std::size_t rank = 0; rank < processes; ++rank) {
    const ParameterTable table(kTensors, {rank, processes, rank * slice, slice});
    for (const MomentumRange& range : table.momentum_ranges(groups)) {
      for (std::size_t i = 0; i < range.count; ++i)
        result.at(rank * slice + range.offset + i).lookahead += range.momentum;
    }
    for (const TensorUpdate& update : table.tensor_updates(groups, {&scaled, 1})) {
      for (std::size_t i = 0; i < update.count; ++i) {
        Treatment& element = result.at(rank * slice + update.offset + i);
        element.scale *= update.scale;
        element.decay += update.decay;
        element.damped = update.columns > 0;
      }
    }
  }
  return result;
}

TEST(ParameterTable, TreatsEachElementOnceHoweverTheModelIsSliced) {
  const ScaledUpdate scaled{.tensors = {2, 0}, .multipliers = {.residuals = {3, 2}}};
  const std::pair<ParameterGroup, Treatment> cases[] = {
      {{.tensors = {2}, .momentum = 0.25f, .decay = 0.5f}, {0.25f, 3, 0.5f, true}},
      {{.tensors = {2}, .momentum = 0.25f, .decay = std::nullopt}, {0.25f, 1, 0, true}},
      {{.tensors = {2}, .momentum = 0.25f, .normalizes_momentum = true}, {0.25f, 3, 0, false}},
      {{.tensors = {2}, .momentum = 0.25f, .persistent = false}, {}},
  };
  for (const auto& [group, treatment] : cases) {
    const ParameterGroup groups[] = {group, {.tensors = {1, 0}, .momentum = 0.5f}};
    std::vector<Treatment> expected(2);
    expected.insert(expected.end(), 12, {0.5f, 2, 0, true});
    expected.insert(expected.end(), 3, {0.5f, 1, 0, true});
    expected.insert(expected.end(), 10, treatment);
    for (std::size_t processes = 1; processes <= 8; ++processes)
      EXPECT_TRUE(treatments(groups, scaled, processes) == expected) << processes << " processes";
  }
}

TEST(ParameterTable, HasNoEffectOnPlainSgdOfAVector) {
  const auto has_effect = [](std::vector<std::size_t> shape, const ParameterGroup& group) {
    return ParameterTable({{0, shape, 6}}, {.slice_size = 6}).has_effect_on({&group, 1});
  };
  EXPECT_FALSE(has_effect({6}, {.tensors = {0}}));
  EXPECT_TRUE(has_effect({6}, {.tensors = {0}, .momentum = 0.5f}));
  EXPECT_TRUE(has_effect({6}, {.tensors = {0}, .adaptive = true}));
  EXPECT_TRUE(has_effect({2, 3}, {.tensors = {0}}));
  EXPECT_FALSE(has_effect({2, 3}, {.tensors = {0}, .persistent = false}));
}

}  // namespace
}  // namespace gossamer::parameter_groups_test
