// Stratified sampling for random-k. The j-th index is a pure function of the seed, the chunk and j.
//
// A chunk is split into aligned groups of 8 elements (one memory sector) if k >= 512, and otherwise into
// single elements. The groups are partitioned into one stratum per sample; leading strata may have one extra
// group. One group is sampled from each stratum, and all results are shifted cyclically by a common random
// offset.
//
// Stratification yields distinct groups in O(1) each. The shift gives all groups the same probability p, so
// the error equals that of sampling without replacement: E |x - Q(x)|^2 = (1 - p) |x|^2. If values are
// divided by p for unbiasedness, the error is (1/p - 1) |x|^2.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/draws.h"
#include "kernels/host_device.h"

namespace gossamer {

GOSSAMER_HD inline std::uint64_t multiply_high(std::uint64_t a, std::uint64_t b) {
  const std::uint64_t a0 = a & 0xffffffffu, a1 = a >> 32, b0 = b & 0xffffffffu, b1 = b >> 32;
  const std::uint64_t middle = a1 * b0 + (a0 * b0 >> 32);
  const std::uint64_t low = a0 * b1 + (middle & 0xffffffffu);
  return a1 * b1 + (middle >> 32) + (low >> 32);
}

// Generates `drawn` distinct indices in [0, count). They increase with j, except where the shift wraps
// around.
class Strata {
 public:
  Strata(std::uint64_t key, std::uint32_t chunk, std::uint64_t count, std::uint64_t drawn)
      : key_(key), chunk_(chunk), count_(count), length_(count / drawn), longer_(count % drawn) {
    const Philox4 r = CodecDraws(CodecDraws::Key{key}).words(DrawUse::rotation, chunk, 0);
    offset_ = multiply_high(std::uint64_t{r[1]} << 32 | r[0], count);
  }

  // Returns one random word for each of the strata 4i to 4i + 3.
  GOSSAMER_HD Philox4 words(std::uint64_t i) const {
    return CodecDraws(CodecDraws::Key{key_}).words(DrawUse::strata, chunk_, i);
  }

  // Returns the index sampled from stratum j. `word` must be words(j / 4)[j % 4].
  GOSSAMER_HD std::uint64_t index(std::uint64_t j, std::uint32_t word) const {
    const std::uint64_t size = length_ + (j < longer_ ? 1 : 0);
    // 32 random bits cover strata of up to 2^32 groups. For larger strata, the random shift still makes all
    // indices equally likely.
    const std::uint64_t at =
        offset_ + j * length_ + (j < longer_ ? j : longer_) + multiply_high(std::uint64_t{word} << 32, size);
    return at < count_ ? at : at - count_;
  }

 private:
  std::uint64_t key_;
  std::uint32_t chunk_;
  std::uint64_t count_, length_, longer_, offset_ = 0;
};

}  // namespace gossamer
