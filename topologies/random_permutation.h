// A pseudorandom permutation of 0 .. n-1 that can be evaluated and inverted in O(1) time and memory.
//
// It is a Feistel network with cycle walking: results outside the range are fed through the network again.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>

#include "base/random.h"

namespace gossamer {

class RandomPermutation {
 public:
  // REQUIRES: count > 0.
  RandomPermutation(std::size_t count, Random random) : count_(count) {
    const int bits = std::max(2, static_cast<int>(std::bit_width(count - 1)));
    low_bits_ = bits / 2;
    high_bits_ = bits - low_bits_;
    for (auto& key : keys_) key = random.bits64();
  }

  std::size_t position_of(std::size_t item) const {
    std::uint64_t at = item;
    do {
      for (std::size_t i = 0; i < keys_.size(); ++i) at = step(i, at);
    } while (at >= count_);
    return at;
  }
  std::size_t item_at(std::size_t position) const {
    std::uint64_t at = position;
    do {
      for (std::size_t i = keys_.size(); i-- > 0;) at = step(i, at);
    } while (at >= count_);
    return at;
  }

 private:
  std::uint64_t step(std::size_t i, std::uint64_t at) const {
    const std::uint64_t low = at & ((std::uint64_t{1} << low_bits_) - 1);
    const std::uint64_t high = at >> low_bits_;
    if (i % 2 == 0) return (high ^ (mix(keys_[i], low) >> (64 - high_bits_))) << low_bits_ | low;
    return high << low_bits_ | (low ^ (mix(keys_[i], high) >> (64 - low_bits_)));
  }
  // The finalizer of splitmix64 (Steele, Lea and Flood, OOPSLA 2014).
  static std::uint64_t mix(std::uint64_t key, std::uint64_t half) {
    std::uint64_t z = key + half * 0x9e3779b97f4a7c15u;
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
  }

  std::size_t count_;
  int low_bits_;
  int high_bits_;
  // One key per Feistel round. With only 12 rounds, pairings of 5 or 6 peers were measurably non-uniform.
  std::array<std::uint64_t, 24> keys_;
};

}  // namespace gossamer
