// Edge-case input vectors for comparing kernel implementations. Does not depend on GoogleTest.
#pragma once

#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/random.h"

namespace gossamer {

inline constexpr std::size_t kEdgeCaseKinds = 10;

inline std::vector<float> edge_case_vector(std::size_t count, std::size_t kind, std::uint64_t seed,
                                           float bound = 0x1p120f) {
  Random random(seed, Purpose::test, count, kind);
  std::vector<float> x(count);
  for (std::size_t i = 0; i < count; ++i) {
    const auto normal = static_cast<float>(random.normal());
    switch (kind) {
      case 0: x[i] = normal; break;
      case 1:  // rounding ties: multiples of half a level
        x[i] = (static_cast<float>(random.below(509)) - 254) / 2;
        break;
      case 2:  // blocks of zeros, and zeros of both signs
        x[i] = i / 300 % 2 == 0 ? (random.below(2) == 0 ? 0.0f : -0.0f) : normal;
        break;
      case 3:  // denormals mixed with normal values
        x[i] = random.below(3) == 0 ? normal : std::bit_cast<float>(random() & 0x807fffffu);
        break;
      case 4:  // only denormals
        x[i] = std::bit_cast<float>(random() & 0x807fffffu);
        break;
      case 5:  // any float below the bound
        do x[i] = std::bit_cast<float>(random());
        while (!(std::abs(x[i]) < bound));
        break;
      case 6:  // near kMinScale, below which tiles are flushed to zero
        x[i] = normal * 0x1p-81f;
        break;
      case 7:  // near the largest encodable magnitude
        x[i] = normal * 0x1p115f;
        break;
      case 8:  // all equal
        x[i] = -0.375f;
        break;
      case 9:  // outliers of several sizes, some of them at the end of a level's range
        x[i] = random.below(40) != 0 ? normal : std::ldexp(-31.0f, 3 * static_cast<int>(random.below(8)));
        break;
    }
  }
  return x;
}

}  // namespace gossamer
