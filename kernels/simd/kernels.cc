// SIMD kernels and run-time dispatch. Highway compiles this file, which includes the others of this
// directory, once per target.
//
// Only one target per vector width is generated: AVX2, AVX-512 and NEON. Highway's better targets, including
// future ones, extend one of these, so a processor that supports them runs the kernels of that base. SVE
// processors use NEON, because the kernels need arrays of vectors, which SVE's sizeless types do not allow.
#if defined(__aarch64__)
#define HWY_DISABLED_TARGETS (HWY_NEON - 1)  // better targets have lower bits
#define HWY_COMPILE_ONLY_STATIC              // every such processor has NEON
#else
#define HWY_DISABLED_TARGETS (~(HWY_AVX2 | HWY_AVX3 | HWY_EMU128 | HWY_SCALAR))
#endif

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/simd/kernels.cc"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>
#include <hwy/highway.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <vector>

#include "kernels/codes.h"
#include "kernels/device/convert_kernels.h"
#include "kernels/draws.h"
#include "kernels/implementations.h"
#include "kernels/reduce.h"
#include "kernels/scalar/damping.h"
#include "kernels/scalar/reference.h"
#include "kernels/scalar/tile.h"
#include "kernels/wire.h"

HWY_BEFORE_NAMESPACE();
namespace gossamer::simd {
namespace HWY_NAMESPACE {

// Highway always generates a fallback target, whose role the scalar reference takes.
#if HWY_TARGET != HWY_EMU128 && HWY_TARGET != HWY_SCALAR

namespace hn = hwy::HWY_NAMESPACE;

using F = HWY_FULL(float);
using U = HWY_FULL(uint32_t);
using I = HWY_FULL(int32_t);
using Q = HWY_FULL(uint64_t);
using D = HWY_FULL(double);
using VF = hn::Vec<F>;
using VU = hn::Vec<U>;
using VI = hn::Vec<I>;
using VQ = hn::Vec<Q>;

constexpr std::size_t kLanes = HWY_LANES(float);    // 4, 8 or 16
constexpr std::size_t kParts = kSumLanes / kLanes;  // vectors per 32-lane accumulator
constexpr std::size_t kLine = 64 / sizeof(float);   // floats per cache line

HWY_INLINE VF load(const float* from) { return hn::LoadU(F(), from); }
HWY_INLINE void store(VF v, float* to) { hn::StoreU(v, F(), to); }
HWY_INLINE void put(VF v, float* to, bool non_temporal) {
  if (non_temporal)
    hn::Stream(v, F(), to);
  else
    store(v, to);
}
HWY_INLINE VU bits_of(VF v) { return hn::BitCast(U(), v); }
HWY_INLINE VF float_from(VU v) { return hn::BitCast(F(), v); }
HWY_INLINE VI ints(VU v) { return hn::BitCast(I(), v); }
HWY_INLINE VU uints(VI v) { return hn::BitCast(U(), v); }
HWY_INLINE VU set(std::uint32_t value) { return hn::Set(U(), value); }
HWY_INLINE VU magnitudes(VF v) { return hn::And(bits_of(v), set(0x7fffffffu)); }
HWY_INLINE VU sign_bits(VF v) { return hn::And(bits_of(v), set(0x80000000u)); }
// Compares as signed numbers.
// REQUIRES: a < 2^31 and b < 2^31.
HWY_INLINE auto below(VU a, std::uint32_t b) { return hn::RebindMask(U(), hn::Lt(ints(a), ints(set(b)))); }

// Converts a mask to one bit per lane, with lane 0 in the least significant bit.
HWY_INLINE std::uint64_t bits_of(hn::Mask<I> mask) {
#if HWY_TARGET == HWY_AVX3
  return mask.raw;
#else
  std::uint8_t bytes[8];
  hn::StoreMaskBits(I(), mask, bytes);
  return bytes[0];
#endif
}

// Tree reduction across lanes (kernels/reduce.h): repeatedly adds the upper half to the lower half.
template <class Lanes>
HWY_INLINE float folded(Lanes, hn::Vec<Lanes> v) {
  if constexpr (hn::MaxLanes(Lanes()) == 1) {
    return hn::GetLane(v);
  } else {
    const hn::Half<Lanes> half;
    return folded(half, hn::Add(hn::LowerHalf(half, v), hn::UpperHalf(half, v)));
  }
}
HWY_INLINE float folded(VF (&parts)[kParts]) {
  for (std::size_t width = kParts / 2; width > 0; width /= 2)
    for (std::size_t p = 0; p < width; ++p) parts[p] = hn::Add(parts[p], parts[p + width]);
  return folded(F(), parts[0]);
}

// Prefetches kCount floats kAhead bytes after `at`; the address need not be valid. Without this, loops with
// several inputs do not saturate memory bandwidth. Prefetches into L2, because the loop's own loads need the
// few L1 fill buffers.
template <std::size_t kCount, std::uintptr_t kAhead = 1024>
HWY_INLINE void prefetch(const float* at) {
  constexpr std::uintptr_t kLine = 64;
#pragma GCC unroll 16
  for (std::uintptr_t line = 0; line < kCount * sizeof(float); line += kLine)
    __builtin_prefetch(reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(at) + kAhead + line), 0,
                       2);
}

// Returns whether to use non-temporal stores. `to` must be cache-line aligned, because a partial line would
// have to be read first.
inline bool use_non_temporal(bool streaming, const void* to) {
  return streaming && reinterpret_cast<std::uintptr_t>(to) % 64 == 0;
}

#include "kernels/simd/convert.cc"
#include "kernels/simd/damping.cc"
#include "kernels/simd/factors.cc"
#include "kernels/simd/vectors.cc"
// Depends on the reductions defined in the files above.
#include "kernels/simd/tiles.cc"
// Depends on the sign codec in the file above.
#include "kernels/simd/reference.cc"

constexpr const char* kName = kLanes == 16 ? "AVX-512" : kLanes == 8 ? "AVX2" : "NEON";
constexpr Kernels kKernels = {.name = kName,
                              .encode = encode,
                              .decode = decode,
                              .largest = largest,
                              .largest_coded = largest_coded,
                              .sum = sum,
                              .copy = copy,
                              .scale = scale,
                              .axpy = axpy,
                              .weighted_sum = weighted_sum,
                              .mix = mix,
                              .copy_and_norm = copy_and_norm,
                              .narrow = narrow,
                              .load_16bit = load_16bit,
                              .store_16bit = store_16bit,
                              .add_and_copy = add_and_copy,
                              .extrapolate = extrapolate,
                              .pack_reference = pack_reference,
                              .unpack_reference = unpack_reference,
                              .encode_signs = encode_signs,
                              .mix_signs = mix_signs,
                              .find = find,
                              .matmul = matmul,
                              .transposed_matmul = transposed_matmul,
                              .outer = outer,
                              .project_row = project_row,
                              .adjust_row = adjust_row,
                              .sketch_row = sketch_row};

#endif

}  // namespace HWY_NAMESPACE
}  // namespace gossamer::simd
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace gossamer {

std::span<const Kernels* const> all_kernels() {
  static const std::vector<const Kernels*> kAll = [] {
    std::vector<const Kernels*> all = {&scalar_kernels()};
#if defined(__aarch64__)
    all.push_back(&simd::HWY_STATIC_DISPATCH(kKernels));
#endif
#if HWY_TARGETS & HWY_AVX2
    if (hwy::SupportedTargets() & HWY_AVX2) all.push_back(&simd::N_AVX2::kKernels);
#endif
#if HWY_TARGETS & HWY_AVX3
    if (hwy::SupportedTargets() & HWY_AVX3) all.push_back(&simd::N_AVX3::kKernels);
#endif
    return all;
  }();
  return kAll;
}

const Kernels& best_kernels() { return *all_kernels().back(); }

}  // namespace gossamer
#endif
