#include "benchmarks/memory_limits.h"

// Highway compiles the loops for each SIMD target and dispatches at run time.
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "benchmarks/memory_limits.cc"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>
#include <hwy/highway.h>

#include <algorithm>
#include <cstdint>
#include <cstring>

HWY_BEFORE_NAMESPACE();
namespace gossamer::bench {
namespace HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

using Words = HWY_FULL(std::uint32_t);
constexpr std::size_t kLanes = HWY_LANES(std::uint32_t), kLine = 16, kStep = 64;  // floats

HWY_INLINE auto load(const float* from) {
  return hn::LoadU(Words(), reinterpret_cast<const std::uint32_t*>(from));
}
HWY_INLINE std::uint32_t word_at(const float* from) {
  std::uint32_t word = 0;
  std::memcpy(&word, from, sizeof word);
  return word;
}

// Fills `to` with non-temporal stores. `lanes(i)` returns a SIMD vector, and `word(i)` a single element.
template <class Lanes, class Word>
HWY_INLINE void stream(float* to, std::size_t count, const Lanes& lanes, const Word& word) {
  const auto each = [&](std::size_t begin, std::size_t end) {
    for (std::size_t i = begin; i < end; ++i) {
      const std::uint32_t value = word(i);
      std::memcpy(to + i, &value, sizeof value);
    }
  };
  const std::size_t past = reinterpret_cast<std::uintptr_t>(to) / sizeof(float) % kLine;
  std::size_t i = std::min(count, (kLine - past) % kLine);
  each(0, i);
  for (; i + kStep <= count; i += kStep)
    for (std::size_t j = i; j < i + kStep; j += kLanes)
      hn::Stream(lanes(j), Words(), reinterpret_cast<std::uint32_t*>(to + j));
  each(i, count);
  hwy::FlushStream();
}

void copy(const float* from, float* to, std::size_t count) {
  stream(
      to, count, [=](std::size_t i) HWY_ATTR { return load(from + i); },
      [=](std::size_t i) { return word_at(from + i); });
}

unsigned read(const float* from, std::size_t count) {
  auto some = hn::Zero(Words()), more = some;
  std::size_t i = 0;
  for (; i + kStep <= count; i += kStep)
    for (std::size_t j = i; j < i + kStep; j += 2 * kLanes) {
      some = hn::Or(some, load(from + j));
      more = hn::Or(more, load(from + j + kLanes));
    }
  unsigned found = hn::AllTrue(Words(), hn::Eq(hn::Or(some, more), hn::Zero(Words()))) ? 0 : 1;
  for (; i < count; ++i) found |= word_at(from + i);
  return found;
}

void merge(const float* x, const float* y, const float* z, float* to, std::size_t count) {
  stream(
      to, count,
      [=](std::size_t i) HWY_ATTR {
        // The hardware prefetcher misses one of the streams for some input alignments.
        for (const float* vector : {x, y, z})
          __builtin_prefetch(
              reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(vector + i) + 1024), 0, 2);
        return hn::Xor(hn::Xor(load(x + i), load(y + i)), load(z + i));
      },
      [=](std::size_t i) { return word_at(x + i) ^ word_at(y + i) ^ word_at(z + i); });
}

}  // namespace HWY_NAMESPACE
}  // namespace gossamer::bench
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace gossamer::bench {

HWY_EXPORT(copy);
HWY_EXPORT(read);
HWY_EXPORT(merge);

void copy_memory(const float* from, float* to, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(copy)(from, to, count);
}

unsigned read_memory(const float* from, std::size_t count) { return HWY_DYNAMIC_DISPATCH(read)(from, count); }

void merge_memory(const float* x, const float* y, const float* z, float* to, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(merge)(x, y, z, to, count);
}

}  // namespace gossamer::bench
#endif
